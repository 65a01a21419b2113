import sqlite3
from contextlib import closing

import pytest

from tests.helpers import PATIENCE

from .project import Project

collect_ignore = ["sources"]


@pytest.fixture
def project(tmp_path):
    project = Project(tmp_path)
    yield project
    project.close()


@pytest.fixture
def sqlite(project):
    """Makes `shop.db` the project's broker, and is a plain connection to that file."""
    project.use_broker("sqlite:///shop.db")
    with closing(sqlite3.connect(project.folder / "shop.db", timeout=PATIENCE, autocommit=True)) as connection:
        yield connection


@pytest.fixture
def sql(migrated, database, project):
    """Makes a Postgres database the project's broker, and is a plain connection to it."""
    import psycopg

    project.use_broker(database.dsn)
    project.use_postgres(database)
    with psycopg.connect(database.dsn, autocommit=True) as connection:
        yield connection

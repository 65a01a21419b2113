"""Alembic's autogenerate compares a service's own tables, and leaves those of streamfw alone."""

import re

import psycopg
import pytest

OWN_TABLES = [
    "create table streamfw_mails (id integer not null primary key)",
    "create table job (id integer not null primary key)",
    "create table streamfw_obsolete (id integer)",
]
CHANGES = [("add_column", "job"), ("add_column", "streamfw_mails"), ("drop_table", "streamfw_obsolete")]


def changes_of_a_revision(project, url, *, uses_streamfw=True):
    project.add("alembic_shop")
    if uses_streamfw:
        project.run("streamfw", "create-groups", "shop:app")
    (project.folder / "migrations/versions").mkdir()
    project.run("alembic", "revision", "--autogenerate", DATABASE_URL=url)
    (revision,) = project.folder.glob("migrations/versions/*.py")
    return sorted(re.findall(r"op\.(\w+)\((?:op\.f\()?'(\w+)'", revision.read_text()))


def test_on_sqlite(project, sqlite):
    sqlite.executescript(";".join(OWN_TABLES))
    assert changes_of_a_revision(project, "sqlite:///shop.db") == CHANGES


@pytest.mark.mysql
def test_on_mysql(project, mysql):
    project.use_broker(mysql.url)
    mysql.sql(*OWN_TABLES)
    assert changes_of_a_revision(project, mysql.url.replace("mysql", "mysql+pymysql", 1)) == CHANGES


@pytest.mark.postgres
def test_on_postgres_in_any_schema(project, sql):
    project.run("streamfw", "postgres", "migrate", STREAMFW_BROKERS__DEFAULT__SCHEMA="second")
    for statement in [*OWN_TABLES, "create table streamfw.notes (id integer)", "create table message (id integer)"]:
        sql.execute(statement)
    sql.execute(
        "create table second.history_2020 partition of second.history for values from ('2020-1-1') to ('2021-1-1')"
    )
    expected = sorted([*CHANGES, ("drop_table", "message"), ("drop_table", "notes")])
    assert changes_of_a_revision(project, "postgresql+psycopg://") == expected


@pytest.mark.postgres
def test_on_postgres_with_our_schema_in_the_search_path(project, sql):
    """The service's new table `job` has the name of one of ours, and its old table `message` hides another."""
    project.variables["PGOPTIONS"] = "-c search_path=public,streamfw"
    for statement in [OWN_TABLES[0], "create table message (id integer)"]:
        sql.execute(statement)
    assert sql.execute("select to_regclass('streamfw.job')").fetchone() != (None,)
    expected = [("add_column", "streamfw_mails"), ("create_table", "job"), ("drop_table", "message")]
    assert changes_of_a_revision(project, "postgresql+psycopg://") == expected


@pytest.mark.postgres
def test_a_postgres_without_our_tables_needs_no_recent_function(project, sql, database):
    for statement in [*OWN_TABLES, "drop schema streamfw cascade"]:
        sql.execute(statement)
    with psycopg.connect(database.as_superuser().dsn, autocommit=True) as admin:
        admin.execute("revoke execute on function pg_partition_root from public")  # Postgres 11 lacks it
    assert changes_of_a_revision(project, "postgresql+psycopg://", uses_streamfw=False) == CHANGES

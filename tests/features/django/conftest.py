"""Fixtures that make Django projects; see `projects`."""

from collections.abc import Callable
from pathlib import Path

import pytest

from .projects import Project


@pytest.fixture
def make_project(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[[str], Project]:
    """Makes the test's project on "sqlite", "postgres" or "mysql". Its user may create Django's test databases."""

    def make(kind: str = "sqlite") -> Project:
        if kind == "postgres":
            return Project(tmp_path, request.getfixturevalue("database").as_superuser())
        if kind == "mysql":
            made = request.getfixturevalue("mysql")
            request.getfixturevalue("mysql_server").sql(f"grant all on `test\\_{made.database}%`.* to {made.user}")
            return Project(tmp_path, made)
        assert kind == "sqlite"
        return Project(tmp_path)

    return make


@pytest.fixture
def project(make_project: Callable[[str], Project]) -> Project:
    """A project on SQLite."""
    return make_project("sqlite")

"""``manage.py streamfw check --connect`` reads Django's database for the app of the tasks."""

import pytest

from .projects import Project
from .test_deploys import TASKS

pytestmark = pytest.mark.slow


@pytest.mark.long
@pytest.mark.postgres
def test_it_fails_until_the_database_is_migrated(make_project) -> None:
    project: Project = make_project("postgres")
    project.settings(TASKS)
    assert "schema 'streamfw' does not exist" in project.manage("streamfw", "check", "--connect", code=1)
    project.manage("migrate")
    assert "nothing was found that would stop the start" in project.manage("streamfw", "check", "--connect")


def test_it_creates_no_file(project: Project) -> None:
    project.settings(TASKS)
    project.manage("streamfw", "check", "--connect")
    assert not list(project.path.glob("*.sqlite3*")) + list(project.path.glob("*.db*"))

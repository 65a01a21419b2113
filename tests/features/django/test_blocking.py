"""`SyncTestApp` in the tests of a Django project. The project's own tests are in `blocking_cases`."""

from collections.abc import Callable
from pathlib import Path

import pytest

from .projects import Project

pytestmark = pytest.mark.slow

CASES = Path(__file__).with_name("blocking_cases")


def with_cases(project: Project) -> Project:
    project.write({f"shop/{one.name}": one.read_text() for one in CASES.glob("*.py")})
    return project


@pytest.mark.long
@pytest.mark.cases("repetition", kind=["postgres", "mysql"])
@pytest.mark.parametrize("kind", ["sqlite", "postgres", "mysql"])
def test_under_djangos_runner(make_project: Callable[[str], Project], kind: str) -> None:
    live = ["--exclude-tag", "live"] if kind == "sqlite" else []  # SQLite's test database is in memory
    output = with_cases(make_project(kind)).manage("test", "--noinput", *live, "shop.of_testcase")
    assert "\nOK\n" in output and "Ran 0 tests" not in output, output


def test_under_pytest_django(project: Project) -> None:
    assert "3 passed" in with_cases(project).pytest("shop/of_pytest.py", "-W", "error", "-p", "no:asyncio")

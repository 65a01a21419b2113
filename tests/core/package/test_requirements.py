"""pyproject.toml declares what the packages import, and the extra `all` leaves nothing out."""

import ast
import subprocess
import sys
import tomllib
from importlib.metadata import PackageNotFoundError
from pathlib import Path
from unittest.mock import Mock

import pytest
from packaging.requirements import Requirement

from streamfw.errors.old_drivers import require_driver

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]
# We import these only for a program that uses them, and so has installed them.
THE_USERS_OWN = {
    *("asgiref", "django", "fastapi", "psycopg", "pydantic", "pydantic_core", "pymysql", "sqlalchemy", "uvloop"),
    *("alembic", "flask", "psycopg2", "pytest", "pytest_asyncio"),
}
# Imported only under TYPE_CHECKING. Type checkers bring their own copy.
FOR_TYPES = {"typing_extensions"}
MODULES = {"pyyaml": "yaml", "nats-py": "nats", "opentelemetry-api": "opentelemetry"}


def modules_of(requirements: list[str]) -> set[str]:
    found = set()
    for one in map(Requirement, requirements):
        if one.name == "streamfw":
            found |= modules_of([text for extra in one.extras for text in EXTRAS[extra]])
        else:
            found.add(MODULES.get(one.name, one.name.replace("-", "_")))
    return found


@pytest.mark.slow
def test_each_import_is_declared_or_the_users_own() -> None:
    imported = set()
    for path in ROOT.glob("streamfw*/**/*.py"):
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.Import):
                imported |= {alias.name.partition(".")[0] for alias in node.names}
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                imported.add(node.module.partition(".")[0])
    foreign = {name for name in imported - sys.stdlib_module_names if not name.startswith("streamfw")}
    assert "msgspec" in foreign
    assert foreign - modules_of(PROJECT["dependencies"] + EXTRAS["all"]) - THE_USERS_OWN - FOR_TYPES == set()


@pytest.mark.parametrize("extra", sorted(EXTRAS.keys() - {"all"}))
def test_all_has_the_packages_of_each_extra(extra: str) -> None:
    assert modules_of(EXTRAS[extra]) <= modules_of(PROJECT["dependencies"] + EXTRAS["all"])


def lower_bound(extra: str, package: str) -> str:
    (requirement,) = [one for one in map(Requirement, EXTRAS[extra]) if one.name == package]
    (bound,) = [one.version for one in requirement.specifier if one.operator == ">="]
    return bound


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scheme", "extra", "driver", "old"),
    [
        ("postgres", "postgres", "asyncpg", "0.31.0"),
        ("kafka", "kafka", "aiokafka", "0.9.0"),
        ("amqp", "rabbit", "aiormq", "7.2.7"),
        ("mysql", "mysql", "asyncmy", "0.2.16"),
        ("nats", "nats", "nats-py", "2.16.0rc1"),
    ],
)
def test_a_driver_below_the_bound_of_its_extra_is_refused(tmp_path, scheme, extra, driver, old) -> None:
    metadata = tmp_path / f"{driver.replace('-', '_')}-{old}.dist-info/METADATA"  # it hides the installed one
    metadata.parent.mkdir()
    metadata.write_text(f"Name: {driver}\nVersion: {old}\n")
    need = f"{driver} {lower_bound(extra, driver)} or later, but {old} is installed: pip install 'streamfw[{extra}]'"
    programs = {
        "streamfw": f"import streamfw_{extra}",
        f"the {scheme} broker": f"from streamfw import App; App(broker='{scheme}://127.0.0.1:1').build()",
    }
    for subject, program in programs.items():
        ended = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True)
        assert ended.returncode == 1
        assert f"{subject} needs {need}\n" in ended.stderr


@pytest.mark.parametrize("installed", ["0.32", "0.32.1", "0.100.0", "1.0.0rc1", PackageNotFoundError()])
def test_a_later_driver_and_one_without_metadata_pass(monkeypatch, installed) -> None:
    version = Mock(side_effect=[installed])
    monkeypatch.setattr("importlib.metadata.version", version)
    require_driver("asyncpg", "0.32", install="streamfw[postgres]")
    version.assert_called_once_with("asyncpg")

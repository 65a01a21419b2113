"""pyproject.toml declares what the packages import, and the extra `all` leaves nothing out."""

import ast
import re
import sys
import tomllib
from pathlib import Path

import msgspec
import pytest
import typer
from packaging.requirements import Requirement

from streamfw import App
from streamfw.asyncapi import document_of
from streamfw.cli.asyncapi import asyncapi

ROOT = Path(__file__).parents[3]
PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
EXTRAS = PROJECT["optional-dependencies"]
# We import these only for a program that uses them, and so has installed them.
THE_USERS_OWN = {
    *("asgiref", "django", "fastapi", "psycopg", "pydantic", "pydantic_core", "pymysql", "sqlalchemy", "uvloop"),
    *("flask", "psycopg2", "pytest", "pytest_asyncio"),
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


def test_asyncapi_names_a_msgspec_below_the_bound_of_its_extra(monkeypatch, capsys, caplog) -> None:
    assert "msgspec>=0.23" in EXTRAS["asyncapi"]
    monkeypatch.setattr(msgspec, "__version__", "0.22.1")
    with pytest.raises(typer.Exit):
        asyncapi("shop:app")
    assert document_of(App())["asyncapi"]  # released programs call it without the extra
    for said in (capsys.readouterr().err, caplog.text):
        assert re.search(r"needs msgspec 0\.23 .* 0\.22\.1 .*streamfw\[asyncapi\]", said, re.DOTALL)

"""Each name that a text of streamfw suggests exists: commands, options, variables, extras, classes and arguments.

These tests read all sentences in the source, so they cover each error, warning and help text. Docstrings are left out.
"""

import ast
import builtins
import importlib
import inspect
import re
import tomllib
from collections import defaultdict
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from pkgutil import resolve_name
from typing import Unpack, get_args, get_origin

import pytest
import typer

from streamfw import App, Router
from streamfw.cli.commands import make_program
from streamfw.config.brokers import EXTRA_BY_PACKAGE, schemes
from streamfw.config.reading import read
from streamfw.engine.assembly.parameters.driver_types import _DRIVER_SCHEMES
from streamfw.jobs import Jobs
from streamfw.testing import TestApp

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
VALUE = "…"  # in the place of each value of an f-string
STATEMENT = re.compile(r"\b(select .* from|insert into|redis\.call|coalesce\(|pg_catalog\.)", re.DOTALL)
# Classes of other libraries, of examples, and those that only their own `repr` names.
OTHER_CLASSES = {"AliasChoices", "Depends", "FastAPI", "Order", "Shop", "RawDelivery", "Part", "Reading"}


@cache
def sentences() -> list[tuple[str, str]]:
    """Return the place and the text of each string with several words."""
    found = [("alerts.yaml", line) for line in (ROOT / "streamfw/observe/alerts.yaml").read_text().splitlines()]
    for path in ROOT.glob("streamfw*/**/*.py"):
        skipped = set()
        for node in ast.walk(ast.parse(path.read_text())):  # parents come first
            text = ""
            if isinstance(node, ast.Expr):
                skipped.add(node.value)
            elif isinstance(node, ast.JoinedStr):
                skipped.update(node.values)
                text = "".join(part.value if isinstance(part, ast.Constant) else VALUE for part in node.values)
            elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in skipped:
                text = node.value
            if " " in text and not STATEMENT.search(text):
                found.append((f"{path.relative_to(ROOT)}:{node.lineno}", text))
    return found


def matches(pattern: str) -> Iterator[tuple[str, re.Match[str]]]:
    found = [(place, match) for place, text in sentences() for match in re.finditer(pattern, text)]
    assert found, f"{pattern} checks nothing"
    return iter(found)


@cache
def public() -> dict[str, list[object]]:
    """Return the public objects by their short names, which several packages may share."""
    objects = defaultdict(list)
    for line in (ROOT / "docs/reference/public-names.txt").read_text().splitlines():
        if line.startswith("streamfw") and ".integrations.django." not in line:  # Those need Django's settings.
            module, _, name = line.split()[0].rpartition(".")
            objects[name].append(getattr(importlib.import_module(module), name))
    return dict(objects)


def arguments_of(function: object) -> set[str]:
    """Return the keywords of a class or function, also those of an unpacked `TypedDict` and of a broker's settings."""
    names = set()
    for name, parameter in inspect.signature(function).parameters.items():
        names.add(name)
        if get_origin(parameter.annotation) is Unpack:
            names |= get_args(parameter.annotation)[0].__annotations__.keys()
    return names


def test_commands_and_their_options():
    program = typer.main.get_command(make_program())
    wrong = []
    for place, match in matches(r"(?:`|manage\.py |run )streamfw ([a-z][^`]*)"):
        command = program
        words = match[1].split()
        while words and words[0] in getattr(command, "commands", {}):
            command = command.commands[words.pop(0)]
        options = {option for parameter in command.params for option in parameter.opts}
        is_unknown = hasattr(command, "commands") and words and words[0].isalpha()
        if is_unknown or not options >= {word.partition("=")[0] for word in words if word.startswith("--")}:
            wrong.append((place, match[0]))
    assert wrong == []


def test_options_in_the_texts_of_commands():
    def options_below(command):
        for parameter in command.params:
            yield from parameter.opts
        for subcommand in getattr(command, "commands", {}).values():
            yield from options_below(subcommand)

    options = set(options_below(typer.main.get_command(make_program())))
    of_commands = [(place, match[0]) for place, match in matches(r"(?<![\w-])--[a-z][a-z-]+") if "/cli" in place]
    assert [(place, option) for place, option in of_commands if option not in options] == []


def test_variables():
    variables = {match[0] for _, match in matches(r"\bSTREAMFW_[A-Z_]*[A-Z]\b")}
    _, errors = read("/dev/null", dict.fromkeys(variables, "1"))
    assert [str(error) for error in errors if "unknown" in str(error) or "name the variable" in str(error)] == []


def test_extras_and_pages():
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    suggested = {extra for _, match in matches(r"streamfw\[([a-z,-]+)\]") for extra in match[1].split(",")}
    suggested.update(EXTRA_BY_PACKAGE.values())
    assert suggested - extras.keys() == set()
    assert [match[0] for _, match in matches(r"docs/[\w/-]+\.md") if not (ROOT / match[0]).exists()] == []


def test_modules_and_what_is_imported_from_them():
    names = {match[0] for _, match in matches(r"\bstreamfw(_[a-z]+)?(\.(?!toml\b)[A-Za-z_]\w*)+")}
    names |= {
        f"{match[2]}:{match[1]}" for _, match in matches(r"([A-Z]\w+|`\w+)(?:`|\(\w*\))? from (streamfw[\w.]*\w)")
    }
    for name in names:
        resolve_name(name.replace("`", ""))


def test_the_classes_that_are_suggested_in_the_package_of_a_broker():
    packages = {scheme: entry_point.module for scheme, entry_point in schemes().items()}
    for scheme in filter(None, _DRIVER_SCHEMES.values()):
        resolve_name(f"{packages[scheme]}:Transaction")


def test_methods():
    classes = {name: found for name, found in public().items() if all(map(inspect.isclass, found))}
    classes |= {"app": [App], "router": [Router], "jobs": [Jobs], "tb": [TestApp]}
    wrong = [
        (place, match[0])
        for place, match in matches(r"(?<![\w./])(\w+)\.([a-z_]+)\b")
        if match[1] in classes and not any(hasattr(cls, match[2]) for cls in classes[match[1]])
    ]
    assert wrong == []


def test_classes_and_their_arguments():
    functions = public() | {f"app.{name}": [method] for name, method in inspect.getmembers(App, inspect.isfunction)}
    wrong = []
    # The lookahead also finds a call inside another one. Its arguments may have one level of brackets.
    for place, match in matches(r"(?<![\w.])(?=((?:app\.)?\w+)\(((?:[^()]|\([^()]*\))*))"):
        name = match[1]
        keywords = set(re.findall(r"(?:^|, )(\w+)=", re.sub(r"\([^()]*\)", "", match[2])))
        if name in OTHER_CLASSES:
            continue
        if name not in functions:
            if name[0].isupper() and not hasattr(builtins, name):
                wrong.append((place, name))
        elif keywords and not any(keywords <= arguments_of(function) for function in functions[name]):
            wrong.append((place, f"{name}({match[2]})"))
    assert wrong == []

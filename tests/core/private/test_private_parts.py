"""The private names of libraries: each is listed in one place, and a program that needs a missing one is refused."""

import argparse
import ast
import inspect
import os
import re
import shutil
import subprocess
import sys
from functools import cache, partial
from importlib import import_module
from importlib.metadata import version
from pathlib import Path
from pkgutil import resolve_name
from unittest import mock

import pydantic
import pytest
from packaging.version import Version

from streamfw.codec.private import PYDANTIC_VALIDATORS
from streamfw.errors import BrokerRefused
from streamfw.private import PrivateParts
from streamfw.private.django import task_result_parts
from tests.core.package.test_imports import files
from tests.core.private.driver_names import DRIVER_NAMES

# Private names of Python itself. `make newest` runs on each new version of it.
OF_PYTHON = """_args _args_from_interpreter_flags _asdict _callback _clock_resolution _current_frames _exit
_field_defaults _fields _fut_waiter _get_running_loop _getframe _getframemodulename _is_protocol _make
_register_atexit _replace _scheduled _set_running_loop"""
# These attributes show only in the code of a function, so no app can check them.
IN_FUNCTIONS = {
    "anyio._core._eventloop:claim_worker_thread": "current_token",
    "anyio._backends._asyncio:AsyncIOBackend.check_cancelled": "current_cancel_scope",
    "django.test.utils:setup_test_environment": "saved_data",
    "django.test.testcases:SimpleTestCase.ensure_connection_patch_method": "cls",
    "sqlalchemy.dialects.postgresql.asyncpg:AsyncAdapt_asyncpg_dbapi.connect": "async_creator_fn",
    "sqlalchemy.dialects.mysql.asyncmy:AsyncAdapt_asyncmy_dbapi.connect": "async_creator_fn",
}


@cache
def places():
    return [
        name
        for name in files()
        if name.startswith("streamfw.private.") or re.fullmatch(r"streamfw(_\w+|\.codec)\.private", name)
    ]


@cache
def tables():
    found = [task_result_parts("django_tasks")]
    for place in places():
        found += [value for value in vars(import_module(place)).values() if isinstance(value, PrivateParts)]
    return found + [PrivateParts(package, "", "", names) for package, names in DRIVER_NAMES.items()]


@pytest.mark.slow
async def test_the_installed_libraries_have_all_names():  # a connection of asyncmy needs a loop
    lacking = [one.problem for one in tables() if one.problem]
    is_pydantic_old = Version(pydantic.VERSION) < Version("2.13")  # then such a message becomes a dead letter
    assert lacking == ([PYDANTIC_VALIDATORS.problem] if is_pydantic_old else [])


@pytest.mark.slow
@pytest.mark.parametrize(("function", "name"), IN_FUNCTIONS.items())
def test_a_function_of_a_library_still_uses_its_name(function, name):
    assert re.search(rf"\b{name}\b", inspect.getsource(resolve_name(function)))


def word(node):
    return getattr(node, "id", None) or getattr(node, "attr", "")


def private_names(nodes):
    """Yields the names with an underscore that a module takes from others."""
    for node in nodes:
        if isinstance(node, ast.Attribute) and word(node.value) not in ("self", "cls"):
            yield node.attr
        elif isinstance(node, ast.Call) and re.search(r"(get|has|set|del)attr(__)?$", word(node.func)):
            yield from (one.value for one in node.args[1:2] if isinstance(one, ast.Constant))
        elif isinstance(node, ast.ImportFrom) and not node.level and not node.module.startswith("streamfw"):
            yield from (*node.module.split("."), *(alias.name for alias in node.names))


def own_names(nodes):
    for node in nodes:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node.name
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store) and word(node.value) == "self":
            yield node.attr
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id


@pytest.mark.slow
def test_no_private_name_is_used_without_being_listed():
    trees = {name: list(ast.walk(ast.parse(path.read_text()))) for name, path in files().items()}
    allowed = {name.partition(".")[0]: {*OF_PYTHON.split(), "_had_flags"} for name in trees}
    # The names of a driver with an upper bound are on the path of each message, so its package uses them anywhere.
    for package, names in DRIVER_NAMES.items():
        allowed[package].update(re.findall(r"\w+", str(names)))
    listed = {}
    for name, tree in trees.items():
        if name in places():
            texts = (one.value for one in tree if isinstance(one, ast.Constant))
            listed[name] = set(re.findall(r"\w+", " ".join(map(str, texts))))
        else:
            allowed[name.partition(".")[0]].update(own_names(tree))
    checked = set(re.findall(r"\w+", str([one.names for one in tables()])))
    for name in listed:
        listed[name] |= checked
    unlisted = {
        f"{name}: {used}"
        for name, tree in trees.items()
        for used in private_names(tree)
        if used.startswith("_") and not used.endswith("__")
        if used not in allowed[name.partition(".")[0]] and used not in allowed["streamfw"]
        if used not in listed.get(name, ())
    }
    assert sorted(unlisted) == []


class Base:
    def __init__(self):
        self._assigned = None
        self.__mangled = None


class Derived(Base):
    def _method(self):
        return self._only_read


def test_a_missing_name_is_refused():
    names = {
        f"{__name__}:Derived": "_assigned _Base__mangled _method _old|_method _only_read",
        f"{__name__}:Gone": "_any",
    }
    parts = PrivateParts("pytest", "1.0", "nothing works", names)
    text = f"pytest {version('pytest')} lacks Derived._only_read, {__name__}.Gone, so nothing works: pip install"
    with pytest.raises(BrokerRefused, match=re.escape(text)):
        parts.require()


def wrapped(function):
    return lambda *args, **more: function(*args, **more)


@pytest.mark.parametrize("hide", [wrapped, partial, mock.create_autospec, lambda function: mock.Mock()])
def test_a_wrapper_hides_no_name(monkeypatch, hide):
    monkeypatch.setattr(Base, "__init__", hide(Base.__init__))
    monkeypatch.setattr(Derived, "_method", hide(Derived._method))
    parts = PrivateParts("pytest", "1.0", "", {f"{__name__}:Derived": "_assigned _gone"})
    assert "lacks Derived._gone, so" in parts.problem


@pytest.mark.parametrize("stand_in", [wrapped, partial, mock.create_autospec, lambda kind: Base])
def test_what_a_test_has_replaced_is_no_problem(monkeypatch, stand_in):
    names = {"argparse:Action": "dest", "argparse:FileType()": "_mode", "argparse:_copy_items": "copy"}
    for name in ("Action", "FileType", "_copy_items"):
        monkeypatch.setattr(argparse, name, stand_in(getattr(argparse, name)))
    problem = PrivateParts("argparse", "1.0", "", names).problem
    monkeypatch.undo()
    assert problem is None


@pytest.mark.slow
async def test_each_owner_is_examined():
    for parts in tables():
        for owner in parts.names:
            assert "_absent" in PrivateParts("pytest", "1.0", "", {owner: "_absent"}).problem, owner


def test_a_library_that_is_not_used_is_no_problem():
    assert PrivateParts("absent", "1", "", {"not_installed.module:Class": "_name"}).problem is None


def renamed(directory, package, name):
    """Puts a copy of a library into `directory`, in which `name` is spelled otherwise."""
    source = Path(import_module(package).__file__).parent

    def copy(original, target):
        if original.endswith(".py") and name in (text := Path(original).read_text()):
            Path(target).write_text(re.sub(rf"\b{name}\b", f"{name}_renamed", text))
        else:
            os.symlink(original, target)

    shutil.copytree(source, directory / package, copy_function=copy, ignore=shutil.ignore_patterns("LC_MESSAGES"))
    for cached in directory.rglob("*.pyc"):
        if not (cached.parent.parent / f"{cached.name.partition('.')[0]}.py").is_symlink():
            cached.unlink()


def run(directory, program):
    path = os.pathsep.join(filter(None, [str(directory), os.environ.get("PYTHONPATH")]))
    ended = subprocess.run(
        [sys.executable, "-B", "-c", program],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": path},
        capture_output=True,
        text=True,
        check=False,
    )
    return ended.returncode, ended.stdout + ended.stderr


SESSION = """
from sqlalchemy.ext.asyncio import AsyncSession
from streamfw import App, subscriber

@subscriber("orders", transactional=True)
async def sell(order: int, session: AsyncSession) -> None: ...

App(sell, name="default", broker={url!r}).build()
"""
BLOCKING_SESSION = SESSION.replace("ext.asyncio", "orm").replace("AsyncSession", "Session").replace("async def", "def")
CALLER = """
import asyncio, aiosqlite
from streamfw import App

app = App(name="default", broker="sqlite:///shop.db")

async def main():
    async with app.running(), aiosqlite.connect("shop.db") as connection:
        await app.publish("orders", 1)
        print("it has published")
        await app.publish("orders", 2, using=connection)

asyncio.run(main())
"""
PUBLISHER = """
import asyncio, {library}
from streamfw import App

async def main():
    async with App(name="default", broker="sqlite:///shop.db").running() as app:
        await app.publish("orders", 1)
        print("it has published")

asyncio.run(main())
"""
DJANGO = """
import django
from django.conf import settings

database = dict(ENGINE="django.db.backends.sqlite3", NAME="shop.db")
settings.configure(INSTALLED_APPS=["streamfw.integrations.django"], DATABASES=dict(default=database))
django.setup()
from streamfw import App, subscriber
from streamfw.testing import SyncTestApp

@subscriber("orders", transactional=True)
def sell(order: int) -> None:
    django.db.transaction.on_commit(lambda: print("it has published"))

with SyncTestApp(App(sell)) as test:
    test.publish("orders", 1)
    test.settle()
"""
JOINED = """
from sqlalchemy import create_engine, text
from sqlalchemy.orm import sessionmaker
from streamfw import App, subscriber
from streamfw.orm.sqlalchemy import Sessions
from streamfw.testing import SyncTestApp

maker = sessionmaker(create_engine({url!r}))

@subscriber("orders", transactional=True)
def sell(order: int) -> None:
    with maker.begin() as session:
        print(session.scalar(text("select 'it has joined'")))

with SyncTestApp(App(sell, components=[Sessions(maker, join=True)])) as test:
    test.publish("orders", 1)
    test.settle()
"""
DISHKA = """
from dishka import make_async_container
from streamfw import App, Message, subscriber
from streamfw.integrations.dishka import FromDishka, MessageProvider, setup_dishka
from streamfw.testing import SyncTestApp

@subscriber("orders")
async def sell(order: int, messages: FromDishka[list[Message]]) -> None:
    print("it has published")

app = App(sell)
setup_dishka(make_async_container(MessageProvider()), app)
with SyncTestApp(app) as test:
    test.publish("orders", 1)
    test.settle()
"""
POSTGRES, SQLITE = "postgres://127.0.0.1:1/shop", "sqlite:///shop.db"  # a build does not connect
REFUSED, REFUSED_AT_THE_CALL = (1, False), (1, True)


def repetition(*values):
    return pytest.param(*values, marks=pytest.mark.repetition)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    ("library", "name", "program", "end"),
    [
        ("SQLAlchemy", "_prepare_impl", SESSION.format(url=SQLITE), REFUSED),
        ("SQLAlchemy", "_transaction", SESSION.format(url=POSTGRES), REFUSED),
        ("SQLAlchemy", "_is_clean", PUBLISHER.format(library="sqlalchemy"), REFUSED),
        ("Django", "execute_wrappers", PUBLISHER.format(library="django.db"), REFUSED),
        ("aiosqlite", "_conn", CALLER, REFUSED_AT_THE_CALL),
        repetition("aiosqlite", "_conn", SESSION.format(url=SQLITE), REFUSED),
        repetition("SQLAlchemy", "await_only", SESSION.format(url=SQLITE), REFUSED),
        repetition("SQLAlchemy", "_is_server_side", JOINED.format(url="mysql+pymysql://127.0.0.1:1/shop"), REFUSED),
        repetition("dishka", "parent_container", DISHKA, REFUSED),
        repetition("psycopg", "_autocommit", BLOCKING_SESSION.format(url=POSTGRES), REFUSED),
        repetition("Django", "run_on_commit", DJANGO, REFUSED),
        repetition("Django", "_from_testcase", DJANGO, REFUSED),
        repetition("Django", "close_if_health_check_failed", DJANGO, REFUSED),
        repetition("Django", "execute_wrappers", DJANGO, REFUSED),
        repetition("asgiref", "loop_thread_executors", DJANGO, REFUSED),
        repetition("asgiref", "_restore_context", DJANGO, REFUSED),
        repetition("anyio", "claim_worker_thread", DJANGO, REFUSED),
    ],
    ids=lambda value: value if isinstance(value, str) and "\n" not in value else "",
)
def test_an_app_on_a_library_without_a_name(tmp_path, library, name, program, end):
    renamed(tmp_path, library.lower(), name)
    code, output = run(tmp_path, program)
    assert (code, "it has published" in output.splitlines()) == end, output
    told = rf"{library} {re.escape(version(library))} lacks [\w.]+\.{name}, so .+: pip install '{library}==\d"
    assert re.search(told, output), output
    assert "AttributeError" not in output


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    ("package", "name", "imported"),
    [
        ("sqlalchemy", "_prepare_impl", "sqlalchemy.orm"),
        ("sqlalchemy", "_is_clean", "json"),
        ("django", "savepoint_ids", "django.db"),
        ("django", "errors_occurred", "django.db"),
        ("django", "execute_wrappers", "json"),
        ("asgiref", "_restore_context", "django.db"),
        ("aiosqlite", "_conn", "aiosqlite"),
        ("anyio", "claim_worker_thread", "anyio"),
    ],
)
def test_a_program_without_the_feature_does_not_need_its_names(tmp_path, package, name, imported):
    renamed(tmp_path, package, name)
    assert run(tmp_path, PUBLISHER.format(library=imported)) == (0, "it has published\n")


@pytest.mark.slow
def test_sqlite_needs_no_names_of_streamed_results(tmp_path):
    renamed(tmp_path, "sqlalchemy", "_is_server_side")
    assert run(tmp_path, JOINED.format(url=SQLITE)) == (0, "it has joined\n")


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_each_name_is_missed_in_a_copy_without_it(tmp_path):
    """Only for names with an underscore: others are also words of Python and of further libraries."""
    unnoticed, tried = [], set()
    for parts in tables():
        for owner, names in parts.names.items():
            package = re.split(r"[.:]", owner)[0]
            for name in re.findall(r"(?<![\w|])_\w+(?![\w|])", names):
                is_compiled = (
                    package in ("asyncmy", "pydantic_core", "tests") or "protocol" in owner.partition(":")[2].lower()
                )
                if (owner, name) in tried or is_compiled:
                    continue
                tried.add((owner, name))
                renamed(tmp_path, package, re.sub(r"^_[A-Z]\w+?(?=__)", "", name))
                look = f"print(PrivateParts('library', '1', '', { ({owner: name})!r}).problem)"
                _, output = run(tmp_path, f"from streamfw.private import PrivateParts; {look}")
                shutil.rmtree(tmp_path / package)
                if " lacks " not in output:
                    unnoticed.append(f"{owner} {name}: {output[-200:]}")
    assert unnoticed == []

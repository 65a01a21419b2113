"""Thirty mistakes of a first day. Each error says what happened, where, and what to do, without a traceback."""

import itertools
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.core.kept_broker import Run, runner

HEAD = """
import msgspec
from typing import Annotated
from streamfw import *

class Order(msgspec.Struct):
    id: int
"""
URL = "STREAMFW_BROKERS__DEFAULT__URL"
CHECK = ("check", "MODULE:app")
_numbers = itertools.count()


def handler(options: str = "", parameters: str = "order: Order", app: str = "") -> str:
    return f'@subscriber("orders"{options})\nasync def ship({parameters}): ...\napp = App(ship{app})\n'


MISTAKES: dict[str, tuple[str, tuple[str, ...], dict[str, str], tuple[str, ...]]] = {
    "a misspelt option": (handler(", workrs=3"), CHECK, {}, ("did you mean 'workers'?", "at MODULE.py:8")),
    "another framework's option": (handler(", retry=3"), CHECK, {}, ("retry: there is no such option",)),
    "no mark": (
        "async def ship(order: Order): ...\napp = App(ship)",
        CHECK,
        {},
        ("is not marked with @subscriber", "at MODULE.py:8"),
    ),
    "a mark without a name": (
        "@subscriber\nasync def ship(order: Order): ...",
        CHECK,
        {},
        ('@subscriber needs what it subscribes to: @subscriber("a queue") above ship',),
    ),
    "a generator": (
        '@subscriber("orders")\ndef ship(order: Order):\n    yield 1\napp = App(ship)',
        CHECK,
        {},
        ("this one is a generator",),
    ),
    "two bodies": (handler(parameters="order: Order, other: Order"), CHECK, {}, ("mark the other (Header, State",)),
    "no annotation": (handler(parameters="order"), CHECK, {}, ("parameter 'order' has no annotation",)),
    "a list of handlers": (
        '@subscriber("orders")\nasync def ship(order: Order): ...\napp = App([ship])',
        CHECK,
        {},
        ("App(*handlers)",),
    ),
    "middleware without its list": (handler(app=", middleware=print"), CHECK, {}, ("is not a list of middleware",)),
    "no worker": (handler(", workers=0"), CHECK, {}, ("workers: 0: a whole number of at least 1 is needed",)),
    "twins": (
        '@subscriber("a")\nasync def b(x: int): ...\n@subscriber("a")\nasync def c(x: int): ...\napp = App(b, c)',
        CHECK,
        {},
        ("give one a group= of its own",),
    ),
    "transactions in memory": (handler(", transactional=True"), CHECK, {}, ("the broker has no transactions",)),
    "an order that memory has not": (handler(', ordered_by="partition"'), CHECK, {}, ("the broker keeps 'key'",)),
    "state without a lifespan": (
        "class Pool: ...\n" + handler(parameters="order: Order, pool: Annotated[Pool, State]"),
        CHECK,
        {},
        ("takes Pool from the lifespan, and the app has none",),
    ),
    "a publisher that a thread cannot await": (
        '@subscriber("a")\ndef b(x: int, p: Annotated[Publisher[int], "c"]): ...\napp = App(b)',
        CHECK,
        {},
        ("take a SyncPublisher",),
    ),
    "a type that JSON has not": ("class X: ...\n" + handler(parameters="x: X"), CHECK, {}, ("JSON has nothing that",)),
    "an unknown broker": (handler(), CHECK, {URL: "pigeon://localhost"}, ("installed brokers: amqp://",)),
    "another scheme": (handler(), CHECK, {URL: "rabbitmq://localhost"}, ("installed brokers: amqp://",)),
    "an option that is no number": (
        handler(),
        CHECK,
        {URL: "postgres://localhost/x?pool_size=many"},
        ("pool_size='many': Expected `int`",),
    ),
    "a misspelt option of the broker": (
        handler(),
        CHECK,
        {URL: "postgres://localhost/x?poolsize=3"},
        ("did you mean 'pool_size'?",),
    ),
    "a variable of another framework": (
        handler(),
        CHECK,
        {"STREAMFW_BROKERS__DEFAULT__URI": "memory://"},
        ("did you mean 'url'?", "STREAMFW_BROKERS__DEFAULT__URI"),
    ),
    "a misspelt variable": (
        handler(),
        CHECK,
        {"STREAMFW_BROKER__DEFAULT__URL": "memory://"},
        ("name the variable STREAMFW_BROKERS__DEFAULT__URL", "STREAMFW_BROKER__DEFAULT__URL: "),
    ),
    "settings of an unknown handler": (
        handler(),
        CHECK,
        {"STREAMFW_SUBSCRIBERS__SHP__WORKERS": "3"},
        ("did you mean 'ship'?",),
    ),
    "a path": (handler(), ("run", "MODULE.py"), {}, ("is a path; name the module as an import does",)),
    "a misspelt app": (handler(), ("run", "MODULE:ap"), {}, ("has no 'ap'; Apps in it: MODULE:app",)),
    "no app": (handler(), ("run", "MODULE"), {}, ("names a module; name the app in it, too; Apps in it: MODULE:app",)),
    "a misspelt module": (handler(), ("run", "MODULEE:app"), {}, ("there is no module 'MODULEE'",)),
    "an import that fails": ("import nothing_here", CHECK, {}, ("No module named 'nothing_here'", "MODULE.py:8, in")),
    "no broker for a command": (handler(), ("publish", "orders", "1"), {}, ("give --broker URL or --app MODULE:APP",)),
    "a command of another broker": (
        handler(),
        ("kafka", "status", "--broker", "postgres://u:secret@localhost/x"),
        {},
        ("is not Kafka: name one with --broker kafka://..",),
    ),
    "memory for a command": (
        handler(),
        ("dlq", "list", "a"),
        {URL: "memory://"},
        ("its messages live in one process",),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("title", MISTAKES)
def test_a_mistake(title: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    code, command, environ, expected = MISTAKES[title]
    module = f"mistaken{next(_numbers)}x"
    (tmp_path / f"{module}.py").write_text(HEAD + code)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.setenv("COLUMNS", "300")
    monkeypatch.delenv(URL, raising=False)
    for name, value in environ.items():
        monkeypatch.setenv(name, value)
    run: Run = runner()
    result: Any = run(*(word.replace("MODULE", module) for word in command))
    assert result[0] == 1
    for text in expected:
        wanted = text if "MODULE:APP" in text else text.replace("MODULE", module)
        assert wanted in result[2]
    assert "Traceback" not in result[2]
    assert "secret" not in result[2]

"""Common mistakes are named, with their place and their remedy. Correct programs get no warning."""

import asyncio
import logging
import os
import subprocess
import sys
import textwrap
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest

from streamfw import App, Message, Router, cron, every, subscriber
from streamfw.config.reading import read
from streamfw.inbox import Inbox
from streamfw.testing import TestApp
from tests.core.app.test_first_steps import mistakes
from tests.helpers import eventually

Log = pytest.LogCaptureFixture


def warnings_in(caplog: Log) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


async def test_the_start_line_says_where_each_url_comes_from(
    caplog: Log, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("streamfw.toml").write_text("".join(f'[brokers.{name}]\nurl = "memory://file"\n' for name in "abc"))
    monkeypatch.setenv("STREAMFW_BROKERS__B__URL", "memory://variable")
    with caplog.at_level(logging.INFO, "streamfw"):
        async with App(name="shop", brokers={"c": "memory://code"}).running():
            pass
    assert caplog.messages[0] == (
        "shop runs with 0 subscribers on brokers 'a' (memory://file, from streamfw.toml), "
        "'b' (memory://variable, from STREAMFW_BROKERS__B__URL), 'c' (memory://code, from the code)"
    )


async def test_a_publish_that_is_never_awaited(caplog: Log) -> None:
    app, done = App(broker="memory://"), []

    @app.subscriber("orders")
    def ship(order: int) -> None:
        app.publish("receipts", order)  # type: ignore[unused-coroutine]
        kept = app.publish_many("receipts", [order])
        done.append(bool(kept))
        asyncio.run_coroutine_threadsafe(app.publish("receipts", order), loop).result()

    loop = asyncio.get_running_loop()
    async with app.running():
        await app.publish_many("orders", [1, 2])
        await eventually(lambda: len(warnings_in(caplog)) >= 2)
    place = f"{__file__}:{ship.__code__.co_firstlineno + 2}"
    assert f"TypeError: {place}: the handler called App.publish() without awaiting it" in warnings_in(caplog)[0]


async def test_an_inbox_does_not_mark_a_message_whose_publish_is_never_awaited() -> None:
    @subscriber("orders", middleware=[Inbox()], attempts=2)
    async def ship(order: int, message: Message) -> None:
        for _ in range(300):
            await tb.app.publish("labels", order)
        publish = tb.app.publish("receipts", order)
        if message.attempt == 2:
            await publish

    async with TestApp(App(ship, name="shop"), raise_errors=False) as tb:
        await tb.publish("orders", 1)
        await tb.advance(60)
        assert len(tb.published("receipts")) == 1


async def test_run_in_an_event_loop_or_a_thread() -> None:
    with pytest.raises(RuntimeError, match=r"async with app.running\(\)"):
        App().run()
    with pytest.raises(RuntimeError, match="in the main thread"):
        await asyncio.to_thread(App().run)


@pytest.mark.parametrize(
    ("mark", "args", "options", "said"),
    [
        (every, [60], {}, "@every(seconds=60)"),
        (every, [mistakes], {}, "@every(seconds=60)"),
        (every, [], {"seconds": timedelta(1)}, "@every(seconds=60)"),
        (every, [], {"minutes": "5"}, "@every(seconds=60)"),
        (cron, [mistakes], {}, '@cron("0 3 * * *")'),
        (Router().subscriber, [mistakes], {}, '@subscriber("a queue") above mistakes'),
    ],
)
def test_a_wrong_mark(mark: Callable[..., object], args: list[object], options: dict[str, Any], said: str) -> None:
    with pytest.raises(TypeError) as caught:
        mark(*args, **options)
    assert said in str(caught.value)


def test_publishes_of_a_handler_that_returns_nothing() -> None:
    @subscriber("orders", publishes="receipts")
    async def ship(order: int) -> None: ...

    @subscriber("returns", publishes="receipts")
    async def refund(order: int) -> int | None: ...

    with pytest.raises(ExceptionGroup) as raised:
        App(ship, refund, broker="memory://").build()
    (refusal,) = raised.value.exceptions
    assert "has publishes='receipts', but by its annotation" in str(refusal)
    assert refusal.location.endswith(f".py:{ship.__code__.co_firstlineno}")


async def test_name_and_payload_in_the_wrong_order() -> None:
    order: Any = {"card": "s3cr3t"}
    async with App(broker="memory://").running() as app:
        for call in (app.publish(order, "a"), app.publish_many(order, "a"), app.request(order, "a", str)):
            with pytest.raises(ValueError, match=r"or a handler, not dict$"):
                await call


async def test_fields_of_the_body_as_parameters(caplog: Log) -> None:
    @subscriber("orders")
    async def ship(number: int, item: str, count: int) -> None: ...

    @subscriber("orders")
    async def bill(number: int) -> None: ...

    assert "1 sub-exception" in (text := mistakes(App(ship)))
    assert "'number', 'item' and 'count' all look like the body" in text
    assert "For fields of the body, declare them in one class" in text
    async with App(bill, broker="memory://").running() as app:
        await app.publish("orders", {"number": 1})
        await eventually(lambda: "cannot be decoded: Expected `int`, got `object`" in caplog.text)


@pytest.mark.parametrize(
    ("given", "said"),
    [
        ('[brokers]\nurl = "memory://"', "write url = .. below the line [brokers.default]"),
        ('[brokers]\ndsn = "memory://"', "write url = .. below the line [brokers.default]"),
        ("[brokers]\npool_size = 3", "write pool_size = .. below the line [brokers.default]"),
        ('broker = "memory://"', "write url = .. below the line [brokers.default]"),
        ("[subscribers]\nworkers = 3", "write workers = .. below the line [subscribers.HANDLER]"),
        ("STREAMFW_BROKERS__URL", "name the variable STREAMFW_BROKERS__DEFAULT__URL"),
        ("STREAMFW_BROKER_URL", "name the variable STREAMFW_BROKERS__DEFAULT__URL"),
        ("STREAMFW_BROKERS__EVENTS", "name the variable STREAMFW_BROKERS__EVENTS__URL"),
    ],
)
def test_a_setting_in_the_wrong_place(given: str, said: str, tmp_path: Path) -> None:
    is_variable = given.startswith("STREAMFW_")
    (tmp_path / "a.toml").write_text("" if is_variable else given)
    (error,) = read(tmp_path / "a.toml", {given: "memory://"} if is_variable else {})[1]
    assert said in str(error)


HEAD = """
import asyncio, functools, os, signal
from streamfw import App, Router, every, subscriber

async def briefly():
    asyncio.get_running_loop().call_later(0, os.kill, os.getpid(), signal.SIGTERM)
    yield
"""


def output_of(directory: Path, *arguments: str, **modules: str) -> str:
    for name, source in modules.items():
        (directory / f"{name}.py").write_text(HEAD + textwrap.dedent(source))
    environ = {**os.environ, "STREAMFW_BROKERS__DEFAULT__URL": "memory://"}
    run = subprocess.run(
        [sys.executable, *arguments], cwd=directory, env=environ, capture_output=True, text=True, check=False
    )
    assert run.returncode == 0, run.stderr
    return run.stdout + run.stderr


SHOP = """
import elsewhere
included, left_out = Router(), Router()

@subscriber("a")
async def forgotten(order: int) -> None: ...
@left_out.subscriber("b")
async def in_a_router(order: int) -> None: ...
@included.subscriber("c")
async def routed(order: int) -> None: ...
@subscriber("d")
async def of_another_app(order: int) -> None: ...
@every(seconds=60)
async def wrapped() -> None: ...
@functools.wraps(wrapped)
async def wrapper() -> None: ...
class Service:
    @subscriber("e")
    async def method(self, order: int) -> None: ...
@subscriber("g")
async def of_a_factory(order: int) -> None: ...

def factory():
    return App(of_a_factory)

other = App(of_another_app)
app = App(included, wrapper, Service().method, lifespan=briefly)
"""
ELSEWHERE = """
@subscriber("f")
async def foreign(order: int) -> None: ...
"""


@pytest.mark.slow
def test_handlers_that_no_app_has(tmp_path: Path) -> None:
    said = output_of(tmp_path, "-m", "streamfw.cli", "run", "shop:app", shop=SHOP, elsewhere=ELSEWHERE)
    told = [line.split()[2:6] for line in said.splitlines() if "not given to the app" in line]
    assert told == [
        ["INFO", "streamfw", "foreign", "(elsewhere.py:9)"],
        ["WARNING", "streamfw", "forgotten", "(shop.py:12)"],
        ["WARNING", "streamfw", "in_a_router", "(shop.py:14)"],
        ["INFO", "streamfw", "of_a_factory", "(shop.py:27)"],
    ]
    assert "warning: forgotten (shop.py:12) is marked" in output_of(tmp_path, "-m", "streamfw.cli", "check", "shop:app")


@pytest.mark.slow
def test_a_second_copy_of_the_app(tmp_path: Path) -> None:
    shop = """
    app = App(lifespan=briefly)
    @app.subscriber("b")
    async def bill(order: int) -> None: ...
    import handlers
    if __name__ == "__main__":
        app.run()
    """
    handlers = """
    from shop import app
    @app.subscriber("a")
    async def ship(order: int) -> None: ...
    """
    said = output_of(tmp_path, "-m", "shop", shop=shop, handlers=handlers)
    assert "WARNING streamfw ship (handlers.py:10) never runs" in said
    assert "importing the main module again as 'shop'" in said
    assert said.count("start the app with `streamfw run`") == 1
    mended = output_of(tmp_path, "-m", "streamfw.cli", "run", "shop:app")
    assert "WARNING" not in mended

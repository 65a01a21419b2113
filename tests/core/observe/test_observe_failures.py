"""The place and the traceback of a failure, in the log and in dead letters."""

import asyncio
import json
import logging
import time
from dataclasses import dataclass

import pytest

from streamfw import App, DeadLetter, Message, subscriber
from streamfw.broker import Delivery, Subscription
from streamfw.contracts.administration import Administration
from streamfw.errors.tracebacks import MAX_TRACEBACK_BYTES, error_location, traceback_of
from streamfw.message import ERROR, ERROR_PLACE, LEFT_OUT, TRACEBACK, Headers, Outgoing, lightened
from streamfw.observe import logs
from streamfw.outcome.policy import Policy
from tests.helpers import eventually

MESSAGE = Delivery(name="orders", body=b"", message_id="m")


def price(item):
    local = "a-local-" + "value"
    return {local: 1}[item]


PLACE = f"tests/core/observe/test_observe_failures.py:{price.__code__.co_firstlineno + 2} in price"


def caught(function, *arguments):
    try:
        function(*arguments)
    except BaseException as error:
        return error


def throw(error, cause=None):
    raise error from cause


async def on_the_loop(item: str) -> None:
    price(item)


def blocking(item: str) -> None:
    price(item)


async def in_a_group(item: str) -> None:
    async with asyncio.TaskGroup() as group:
        group.create_task(on_the_loop(item))


async def letter_of(app):
    letters = await Administration.of(app.connection()).dead_letters("orders.dead")
    await app.publish("orders", "tea", headers={"tenant": "north"})
    (letter,) = await eventually(letters.list)
    return letters, letter


@pytest.mark.slow
@pytest.mark.parametrize(
    ("handler", "options"),
    [
        (on_the_loop, {}),
        (blocking, {}),
        (blocking, {"run_in": "process"}),
        (in_a_group, {}),
        (on_the_loop, {"on_error": {KeyError: DeadLetter("unknown")}}),
    ],
)
async def test_a_letter_has_place_and_traceback(handler, options, monkeypatch):
    monkeypatch.setattr(handler, "__dict__", {})  # without the marks of earlier cases
    app = App(broker="memory://")
    app.subscriber("orders", attempts=1, **options)(handler)
    async with app.running():
        _, letter = await letter_of(app)
    assert letter.headers[ERROR_PLACE] == PLACE
    assert "return {local: 1}[item]" in letter.headers[TRACEBACK] and "KeyError: 'tea'" in letter.headers[TRACEBACK]
    assert "a-local-value" not in letter.headers[TRACEBACK]


@pytest.mark.parametrize("kept", [True, False])
async def test_the_setting_leaves_the_traceback_out_and_a_requeue_removes_it(kept, tmp_path, monkeypatch):
    monkeypatch.setenv("STREAMFW_DEAD_LETTER_TRACEBACKS", str(kept).lower())
    seen = []

    @subscriber("orders", attempts=1)
    async def ship(message: Message) -> None:
        seen.append(dict(message.headers))
        price("tea")

    async with App(ship, name="default", broker=f"sqlite:///{tmp_path}/shop.db").running() as app:
        letters, letter = await letter_of(app)
        await letters.requeue()
        await eventually(lambda: len(seen) == 2)
    assert (letter.headers[ERROR_PLACE], TRACEBACK in letter.headers) == (PLACE, kept)
    assert seen == [{"tenant": "north"}] * 2


def test_the_place_is_in_the_app_and_not_in_a_library():
    def parse():
        json.loads("{")

    assert error_location(caught(parse)).endswith(" in parse")
    timeout = TimeoutError()
    timeout.__cause__ = caught(price, "tea")
    assert (error_location(timeout), error_location(TimeoutError())) == (PLACE, "")


def test_the_place_of_an_installed_app_is_in_its_package(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(root := tmp_path / "site-packages")
    names = {}
    exec(compile("def get(): 1 / 0", str(root / "client" / "api.py"), "exec"), names)
    exec(compile("def ship(): get()", str(root / "shop" / "orders.py"), "exec"), names)
    error = caught(names["ship"])
    assert error_location(error.with_traceback(error.__traceback__.tb_next)) == "shop/orders.py:1 in ship"


def test_a_failure_has_its_place_after_the_working_directory_was_removed(tmp_path, monkeypatch):
    monkeypatch.syspath_prepend("")
    (gone := tmp_path / "release").mkdir()
    monkeypatch.chdir(gone)
    gone.rmdir()
    assert error_location(caught(exec, compile("1 / 0", f"{gone}/shop.py", "exec"))) == f"{gone}/shop.py:1 in <module>"


def test_a_letter_has_causes_and_no_passwords():
    cause = caught(throw, OSError("postgres://me:hunter2@db/shop is away"))
    outcome = Policy(1).outcome(MESSAGE, caught(throw, ValueError({"password": "hunter2"}), cause))
    assert "Caused by" in outcome.details[TRACEBACK] and "postgres://me@db/shop" in outcome.details[TRACEBACK]
    assert "hunter2" not in outcome.reason + outcome.details[TRACEBACK]


@dataclass(frozen=True)
class Frozen(Exception):
    pass


def ping():
    pong()


def pong():
    ping()


def circle():
    first, second = ValueError("\0\ud800"), ValueError("ü" * 100_000)
    first.__cause__, second.__cause__ = second, first
    first.add_note("note\n" * 100_000)
    raise first


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(
    "fail",
    [ping, circle, lambda: throw(Frozen()), lambda: throw(ExceptionGroup("all", [caught(circle) for _ in range(20)]))],
)
def test_every_traceback_is_bounded(fail, caplog):
    policy = Policy(1, told=logs.SubscriberLog("ship", Subscription("orders")).failed)
    text = policy.outcome(MESSAGE, caught(fail)).details[TRACEBACK]
    assert len(text.encode()) <= MAX_TRACEBACK_BYTES and "\0" not in text and "test_observe_failures.py" in text
    assert "Traceback" in caplog.text and len(caplog.text) < 20_000


def test_a_letter_that_is_too_large_loses_its_traceback_before_any_other_header():
    headers = {"large": "x" * 9000, ERROR: "e", ERROR_PLACE: PLACE, TRACEBACK: traceback_of(caught(price, "tea"))}
    lighter = lightened(Outgoing(name="a", body=b"", message_id="m", headers=Headers(headers)), 1)
    assert (list(lighter.headers), lighter.headers[LEFT_OUT]) == (["large", ERROR, ERROR_PLACE, LEFT_OUT], TRACEBACK)


def test_each_kind_of_failure_has_one_traceback_per_hour(caplog, monkeypatch):
    monkeypatch.setattr(logs, "_MAX_FAILURE_KINDS", 3)
    policy = Policy(told=logs.SubscriberLog("ship", Subscription("orders")).failed)
    errors = [caught(price, "tea"), caught(price, "jam"), caught(throw, KeyError()), caught(price, [])]
    for error in (*errors, caught(throw, OSError()), caught(price, "milk")):
        policy.outcome(MESSAGE, error)
    monkeypatch.setattr(logs, "time", type("Later", (), {"monotonic": lambda: time.monotonic() + 3601}))
    policy.outcome(MESSAGE, caught(price, "tea"))
    assert [one.error_count for one in caplog.records] == [1, 2, 1, 1, 0, 3, 1]
    assert [bool(one.exc_info) for one in caplog.records] == [True, False, True, True, False, False, True]


def test_a_retry_that_is_not_logged_does_not_use_up_the_traceback(caplog):
    told = logs.SubscriberLog("ship", Subscription("orders")).failed
    with caplog.at_level(logging.ERROR, "streamfw"):
        for attempts in (2, 1):
            Policy(attempts, told=told).outcome(MESSAGE, caught(price, "tea"))
    assert [bool(one.exc_info) for one in caplog.records] == [True]

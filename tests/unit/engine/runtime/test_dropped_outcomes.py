"""Middleware that drops a failure is named in a warning. The message still ends as the middleware says."""

import asyncio
import contextlib
import functools
from functools import partial

import pytest

from streamfw import Ack, App, Batch, DeadLetter, Drop, Outcome, PartialFailure, PublishError, Retry, subscriber
from streamfw.component import Component
from streamfw.inbox import Inbox
from streamfw.jobs import Jobs
from streamfw.util import log_throttle
from tests.helpers import eventually, pumps_of


async def drops(message, call_next):
    await call_next(message)


async def passes(message, call_next):
    return await call_next(message)


async def returns_a_value(message, call_next):
    await call_next(message)
    return str(message.name)


async def drops_on_one_path(message, call_next):
    if message.name == "other":
        return await call_next(message)
    with contextlib.nullcontext():
        await asyncio.wait_for(call_next(message), 100)


async def takes_more(extra, message, call_next):
    await call_next(message)


class Drops:
    async def __call__(self, message, proceed):
        await proceed(message)

    async def method(self, message, proceed):
        await asyncio.gather(proceed(message))


def plain_function(message, call_next):
    return drops(message, call_next)


@functools.wraps(passes)
async def decorated(*arguments):
    await passes(*arguments)


TASKS = set()


async def leaves_it_to_a_task(message, call_next):
    TASKS.add(asyncio.create_task(call_next(message)))


async def catches_all(message, call_next):
    with contextlib.suppress(Exception):
        return await call_next(message)


def ends_with(outcome):
    """Return a handler whose code does not show its outcome."""

    async def ship(order: int):
        return outcome

    return ship


async def retries_after_an_error(order: int):
    try:
        raise ConnectionError
    except ConnectionError:
        return Retry()


async def raises(order: int):
    raise Retry


def blocks(order: int):
    return DeadLetter("no")


async def handled(handler, middleware, caplog, broker="memory://", **options):
    """Handle three messages. Return how many were acknowledged, and the warnings about middleware."""
    marked = subscriber("orders", attempts=1, middleware=middleware, **options)(partial(handler))
    async with App(marked, name="default", broker=broker).running() as app:
        await app.publish_many("orders", [0, 1, 2])
        counters = pumps_of(app)[0].counters
        await eventually(lambda: counters.acked + counters.dead + counters.dropped == 3)
        await asyncio.gather(*TASKS)
        TASKS.clear()
    return counters.acked, [text for text in caplog.messages if "the middleware" in text]


@pytest.mark.parametrize(
    ("middleware", "name"),
    [
        ([drops], "drops"),
        ([returns_a_value], "returns_a_value"),
        ([drops_on_one_path], "drops_on_one_path"),
        ([partial(takes_more, 1)], "takes_more"),
        ([Drops()], "Drops"),
        ([Drops().method], "Drops.method"),
        ([plain_function], "plain_function"),
        ([decorated], "passes"),
        ([leaves_it_to_a_task], "leaves_it_to_a_task"),
        ([Drops(), passes, drops, passes], "drops"),
        ([drops, Inbox()], "drops"),
    ],
)
async def test_the_warning_names_the_middleware_once(middleware, name, caplog):
    acked, (warning,) = await handled(retries_after_an_error, middleware, caplog)
    assert acked == 3
    assert warning.startswith(f"retries_after_an_error('orders'): the middleware {name} (")
    assert "dropped the Retry of message" in warning
    assert (caplog.records[-1].source, caplog.records[-1].message_id in warning) == ("orders", True)


@pytest.mark.parametrize(
    ("handler", "layer", "options", "name"),
    [
        (ends_with(Drop()), drops, {}, "Drop"),
        (ends_with(DeadLetter), drops, {}, "DeadLetter"),
        (ends_with(ValueError()), drops, {}, "ValueError"),
        (ends_with(Retry()), drops, {"publishes": "sent"}, "Retry"),
        (ends_with(Retry()), drops, {"transactional": True}, "Retry"),
        (blocks, drops, {}, "DeadLetter"),
        (raises, catches_all, {}, "Retry"),
    ],
)
async def test_each_kind_of_failure_is_noticed(handler, layer, options, name, caplog, tmp_path):
    broker = f"sqlite:///{tmp_path}/queue.db" if "transactional" in options else "memory://"
    acked, (warning,) = await handled(handler, [layer], caplog, broker, **options)
    assert acked == 3
    assert f"dropped the {name} of message" in warning


async def test_a_transactional_handler_that_returns_an_error_has_failed(caplog, tmp_path):
    broker = f"sqlite:///{tmp_path}/queue.db"
    assert await handled(ends_with(ConnectionError()), [], caplog, broker, transactional=True) == (0, [])
    assert caplog.text.count("goes to orders.dead (attempt 1 of 1): ConnectionError") == 3


def replaces_with(outcome, by_raising=False):
    async def replaces(message, call_next):
        with contextlib.suppress(Outcome, PartialFailure):
            await call_next(message)
        if by_raising:
            raise outcome
        return outcome

    return replaces


async def fails(order: int):
    raise ValueError


@pytest.mark.parametrize(
    ("handler", "layer", "acknowledged"),
    [
        (raises, passes, 0),
        (blocks, passes, 0),
        (raises, replaces_with(Ack()), 3),
        (blocks, replaces_with(Ack), 3),
        (blocks, replaces_with(Ack(), by_raising=True), 3),
        (raises, replaces_with(Drop()), 0),
        (blocks, replaces_with(ValueError(), by_raising=True), 0),
        (ends_with(Ack()), drops, 3),
        (ends_with("a value"), drops, 3),
        (fails, catches_all, 3),
    ],
)
async def test_what_is_passed_on_or_replaced_is_not_dropped(handler, layer, acknowledged, caplog):
    assert await handled(handler, [layer], caplog) == (acknowledged, [])


@pytest.mark.parametrize("is_batch", [False, True])
async def test_the_last_call_counts(is_batch, caplog):
    calls = []

    async def repeats(message, call_next):
        while await call_next(message):
            pass

    async def ship(order: int):
        calls.append(order)
        return Retry() if calls.count(order) == 1 else None

    async def ship_all(orders: list[int]):
        return await ship(orders)

    handler, options = (ship_all, {"batch": Batch(3, 100)}) if is_batch else (ship, {})
    assert await handled(handler, [repeats], caplog, **options) == (3, [])


async def lists(orders: list[int]):
    return [Retry() if order == 1 else None for order in orders]


async def fails_in_part(orders: list[int]):
    raise PartialFailure({orders.index(1): Retry()})


async def retries_all(orders: list[int]):
    return Retry()


async def filters(batch, call_next):
    return await call_next(batch.without([0]))


async def in_two_parts(batch, call_next):
    await call_next(batch.without([2]))
    return await call_next(batch.without([0, 1]))


async def makes_a_new_list(batch, call_next):
    await call_next(batch)
    return [None] * len(batch.messages)


@pytest.mark.parametrize(
    ("handler", "layer", "acknowledged", "text"),
    [
        (lists, drops, 3, ", which"),
        (lists, in_two_parts, 3, ", which"),
        (lists, makes_a_new_list, 3, ", which"),
        (lists, leaves_it_to_a_task, 3, ", which"),
        (fails_in_part, catches_all, 3, ", which"),
        (retries_all, drops, 3, " and 2 more of its batch"),
        (lists, passes, 2, None),
        (lists, filters, 2, None),
        (fails_in_part, filters, 2, None),
        (lists, replaces_with([None, Ack(), None]), 3, None),
        (fails_in_part, replaces_with(Ack()), 3, None),
    ],
)
async def test_batches(handler, layer, acknowledged, text, caplog):
    acked, warnings = await handled(handler, [layer], caplog, batch=Batch(3, 100))
    assert acked == acknowledged
    assert [f"{layer.__name__} (" in one and "the Retry of" in one and text in one for one in warnings] == (
        [True] if text else []
    )


@pytest.mark.parametrize("inbox_first", [False, True])
async def test_a_job_that_loses_its_result(inbox_first, caplog):
    """The result is stored inside an inbox, so a layer around the inbox cannot lose it."""
    jobs, middleware = Jobs("orders"), [Inbox(), drops] if inbox_first else [drops, Inbox()]
    ship = subscriber("orders", middleware=middleware)(ends_with("sent"))
    async with App(ship, broker="memory://", components=[jobs]).running() as app:
        result = await jobs.result(await app.publish("orders", 1), str | None)
        assert await app.request("orders", 2, str) == "sent"
    assert result == (None if inbox_first else "sent")
    assert caplog.text.count("dropped the handler's value, so job") == inbox_first


async def returns_the_error(message, call_next):
    try:
        await call_next(message)
    except PublishError as error:
        return error


async def sends_elsewhere(message, call_next):
    try:
        await call_next(message)
    except PublishError:
        message.name = "orders"
        await call_next(message)


async def takes_care(message, call_next):
    await catches_all(message, call_next)
    return Ack()


@pytest.mark.parametrize(
    ("layer", "warns"), [(catches_all, True), (returns_the_error, True), (sends_elsewhere, False), (takes_care, False)]
)
async def test_publish_middleware_that_hides_a_refusal(layer, warns, caplog):
    ship = subscriber("orders")(ends_with(None))
    async with App(ship, broker="memory://", strict_names=True, publish_middleware=[passes, layer]).running() as app:
        for name in ("orders", "misspelt", "misspelt"):
            await app.publish(name, 1)
    found = [f"middleware {layer.__name__} (" in one and "Unroutable" in one for one in caplog.messages]
    assert found == [True] * warns


async def test_later_lines_count_what_was_not_logged(caplog, monkeypatch):
    ship = subscriber("orders", middleware=[drops])(ends_with(Retry()))
    async with App(ship, broker="memory://").running() as app:
        await app.publish_many("orders", range(50))
        await eventually(lambda: pumps_of(app)[0].counters.acked == 50)
        monkeypatch.setattr(log_throttle, "monotonic", lambda: float("inf"))
        await app.publish("orders", 1)
        await eventually(lambda: pumps_of(app)[0].counters.acked == 51)
    assert [text.rpartition(" (")[2] for text in caplog.messages] == [
        "logged at most once a minute)",
        "49 more since the last such line)",
    ]


async def test_a_dropped_coroutine_fails_its_message_behind_any_middleware(caplog):
    async def forgets(order: int) -> object:
        return asyncio.sleep(0)

    assert (await handled(forgets, [returns_a_value], caplog))[0] == 0
    assert "the coroutine of sleep() without awaiting" in caplog.text


@pytest.mark.parametrize("returns", [False, True])
@pytest.mark.parametrize("answer", [Retry(), "a reply", [None, Retry(), None]], ids=["outcome", "value", "batch"])
async def test_a_component_that_fills_parameters(answer, returns, caplog):
    class Supplier(Component):
        def claim(self, parameter, hint):
            return True if hint is complex else None

        async def fill(self, message, claimed, handler):
            result = await handler([1j])
            return result if returns else None

    async def ship(order: int, extra: complex):
        return answer

    async def ship_all(orders: list[int], extra: complex):
        return answer

    handler, options = (ship_all, {"batch": Batch(3, 100)}) if isinstance(answer, list) else (ship, {})
    marked = subscriber("orders", attempts=1, **options)(handler)
    async with App(marked, broker="memory://", components=[Supplier()]).running() as app:
        await app.publish_many("orders", [0, 1, 2])
        counters = pumps_of(app)[0].counters
        await eventually(lambda: counters.acked + counters.dead == 3)
    assert sum("Supplier.fill (" in text for text in caplog.messages) == (not returns)


def timed(function):
    @functools.wraps(function)
    async def wrapper(*arguments, **options):
        with contextlib.nullcontext():
            await function(*arguments, **options)

    return wrapper


def timed_blocking(function):
    @functools.wraps(function)
    def wrapper(*arguments):
        function(*arguments)

    return wrapper


def correct(function):
    @functools.wraps(function)
    async def wrapper(*arguments):
        return await function(*arguments)

    return wrapper


def translating(function):
    @functools.wraps(function)
    async def wrapper(*arguments):
        try:
            await function(*arguments)
        except KeyError as error:
            raise LookupError("an unknown order") from error

    return wrapper


async def answers(order: int) -> int:
    return order


@pytest.mark.parametrize(
    ("handler", "name"),
    [
        (timed(retries_after_an_error), "timed"),
        (correct(timed(correct(retries_after_an_error))), "timed"),
        (timed(answers), "timed"),
        (translating(retries_after_an_error), "translating"),
        (timed_blocking(blocks), "timed_blocking"),
        (correct(retries_after_an_error), None),
        (timed(raises), None),
    ],
)
async def test_the_build_warns_of_a_decorator_that_returns_nothing(handler, name, caplog):
    async with App(subscriber("orders")(handler), broker="memory://").running():
        pass
    found = [f"its decorator {name}.<locals>.wrapper does not return" in one for one in caplog.messages]
    assert found == ([True] if name else [])

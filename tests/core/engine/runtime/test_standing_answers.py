"""The answer of `call_next` stands, unless middleware replaces it with an outcome or an error."""

import asyncio
import contextlib
import functools
from functools import partial

import pytest

from streamfw import (
    Ack,
    App,
    Batch,
    DeadLetter,
    Drop,
    Message,
    MessageBatch,
    PartialFailure,
    PublishError,
    Retry,
    subscriber,
)
from streamfw.component import Component
from streamfw.errors import Unroutable
from streamfw.inbox import Inbox
from streamfw.jobs import Jobs
from tests.helpers import eventually, pumps_of

BATCH = Batch(3, 100)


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


async def fails(order: int):
    raise ValueError


async def gives_a_default(message, call_next):
    with contextlib.suppress(Exception):
        return await call_next(message)
    return "default"


async def handled(handler, middleware, components=(), **options):
    """Handle three messages. Return how many were acknowledged, dropped and dead."""
    marked = subscriber("orders", attempts=1, middleware=middleware, **options)(partial(handler))
    async with App(marked, broker="memory://", components=components).running() as app:
        await app.publish_many("orders", [0, 1, 2])
        counters = pumps_of(app)[0].counters
        await eventually(lambda: counters.acked + counters.dead + counters.dropped == 3)
        await asyncio.gather(*TASKS, return_exceptions=True)
        TASKS.clear()
    return counters.acked, counters.dropped, counters.dead


ACKED, DROPPED, DEAD = (3, 0, 0), (0, 3, 0), (0, 0, 3)


@pytest.mark.parametrize("handler", [retries_after_an_error, fails])
@pytest.mark.parametrize(
    "middleware",
    [
        [drops],
        [returns_a_value],
        [drops_on_one_path],
        [partial(takes_more, 1)],
        [Drops()],
        [Drops().method],
        [plain_function],
        [decorated],
        [leaves_it_to_a_task],
        [catches_all],
        [gives_a_default],
        [Drops(), passes, catches_all, drops, passes],
        [drops, Inbox()],
    ],
)
async def test_a_failure_stands_behind_any_middleware(middleware, handler, caplog):
    assert await handled(handler, middleware) == DEAD
    assert "the middleware" not in caplog.text


@pytest.mark.parametrize(
    ("handler", "layer", "options", "ends"),
    [
        (ends_with(Drop()), drops, {}, DROPPED),
        (ends_with(DeadLetter), drops, {}, DEAD),
        (ends_with(ValueError()), drops, {}, DEAD),
        (ends_with(Retry()), drops, {"publishes": "sent"}, DEAD),
        (blocks, drops, {}, DEAD),
        (raises, catches_all, {}, DEAD),
        (fails, catches_all, {"on_error": {ValueError: Drop}}, DROPPED),
        (ends_with(Ack()), drops, {}, ACKED),
        (ends_with("a value"), drops, {}, ACKED),
    ],
)
async def test_each_kind_of_answer_is_passed_on(handler, layer, options, ends):
    assert await handled(handler, [layer], **options) == ends


def replaces_with(outcome, by_raising=False):
    async def replaces(message, call_next):
        with contextlib.suppress(Exception):
            await call_next(message)
        if by_raising:
            raise outcome
        return outcome

    return replaces


async def skips(message, call_next): ...


@pytest.mark.parametrize(
    ("handler", "layer", "ends"),
    [
        (fails, replaces_with(Ack()), ACKED),
        (blocks, replaces_with(Ack), ACKED),
        (blocks, replaces_with(Ack(), by_raising=True), ACKED),
        (raises, replaces_with(Drop()), DROPPED),
        (ends_with(Drop()), replaces_with(ValueError(), by_raising=True), DEAD),
        (fails, skips, ACKED),
    ],
)
async def test_an_outcome_of_middleware_decides(handler, layer, ends):
    assert await handled(handler, [drops, layer]) == ends


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize(("answers", "ends"), [([Retry(), None], ACKED), ([None, Retry()], DEAD)])
async def test_the_last_call_counts(is_batch, answers, ends):
    calls = []

    async def repeats(message, call_next):
        await call_next(message)
        await call_next(message)

    async def ship(order: int):
        calls.append(order)
        return answers[calls.count(order) - 1]

    async def ship_all(orders: list[int]):
        return await ship(orders)

    handler, options = (ship_all, {"batch": BATCH}) if is_batch else (ship, {})
    assert await handled(handler, [repeats], **options) == ends


async def test_a_call_that_middleware_has_cancelled_is_a_failure():
    async def impatient(message, call_next):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0):
                return await call_next(message)

    async def hangs(order: int):
        await asyncio.Event().wait()

    assert await handled(hangs, [impatient], on_error={TimeoutError: Drop}) == DROPPED


async def test_the_loser_of_a_race_does_not_fail_the_message():
    calls = []

    async def races(message, call_next):
        tasks = [asyncio.create_task(call_next(message)) for _ in range(2)]
        (winner,), (loser,) = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        loser.cancel()
        return winner.result()

    async def first_call_hangs(order: int):
        calls.append(order)
        if calls.count(order) == 1:
            await asyncio.Event().wait()

    assert await handled(first_call_hangs, [races]) == ACKED


async def lists(orders: list[int]):
    return [Retry() if order == 0 else None for order in orders]


async def fails_in_part(orders: list[int]):
    raise PartialFailure({orders.index(0): Retry()})


async def retries_all(orders: list[int]):
    return Retry()


async def filters(batch, call_next):
    return await call_next(batch.without([1]))


async def in_two_parts(batch, call_next):
    await call_next(batch.without([2]))
    return await call_next(batch.without([0, 1]))


async def makes_a_new_list(batch, call_next):
    await call_next(batch)
    return [None] * len(batch.messages)


async def reverses_copies(batch, call_next):
    copies = [
        Message(name=message.name, body=message.body, message_id=message.message_id) for message in batch.messages
    ]
    await call_next(MessageBatch(copies[::-1], batch.values[::-1]))


async def fails_another(batch, call_next):
    await call_next(batch)
    raise PartialFailure({2: Drop()})


async def repeats_the_first(batch, call_next):
    await call_next(batch)
    await call_next(batch.without([1, 2]))


@pytest.mark.parametrize(
    ("handler", "layer", "ends"),
    [
        (lists, drops, (2, 0, 1)),
        (lists, in_two_parts, (2, 0, 1)),
        (lists, makes_a_new_list, (2, 0, 1)),
        (lists, returns_a_value, (2, 0, 1)),
        (lists, leaves_it_to_a_task, (2, 0, 1)),
        (lists, reverses_copies, (2, 0, 1)),
        (lists, fails_another, (1, 1, 1)),
        (lists, filters, (2, 0, 1)),
        (fails_in_part, catches_all, (2, 0, 1)),
        (fails_in_part, filters, (2, 0, 1)),
        (retries_all, drops, DEAD),
        (retries_all, repeats_the_first, DEAD),
        (lists, replaces_with([Ack(), None, None]), ACKED),
        (lists, replaces_with([None, Ack(), None]), (2, 0, 1)),
        (fails_in_part, replaces_with(Ack()), ACKED),
    ],
)
async def test_the_failure_of_each_message_of_a_batch_stands(handler, layer, ends):
    assert await handled(handler, [layer], batch=BATCH) == ends


@pytest.mark.parametrize("layer", [catches_all, replaces_with([None] * 3)])
async def test_a_swallowed_error_of_a_batch_discards_only_the_message_at_fault(layer):
    async def store(orders: list[int]):
        if 1 in orders:
            raise KeyError

    async def of_any_length(batch, call_next):
        return await (layer if len(batch.messages) == 3 else passes)(batch, call_next)

    assert await handled(store, [of_any_length], batch=BATCH, on_error={KeyError: Drop}) == (2, 1, 0)


@pytest.mark.parametrize("inbox_first", [False, True])
async def test_a_job_keeps_its_result(inbox_first):
    jobs, middleware = Jobs("orders"), [Inbox(), drops] if inbox_first else [drops, Inbox()]
    ship = subscriber("orders", middleware=middleware)(ends_with("sent"))
    async with App(ship, broker="memory://", components=[jobs]).running() as app:
        assert await jobs.result(await app.publish("orders", 1), str | None) == "sent"
        assert await app.request("orders", 2, str) == "sent"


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
    ("layer", "is_raised"),
    [
        (catches_all, True),
        (gives_a_default, True),
        (returns_the_error, True),
        (sends_elsewhere, False),
        (takes_care, False),
        (skips, False),
    ],
)
async def test_the_error_of_a_publish_is_raised_unless_middleware_acknowledges_it(layer, is_raised):
    ship = subscriber("orders")(ends_with(None))
    async with App(ship, broker="memory://", strict_names=True, publish_middleware=[drops, layer]).running() as app:
        await app.publish("orders", 1)
        with pytest.raises(Unroutable) if is_raised else contextlib.nullcontext():
            await app.publish("misspelt", 1)


async def test_a_dropped_coroutine_fails_its_message_behind_any_middleware(caplog):
    async def forgets(order: int) -> object:
        return asyncio.sleep(0)

    assert await handled(forgets, [returns_a_value]) == DEAD
    assert "the coroutine of sleep() without awaiting" in caplog.text


class Supplier(Component):
    def claim(self, parameter, hint):
        return True if hint is complex else None

    async def fill(self, message, claimed, handler):
        with contextlib.suppress(Exception):
            await handler([1j])


async def test_a_component_that_fills_parameters_loses_no_failure():
    async def ship(order: int, extra: complex):
        raise ValueError

    async def ship_all(orders: list[int], extra: complex):
        return [None, Retry(), None]

    assert await handled(ship, [], [Supplier()]) == DEAD
    assert await handled(ship_all, [], [Supplier()], batch=BATCH) == (2, 0, 1)


async def test_a_component_that_fills_parameters_loses_no_reply():
    @subscriber("orders")
    async def ship(order: int, extra: complex):
        return "sent"

    async with App(ship, broker="memory://", components=[Supplier()]).running() as app:
        assert await app.request("orders", 1, str) == "sent"

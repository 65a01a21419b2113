"""A missing `await` fails the message. Nothing is acknowledged, committed, marked, stored or published for it."""

import asyncio
import re
from functools import partial

import pytest

from streamfw import App, Batch, Retry, subscriber
from streamfw.inbox import Inbox
from streamfw.jobs import Jobs
from streamfw.util.bytecode import may_not_await_second_argument
from tests.helpers import eventually, pumps_of


async def send(order):
    pytest.fail("nobody awaits it")


async def forgets(order: int):
    return send(order)


async def forgets_with(extra, order: int) -> None:
    return send(order)


async def forgets_in_a_block(order: int):
    async with asyncio.Lock():
        return send(order)


async def forgets_several(order: int):
    return [send(order), send(order)]


async def forgets_in_a_batch(orders: list[int]):
    return send(orders)


async def forgets_each(orders: list[int]):
    return [send(order) for order in orders]


def forgets_a_loop(order: int):
    return (send(one) for one in [order])


async def forgets_an_async_loop(order: int):
    async def sending():
        yield await send(order)

    return sending()


async def replaces_result(message, call_next):
    await call_next(message)
    return "done"


async def never_runs(order: int):
    pytest.fail("its middleware does not await it")


async def never_runs_a_batch(orders: list[int]):
    pytest.fail("its middleware does not await it")


async def drops_result(message, call_next):
    await call_next(message)


async def returns_call(message, call_next):
    try:
        return call_next(message)
    finally:
        str(message)


async def drops_call(message, call_next):
    call_next(message)


async def drops_call_in_one_line(message, call_next):
    name = message.name; call_next(message); str(name)  # fmt: skip  # noqa: E702 - Python fuses the instructions


class KeepsCall:
    async def __call__(self, message, proceed):
        result = proceed(message)
        return result


HANDLER, MIDDLEWARE = "the coroutine of send() without awaiting", "called call_next without awaiting"
GENERATOR = "which nothing iterates"


@pytest.mark.parametrize(
    ("handler", "options", "text"),
    [
        (forgets, {}, HANDLER),
        (partial(forgets_with, 1), {}, HANDLER),
        (forgets_several, {}, HANDLER),
        (forgets, {"publishes": "sent"}, HANDLER),
        (forgets, {"transactional": True}, HANDLER),
        (forgets, {"middleware": [drops_result]}, HANDLER),
        (forgets_in_a_block, {"middleware": [drops_result]}, HANDLER),
        (forgets_in_a_batch, {"batch": Batch(2, 0)}, HANDLER),
        (forgets_in_a_batch, {"batch": Batch(2, 0), "transactional": True}, HANDLER),
        (forgets_each, {"batch": Batch(2, 0)}, HANDLER),
        (never_runs, {"middleware": [drops_result, returns_call]}, MIDDLEWARE),
        (never_runs, {"middleware": [drops_call_in_one_line]}, MIDDLEWARE),
        (forgets_a_loop, {}, GENERATOR),
        (forgets_an_async_loop, {"transactional": True}, GENERATOR),
        (forgets_a_loop, {"middleware": [drops_result]}, GENERATOR),
        (forgets_an_async_loop, {}, GENERATOR),
        (forgets_an_async_loop, {"middleware": [replaces_result]}, GENERATOR),
        (never_runs, {"middleware": [drops_call]}, MIDDLEWARE),
        (never_runs_a_batch, {"middleware": [KeepsCall()], "batch": Batch(2, 0)}, MIDDLEWARE),
    ],
)
async def test_the_message_fails(handler, options, text, caplog, tmp_path):
    broker = f"sqlite:///{tmp_path}/queue.db" if "transactional" in options else "memory://"
    marked = subscriber("orders", attempts=1, **options)(partial(handler))  # The function itself stays unmarked.
    async with App(marked, name="default", broker=broker).running() as app:
        await app.publish("orders", 1)
        await eventually(lambda: (counters := pumps_of(app)[0].counters).dead or counters.acked)
        assert pumps_of(app)[0].counters.acked == 0
    assert text in caplog.text
    assert re.search(r"\(at \S*test_missing_await.py:\d+ in (forgets|returns_call|drops_call|__call__)", caplog.text)


async def drops(order: int):
    send(order)


def drops_in_a_thread(order: int):
    send(order)


async def handle_two(handler):
    async with App(subscriber("orders")(partial(handler)), broker="memory://").running() as app:
        await app.publish_many("orders", [1, 2])
        await eventually(lambda: pumps_of(app)[0].counters.acked == 2)


@pytest.mark.parametrize("handler", [drops, drops_in_a_thread])
async def test_python_names_the_line_that_drops_a_coroutine(handler):
    with pytest.warns(RuntimeWarning, match="coroutine 'send' was never awaited") as caught:
        await handle_two(handler)
    assert (caught[0].filename, caught[0].lineno) == (__file__, handler.__code__.co_firstlineno + 1)


async def test_a_returned_map_is_logged_once(caplog):
    async def maps(order: int):
        return map(send, [order])

    await handle_two(maps)
    (warning,) = caplog.messages
    assert "returned an object of type map, which streamfw does not iterate, so any calls" in warning


@pytest.mark.parametrize("is_async", [False, True])
async def test_middleware_may_iterate_a_returned_generator(is_async):
    seen = []

    async def lines(order):
        yield order

    async def iterates(message, call_next):
        result = await call_next(message)
        seen.extend([line async for line in result] if is_async else result)

    @subscriber("orders", attempts=1, middleware=[iterates, drops_result])
    async def ship(order: int):
        return lines(order) if is_async else (line for line in [order])

    jobs = Jobs("orders")
    async with App(ship, broker="memory://", components=[jobs]).running() as app:
        assert await jobs.result(await app.publish("orders", 1), str | None) is None
    assert seen == [1]


async def test_a_generator_leaves_no_inbox_mark():
    calls = []

    @subscriber("orders", attempts=2, on_error={TypeError: Retry(0.0)}, middleware=[Inbox()])
    async def ship(order: int):
        calls.append(order)
        return (send(one) for one in [order])

    async with App(ship, broker="memory://").running() as app:
        await app.publish("orders", 1)
        await eventually(lambda: (counters := pumps_of(app)[0].counters).dead or counters.acked)
    assert calls == [1, 1]


async def test_middleware_may_await_a_returned_coroutine_and_may_await_later():
    sent, postponed = [], []

    async def note(order):
        sent.append(order)

    async def finishes(message, call_next):
        result = await call_next(message)
        await result

    async def postpones(message, call_next):
        sending = call_next(message)
        postponed.append(sending)

    @subscriber("orders", attempts=1, middleware=[finishes])
    async def ship(order: int):
        return note(order)

    async with App(ship, broker="memory://", publish_middleware=[postpones]).running() as app:
        await app.publish("orders", 1)
        await postponed[0]
        await eventually(lambda: pumps_of(app)[0].counters.acked)
    assert sent == [1]


async def test_no_inbox_mark_job_result_or_reply_comes_of_it(caplog):
    calls = []

    @subscriber("orders", attempts=2, on_error={TypeError: Retry(0.0)}, middleware=[Inbox()])
    async def ship(order: int):
        calls.append(order)
        return send(order) if calls.count(order) == 1 else "sent"

    jobs = Jobs("orders")
    async with App(ship, broker="memory://", components=[jobs]).running() as app:
        assert await jobs.result(await app.publish("orders", 1), str) == "sent"
        assert await app.request("orders", 2, str) == "sent"
    assert calls == [1, 1, 2, 2]
    assert caplog.text.count("is tried again") == 2


async def test_a_publish_fails_if_its_middleware_does_not_await():
    async with App(broker="memory://", publish_middleware=[returns_call]).running() as app:
        with pytest.raises(TypeError, match=f"returns_call {MIDDLEWARE}"):
            await app.publish("orders", 1)


async def test_started_work_and_awaitable_values_may_be_returned(caplog):
    class Model:
        def __await__(self):
            yield

    tasks = []

    async def in_a_task(message, call_next):
        tasks.append(asyncio.create_task(call_next(message), name="handler"))

    @subscriber("orders")
    async def ship(order: int):
        return [asyncio.create_task(asyncio.sleep(0)), asyncio.gather(asyncio.sleep(0)), Model(), Model()][order]

    @subscriber("later", middleware=[in_a_task])
    async def later(order: int): ...

    async with App(ship, later, broker="memory://").running() as app:
        await app.publish_many("orders", range(4))
        await app.publish("later", 1)
        await eventually(lambda: [pump.counters.acked for pump in pumps_of(app)] == [4, 1])
        await tasks[0]
    assert caplog.text.count("which can be awaited") == caplog.text.count("Model, which") == 1


def test_correct_middleware_is_not_checked_for_each_message():
    async def correct(message, call_next):
        async with asyncio.TaskGroup() as group:
            group.create_task(call_next(message))
        running = call_next(message)
        await asyncio.wait_for(running, 1)
        return await asyncio.wait_for(call_next(message), timeout=1)

    assert not any(map(may_not_await_second_argument, [correct, drops_result, lambda one, call_next: call_next(one)]))

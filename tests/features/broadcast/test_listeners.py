"""Several listeners of one process: their keys, buffers and gaps, and what a killed process leaves."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from streamfw import App, Broadcast, Message, subscriber
from streamfw.administration import Administration
from streamfw.engine.listening import feed, hub
from streamfw.engine.listening.buffer import ListenerBuffer
from streamfw.errors import MessagesMissed
from streamfw.testing import TestApp
from tests.helpers import PATIENCE, eventually
from tests.local_brokers import add_groups, on_databases, waiting

PRICES = Broadcast("prices")
MIB = 1024 * 1024


async def take(listener, count=1):
    async with asyncio.timeout(PATIENCE):
        return [await anext(listener) for _ in range(count)]


async def test_each_listener_gets_its_key_although_another_has_left(local_url):
    keys = ["tea", None, "", "0"] * 2
    expected = [(None, list(range(8))), ("tea", [0, 4]), ("tea", [0, 4]), ("", [2, 6]), (0, [3, 7])]
    async with App(brokers={"default": "memory://", "mq": local_url}).running() as app, AsyncExitStack() as stack:
        listeners = []
        for key, _ in expected:
            listeners.append(await stack.enter_async_context(app.listen("prices", Message, key=key, broker="mq")))
            async with app.listen("prices", int, key=key, broker="mq") as gone:
                pass
            assert [price async for price in gone] == []
        await app.publish(PRICES, -1, key="tea")
        await app.publish(Broadcast("prices.eu"), -1, key="tea", broker="mq")
        ids = await app.publish_many(PRICES, range(8), key_of=keys.__getitem__, headers={"shop": "north"}, broker="mq")

        for listener, (_, numbers) in zip(listeners, expected, strict=True):
            messages = await take(listener, len(numbers))
            found = sorted((int(one.body), one.key, one.message_id) for one in messages)
            assert found == [(number, keys[number], ids[number]) for number in numbers]
            assert all(one.name == PRICES and one.headers["shop"] == "north" and one.timestamp for one in messages)


async def test_each_listener_learns_of_each_interruption_once(monkeypatch):
    monkeypatch.setattr(feed, "backoff", lambda failures: 0.001)
    async with App(broker="memory://").running() as app, AsyncExitStack() as stack:
        listeners = [await stack.enter_async_context(app.listen("prices", int, key=key)) for key in (None, "a", "a")]
        for turn in range(3):
            await app._current_run.connections.hubs["default"]._feeds[PRICES]._source.stop()
            for listener in listeners:  # the first one has waited, and the others still had an old message
                with pytest.raises(MessagesMissed, match="interrupted"):
                    await take(listener)
            assert app.health().ok
            await app.publish_many(PRICES, [turn, -1], key="a")
            assert [await take(listener) for listener in listeners] == [[turn]] * 3
            await take(listeners[0])


async def test_a_listener_keeps_the_newest_thousand_and_learns_of_each_loss():
    async with (
        App(broker="memory://").running() as app,
        app.listen("prices", int, key="last") as witness,
        app.listen("prices", int) as slow,
    ):
        for _ in range(2):
            await app.publish_many(PRICES, range(1000))
            await app.publish(PRICES, 1000, key="last")
            await take(witness)
            with pytest.raises(MessagesMissed):
                await take(slow)
            assert await take(slow, 1000) == list(range(1, 1001))


def test_a_buffer_drops_the_oldest_bodies_beyond_64_mib():
    buffer = ListenerBuffer(None, 1000)
    for _ in range(2):
        assert [buffer.put(size, size * MIB) for size in (10, 20, 34)] == [0, 0, 0]
        assert not buffer.gap
        assert [buffer.put(size, size * MIB) for size in (30, 1, 100)] == [2, 1, 2]
        assert buffer.gap
        assert len(buffer) == 1
        buffer.reset(None)


@pytest.mark.parametrize(("order", "expected"), [(None, [10, 20, 30]), ("key", [20, 30, 10])])
async def test_a_handler_has_its_workers_and_its_order(order, expected):
    done = []

    @subscriber(PRICES, workers=3, ordered_by=order)
    async def note(seconds: int) -> None:
        await asyncio.sleep(seconds)
        done.append(seconds)

    async with TestApp(App(note)) as tb:
        await tb.app.publish_many(PRICES, [30, 20, 10], key_of={30: "a", 20: "b", 10: "a"}.get)
        await tb.advance(50)
    assert done == expected


def test_the_limits_of_the_manual():
    assert (hub._HANDLER_BUFFER_SIZE, hub.ABANDONED_AFTER) == (10_000, 5 * 60)


@on_databases
async def test_a_publisher_removes_only_abandoned_groups_of_broadcasts(local_url, monkeypatch):
    async def names():
        return [one.name for one in await Administration.of(app.connection()).queues() if one.group]

    async def is_swept():
        return PRICES not in await names()

    monkeypatch.setattr(hub, "SWEEP_INTERVAL", 0.01)
    async with App(broker=local_url).running() as app:
        for name in (PRICES, "prices"):
            await add_groups(app, name, "listener-1", "listener-2", "listener-3")
            await app.publish(name, 1)
        await app.connection().remove_listeners("listener-1", hub.ABANDONED_AFTER)
        assert (await names()).count(PRICES) == 2

        monkeypatch.setattr(hub, "ABANDONED_AFTER", 0.0)
        await eventually(is_swept)
        assert await names() == ["prices"] * 3
        assert len(await waiting(app, "prices", "listener-1")) == 1

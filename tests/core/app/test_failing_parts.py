"""Parts of an app that fail where they rarely do: a store, a component, a broker that comes late."""

import asyncio

import pytest

from streamfw import App, Message, Outgoing, subscriber
from streamfw.component import Component
from streamfw.contracts.store.marks import Marks
from streamfw.contracts.store.tracked import TrackedMessages
from streamfw.errors import BrokerRefused, BrokerUnavailable
from streamfw.jobs import Jobs
from streamfw.memory import MemoryBroker
from streamfw.memory.jobs import MemoryRecords
from streamfw.outbox import Tracked
from tests.helpers import eventually


def failing(monkeypatch, owner, method, *errors):
    """Let the next calls of an async method raise these errors. Return those that are left."""
    left, working = list(errors), getattr(owner, method)

    async def fails(*args, **kwargs):
        if left:
            raise left.pop(0)
        return await working(*args, **kwargs)

    monkeypatch.setattr(owner, method, fails)
    return left


async def test_the_acknowledgement_of_a_tracked_message_outlasts_an_outage_of_the_store(monkeypatch):
    handled, tracked = [], Tracked("db", ["orders"], again=600, in_memory=True)

    @subscriber("orders", middleware=[tracked])
    async def ship(order: int) -> None:
        handled.append(order)

    async def nothing_waits():
        return (await store.waiting())[0] == 0

    brokers = {"default": MemoryBroker(), "db": MemoryBroker()}
    async with App(ship, brokers=brokers, publish_middleware=[tracked]).running() as app:
        store = app.connection("db").tracked()
        left = failing(monkeypatch, type(store), "acknowledge", BrokerUnavailable("away"))
        await app.publish("orders", 1)
        await eventually(nothing_waits)
    assert (handled, left) == ([1], [])


async def test_waiting_for_a_result_outlasts_an_outage_but_not_a_refusal(monkeypatch):
    @subscriber("orders")
    async def ship(order: int) -> int:
        return order

    jobs = Jobs("orders")
    async with App(ship, broker="memory://", components=[jobs]).running() as app:
        id = await app.publish("orders", 1)
        assert await jobs.result(id, int, timeout=None) == 1
        left = failing(monkeypatch, MemoryRecords, "read", BrokerUnavailable("away"))
        assert await jobs.result(id, int, timeout=None) == 1 and not left
        left.append(BrokerRefused("no right to read"))
        with pytest.raises(BrokerRefused):
            await jobs.result(id, int, timeout=None)


async def test_a_broker_that_comes_late_and_refuses_the_login_ends_the_app():
    class Late(MemoryBroker):
        error = BrokerUnavailable("nobody answers")

        def new_connection(self):
            raise self.error

    @subscriber("orders")
    async def ship(order: int) -> None: ...

    late, failures = Late(), []
    tracked = Tracked("db", ["orders"], in_memory=True)  # so the app may start without the broker
    app = App(ship, brokers={"default": late, "db": MemoryBroker()}, middleware=[tracked], publish_middleware=[tracked])

    async def run():
        async with app.running(on_failure=failures.append):
            late.error = BrokerRefused("the password is wrong")
            await eventually(lambda: failures)

    with pytest.raises(BrokerRefused, match="the password is wrong"):
        await run()
    assert failures == [late.error]


async def test_a_component_that_cannot_close_does_not_keep_the_others_open(caplog):
    closed = []

    class Part(Component):
        def __init__(self, name):
            self.name = name

        async def close(self, *args, **kwargs):
            closed.append(self.name)
            raise OSError("the disk is full")

    async with App(components=[Part("one"), Part("two")]).running():
        pass
    assert sorted(closed) == ["one", "two"] and caplog.text.count("OSError('the disk is full')") == 2


@pytest.mark.slow
async def test_handlers_that_ignore_their_cancellation_are_left_behind(caplog):
    begun, may_end, tasks = asyncio.Event(), asyncio.Event(), []

    @subscriber("orders")
    async def ship(message: Message) -> None:
        tasks.append(asyncio.current_task())
        begun.set()
        while not may_end.is_set():
            try:
                await may_end.wait()
            except asyncio.CancelledError:
                continue

    async with App(ship, broker="memory://", drain_timeout=0).running() as app:
        await app.publish("orders", 1)
        await begun.wait()
    may_end.set()
    await asyncio.wait(tasks)
    assert "1 handlers do not end when they are cancelled; they are left behind" in caplog.text


async def test_a_store_with_only_the_required_methods_still_forgets():
    """The stores of other packages lack the methods that later releases have added."""
    async with MemoryBroker().connect() as connection:
        marks, tracked = connection.marks(), connection.tracked()
        await marks.add("shop", ["m1"])
        assert await Marks.taken(marks, "shop", "me", ["m1", "m2"]) == {"m1": 0.0}
        assert await Marks.expire(marks, ["shop"], 600, 10) == 0
        assert await Marks.expire(marks, ["shop"], -1, 10) == 1
        assert not await marks.known("shop", ["m1"])
        await TrackedMessages.add_in(tracked, None, "default", [Outgoing(name="orders", body=b"1", message_id="m1")], 9)
        assert (await tracked.waiting())[0] == 1
        await TrackedMessages.acknowledge(tracked, [("m1", "any receipt")])
        assert (await tracked.waiting())[0] == 0

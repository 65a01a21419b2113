"""A scope of anyio ends an app as `task.cancel()` does."""

import asyncio
import sys
from contextlib import AsyncExitStack, nullcontext

import anyio
import pytest

from streamfw import App, subscriber
from streamfw.component import Component
from streamfw.testing import TestApp
from streamfw.util.cancellation import wait_despite_cancellation


class Pool(Component):
    is_closed = False

    async def close(self):
        await asyncio.sleep(0.001)
        self.is_closed = True


@pytest.mark.parametrize("own_tasks", [nullcontext, anyio.create_task_group])
@pytest.mark.parametrize(
    ("moment", "expected"),
    [("start", []), ("run", ["handled", "cleaned"]), ("drain", ["handled", "cleaned"]), ("cleanup", ["handled"])],
)
async def test_everything_is_closed(moment, expected, own_tasks, tmp_path):
    seen = []
    begun = asyncio.Event()
    leaving = asyncio.Event()
    pool = Pool()

    async def reach(now):
        if now == moment:
            scope.cancel()
        await asyncio.sleep(0.001)
        await asyncio.sleep(0.001)

    async def lifespan():
        async with own_tasks():
            await reach("start")
            try:
                yield
            finally:
                await reach("cleanup")
                with anyio.move_on_after(0.001):
                    await anyio.sleep_forever()
                seen.append("cleaned")

    @subscriber("orders")
    async def ship(order: int) -> None:
        begun.set()
        await leaving.wait()
        await reach("drain")
        seen.append("handled")

    app = App(ship, name="default", broker=f"sqlite:///{tmp_path}/q.db", lifespan=lifespan, components=[pool])
    with anyio.CancelScope() as scope:
        async with app.running():
            await app.publish("orders", 1)
            await begun.wait()
            try:
                await reach("run")
            finally:
                leaving.set()
    assert scope.cancelled_caught
    assert pool.is_closed
    assert seen == expected


async def test_a_test_app_is_closed():
    pool = Pool()
    with anyio.CancelScope() as scope:
        async with TestApp(App(components=[pool])):
            scope.cancel()
            await anyio.sleep_forever()
    assert pool.is_closed


async def test_a_wait_does_not_spin():
    cancellations = []
    with anyio.CancelScope() as scope:
        scope.cancel()
        raise await wait_despite_cancellation(asyncio.create_task(asyncio.sleep(0.02)), lambda: cancellations.append(1))
    assert cancellations == [1]


async def test_the_app_may_end_in_another_scope_and_task_than_it_began():
    pool = Pool()
    stack = AsyncExitStack()
    with anyio.fail_after(60):
        await stack.enter_async_context(App(broker="memory://", components=[pool]).running())
    await asyncio.create_task(stack.aclose())
    assert pool.is_closed


@pytest.mark.parametrize("late", ["import", "task group"])
async def test_a_lifespan_closes_a_task_group_that_came_late(late, monkeypatch):
    client = AsyncExitStack()
    closed = []

    async def lifespan():
        async with client:
            if late == "import":
                sys.modules["anyio"] = anyio
                await client.enter_async_context(anyio.create_task_group())
            yield
        closed.append(True)

    if late == "import":
        monkeypatch.delitem(sys.modules, "anyio")
    async with App(broker="memory://", lifespan=lifespan).running():
        if late == "task group":
            await client.enter_async_context(anyio.create_task_group())
    assert closed

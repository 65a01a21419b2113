"""The sources, connections and components of other authors know nothing of their supervisors."""

import asyncio

import pytest

from streamfw import App, Limit, subscriber
from streamfw.broker import Source
from streamfw.component import Component
from streamfw.memory.broker import MemoryBroker, MemoryConnection
from tests.helpers import eventually


class Wrapper(Source):
    async def fetch(self, limit, max_bytes):
        return await self.inner.fetch(limit, max_bytes)

    async def settle(self, settlements):
        return await self.inner.settle(settlements)

    async def flush(self, deadline):
        await self.inner.flush(deadline)

    async def stop(self):
        await self.inner.stop()

    async def close(self):
        await self.inner.close()


class Proxy:
    __slots__ = ("inner",)

    def __getattr__(self, name):
        return getattr(self.inner, name)


@pytest.mark.parametrize("kind", [Wrapper, Proxy])
async def test_a_broker_may_return_the_same_source_after_a_pause(kind, monkeypatch, tmp_path):
    source = kind()
    calls = []
    open_source = MemoryConnection.open

    async def open_same(connection, subscription):
        inner = await open_source(connection, subscription)
        if subscription.name != "orders":
            return inner
        source.inner = inner
        return source

    @subscriber("orders", limit=Limit(1000, per=1))
    async def handle(n: int):
        calls.append(n)

    monkeypatch.setattr(MemoryConnection, "open", open_same)
    app = App(handle, brokers={"default": MemoryBroker(), "db": f"sqlite:///{tmp_path}/db"}, store="db")
    async with app.running():
        await app.pause(handle)
        await app.resume(handle)
        await app.publish("orders", 1)
        await eventually(lambda: calls)
        assert app.snapshot().subscribers[0].diagnosis.ok


async def test_a_component_of_two_apps_runs_until_each_of_them_stops():
    runs = []

    class Reporter(Component):
        async def run(self):
            ending = asyncio.Event()
            runs.append((asyncio.current_task(), ending))
            await ending.wait()

        def stop(self):
            _, ending = runs.pop()
            ending.set()

    reporter = Reporter()
    async with App(broker="memory://", components=[reporter]).running():
        async with App(broker="memory://", components=[reporter]).running():
            await eventually(lambda: len(runs) == 2)
        ((task, _),) = runs
        assert not task.done()

"""`App.pause` and `App.resume` while sources open."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from streamfw import App, subscriber
from streamfw.memory.broker import MemoryBroker, MemoryConnection
from tests.helpers import eventually


class Shop:
    """An app with the subscribers `ship` and `bill`. The source of `slow_name` opens only after `may_open` is set."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, slow_name: str, **options) -> None:
        self.seen: list[int] = []
        self.sources: list = []  # those of `ship`
        self.is_opening = asyncio.Event()
        self.may_open = asyncio.Event()
        open_source = MemoryConnection.open

        async def open_slowly(connection, subscription):
            if subscription.name == slow_name:
                self.is_opening.set()
                await self.may_open.wait()
            source = await open_source(connection, subscription)
            if subscription.name == "orders":
                self.sources.append(source)
            return source

        monkeypatch.setattr(MemoryConnection, "open", open_slowly)

        @subscriber("orders", ordered_by="key")
        async def ship(order: int) -> None:
            self.seen.append(order)

        @subscriber("bills")
        async def bill(order: int) -> None: ...

        self.app = App(ship, bill, broker=MemoryBroker(), **options)

    def open_sources(self) -> int:
        return sum(not source._closed for source in self.sources)

    async def assert_ships_after(self, step: str) -> None:
        if step == "pause":
            await eventually(lambda: not self.open_sources())
            await self.app.resume("ship")
        await self.app.publish("orders", 1, key="a")
        await eventually(lambda: self.seen == [1])
        assert self.open_sources() == 1


@pytest.mark.parametrize("slow_name", ["orders", "bills"])
@pytest.mark.parametrize("steps", ["pause", "pause resume", "pause resume pause"])
async def test_the_last_call_during_the_start_decides(monkeypatch, slow_name: str, steps: str) -> None:
    shop = Shop(monkeypatch, slow_name)

    async def operate() -> None:
        await shop.is_opening.wait()
        for step in steps.split():
            await getattr(shop.app, step)("ship")
        shop.may_open.set()

    operating = asyncio.create_task(operate())
    async with shop.app.running():
        await operating
        await shop.assert_ships_after(steps.split()[-1])
    assert not shop.open_sources()


@pytest.mark.parametrize("steps", ["pause", "pause resume"])
async def test_the_lifespan_may_pause_and_resume(monkeypatch, steps: str) -> None:
    @asynccontextmanager
    async def lifespan(app):
        for step in steps.split():
            await getattr(app, step)("ship")
        yield

    shop = Shop(monkeypatch, "", lifespan=lifespan)
    async with shop.app.running():
        await shop.assert_ships_after(steps.split()[-1])
    assert not shop.open_sources()


async def test_a_pause_during_a_resume_stands(monkeypatch) -> None:
    shop = Shop(monkeypatch, "orders")
    shop.may_open.set()
    async with shop.app.running():
        await shop.app.pause("ship")
        shop.may_open.clear()
        shop.is_opening.clear()
        resuming = asyncio.create_task(shop.app.resume("ship"))
        await shop.is_opening.wait()
        await shop.app.pause("ship")
        shop.may_open.set()
        await resuming
        assert not shop.open_sources()
        await shop.assert_ships_after("pause")

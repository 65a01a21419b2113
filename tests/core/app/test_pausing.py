"""`App.pause` and `App.resume`: what the conformance suite cannot reach."""

import asyncio
from collections.abc import Callable

import pytest

from streamfw import App, subscriber
from streamfw.broker import Connection, Source, Subscription
from streamfw.errors import BrokerUnavailable, NotRunning
from streamfw.memory.broker import MemoryBroker, MemoryConnection
from tests.helpers import eventually


class Shop:
    """An app whose handler waits for `go`."""

    def __init__(self, broker: MemoryBroker | None = None, **options: float) -> None:
        self.seen: list[int] = []
        self.began: list[int] = []
        self.go = asyncio.Event()

        @subscriber("orders")
        async def ship(order: int) -> None:
            self.began.append(order)
            await self.go.wait()
            self.seen.append(order)

        self.ship: Callable[..., object] = ship
        self.app = App(ship, broker=broker or MemoryBroker(), drain_timeout=options.get("drain_timeout", 10.0))


async def test_a_running_handler_finishes() -> None:
    shop = Shop()
    async with shop.app.running():
        await shop.app.publish("orders", 1)
        await eventually(lambda: shop.began)
        pausing = asyncio.create_task(shop.app.pause("ship"))
        await asyncio.sleep(0.05)
        assert not pausing.done()
        shop.go.set()
        await pausing
        assert shop.seen == [1]
        (facts,) = shop.app.snapshot().subscribers
        assert (facts.paused, facts.running, facts.health.detail) == (True, False, "paused")


async def test_a_paused_subscriber_starts_paused() -> None:
    shop = Shop()
    shop.go.set()
    await shop.app.pause(shop.ship)
    async with shop.app.running():
        await shop.app.publish("orders", 1)
        await asyncio.sleep(0.05)
        assert (shop.seen, shop.app.health().ok) == ([], True)
        with pytest.raises(NotRunning, match="is paused, so it reads nothing: resume it first"):
            await shop.app.seek(shop.ship, "earliest")
        await asyncio.gather(shop.app.resume(shop.ship), shop.app.resume(shop.ship))
        await eventually(lambda: shop.seen == [1])


async def test_twice_is_once() -> None:
    shop = Shop()
    shop.go.set()
    async with shop.app.running():
        await asyncio.gather(shop.app.pause("ship"), shop.app.pause("ship"))
        await shop.app.pause("ship")
        await shop.app.resume("ship")
        await shop.app.resume("ship")
        await shop.app.publish("orders", 1)
        await eventually(lambda: shop.seen == [1])


async def test_the_app_ends_while_a_subscriber_pauses() -> None:
    shop = Shop(drain_timeout=0.2)
    async with shop.app.running():
        await shop.app.publish("orders", 1)
        await eventually(lambda: shop.began)
        pausing = asyncio.create_task(shop.app.pause("ship"))
        await asyncio.sleep(0)
    await pausing
    assert shop.seen == []
    async with shop.app.running():
        assert shop.app.snapshot().subscribers[0].paused, "until it is resumed"
        shop.go.set()
        await shop.app.resume("ship")
        await eventually(lambda: shop.seen == [1])


async def test_a_subscriber_that_cannot_be_resumed_stays_paused() -> None:
    class Moody(MemoryBroker):
        away = False

        def new_connection(self) -> Connection:
            return MoodyConnection(self, self._store)

    class MoodyConnection(MemoryConnection):
        async def open(self, subscription: Subscription) -> Source:
            if Moody.away:
                raise BrokerUnavailable("nobody answers")
            return await super().open(subscription)

    shop = Shop(Moody())
    shop.go.set()
    async with shop.app.running():
        await shop.app.pause("ship")
        Moody.away = True
        with pytest.raises(BrokerUnavailable):
            await shop.app.resume("ship")
        assert shop.app.snapshot().subscribers[0].paused
        Moody.away = False
        await shop.app.resume("ship")
        await shop.app.publish("orders", 1)
        await eventually(lambda: shop.seen == [1])


async def test_an_unknown_name() -> None:
    shop = Shop()
    for change in (shop.app.pause, shop.app.resume):
        with pytest.raises(ValueError, match="did you mean"):
            await change("shpi")

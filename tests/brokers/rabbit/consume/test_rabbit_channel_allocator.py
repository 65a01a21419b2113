"""More subscribers than a connection may have channels."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from streamfw import App, subscriber
from streamfw.errors import BrokerRefused
from streamfw_rabbit import MemoryOffsets, RabbitBroker, Stream
from streamfw_rabbit.amqp.connection import ServerConnection
from tests.brokers.rabbit.rabbit_broker_kit import connected, member
from tests.helpers import eventually
from tests.services import rabbit as services


def limit_channels(monkeypatch: pytest.MonkeyPatch, most: int) -> None:
    begin = ServerConnection.__init__

    def limited(self: ServerConnection, *arguments: Any, **options: Any) -> None:
        begin(self, *arguments, **options)
        self.channel_max = most

    monkeypatch.setattr(ServerConnection, "__init__", limited)


class Shop:
    """Subscribers whose first attempts fail, so that retries and dead letters need channels too."""

    def __init__(self, url: str, count: int) -> None:
        self.names = [f"orders{number}" for number in range(count)]
        self.done: set[tuple[str, str]] = set()
        self._tried: set[tuple[str, str]] = set()
        handlers = [self._subscriber(name, name) for name in self.names[1:]]
        handlers.append(self._subscriber(self.names[0], Stream(self.names[0], offset="first", store=MemoryOffsets())))
        self.app = App(*handlers, name="shop", brokers={"default": RabbitBroker(url)})

    def _subscriber(self, name: str, source: Any) -> Any:
        async def handle(body: str) -> None:
            if (name, body) not in self._tried:
                self._tried.add((name, body))
                raise ValueError("not yet")
            self.done.add((name, body))

        handle.__name__ = handle.__qualname__ = name
        return subscriber(source, attempts=3)(handle)

    async def works(self, body: str) -> None:
        await asyncio.gather(*(self.app.publish(name, body) for name in self.names))
        await eventually(lambda: self.done >= {(name, body) for name in self.names}, 60)


async def test_further_connections_take_them(rabbit: services.Rabbit, monkeypatch: pytest.MonkeyPatch) -> None:
    limit_channels(monkeypatch, 3)
    shop = Shop(rabbit.url, 3)
    async with shop.app.running():
        await shop.works("first")


async def test_one_channel_is_too_few(rabbit: services.Rabbit, monkeypatch: pytest.MonkeyPatch) -> None:
    limit_channels(monkeypatch, 1)
    async with connected(rabbit) as connection:
        with pytest.raises(BrokerRefused, match="raise channel_max"):
            async with member(connection, "orders"):
                pass


@pytest.mark.long
async def test_a_server_with_a_low_limit(services_directory: Path, caplog: pytest.LogCaptureFixture) -> None:
    with services.own(services_directory, settings={"channel_max": "4"}) as server:
        shop = Shop(server.facts.url, 9)
        async with shop.app.running():
            await shop.works("first")
            caplog.clear()
            await asyncio.to_thread(server.close_all_connections)
            await eventually(lambda: "'streamfw publishing' ended" in caplog.text)  # or a publish may meet the end
            await shop.works("after a reconnect")

"""Helpers for tests of the RabbitMQ broker: supervised connections."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any

from streamfw_rabbit.amqp.channel import Channel
from streamfw_rabbit.amqp.connecting import ConnectionOptions
from streamfw_rabbit.amqp.connection import ServerConnection
from streamfw_rabbit.amqp.frame_parser import RawDelivery
from streamfw_rabbit.amqp.receipts import PublishResult, Receipts
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.amqp.values import Properties
from streamfw_rabbit.errors import CloseReason
from tests.helpers import PATIENCE, eventually
from tests.services.rabbit import Rabbit

QUORUM: dict[str, Any] = {"x-queue-type": "quorum"}


def options(server: Rabbit, **more: Any) -> ConnectionOptions:
    values: dict[str, Any] = {
        "hosts": ((server.host, server.port),),
        "user": server.user,
        "password": server.password,
        "vhost": server.vhost,
        "name": "tests",
    }
    return ConnectionOptions(**(values | more))


class Traffic:
    """Counts a channel's traffic from now on. A frame for several messages counts once.

    `frames`: its settlements and publishes. `writes`: the writes of its connection. `confirms`: the received ones.
    """

    def __init__(self, channel: Channel) -> None:
        self.frames = self.writes = self.confirms = 0
        connection: Any = channel._connection
        write, flush, confirmed = connection.write, connection._flush, channel.sink.confirmed

        def count_frame(data: bytes) -> None:
            self.frames += int.from_bytes(data[1:3]) == channel.number
            write(data)

        def count_write() -> None:
            self.writes += bool(connection._write_buffer)
            flush()

        def count_confirm(tag: int, multiple: bool, is_ack: bool) -> None:
            self.confirms += 1
            confirmed(tag, multiple, is_ack)

        connection.write, connection._flush, channel.sink.confirmed = count_frame, count_write, count_confirm


class Rig:
    """A supervised connection, and what happened to it."""

    def __init__(self, supervisor: ConnectionSupervisor) -> None:
        self.supervisor = supervisor
        self.ends: list[CloseReason] = []
        self.ups: list[ServerConnection] = []
        self.blocks: list[bool] = []
        self._on_connected = supervisor._on_connected
        supervisor._on_connected = self._record_connection  # type: ignore[method-assign]
        supervisor.on_blocked = lambda blocked, _: self.blocks.append(blocked)

    def _record_connection(self, connection: ServerConnection) -> None:
        self.ups.append(connection)
        connection.ended.add_done_callback(self._record_end)
        self._on_connected(connection)

    def _record_end(self, ended: asyncio.Future[CloseReason]) -> None:
        if not self.supervisor._is_closed:
            self.ends.append(ended.result())

    @property
    def connection(self) -> ServerConnection:
        assert self.supervisor.current is not None
        return self.supervisor.current

    async def queue(self, name: str = "q", **arguments: Any) -> str:
        """Make a queue, a quorum queue unless told otherwise."""
        async with self.supervisor.declarations() as channel:
            given = QUORUM | {f"x-{key.replace('_', '-')}": value for key, value in arguments.items()}
            await channel.queue_declare(name, durable=True, arguments=given)
        return name

    async def delete(self, name: str) -> None:
        async with self.supervisor.declarations() as channel:
            await channel.queue_delete(name)

    async def depth(self, name: str = "q") -> int:
        """How many messages wait in the queue; those that are out are not among them."""
        async with self.supervisor.declarations() as channel:
            return (await channel.queue_declare(name, passive=True)).message_count or 0

    async def left(self, count: int, name: str = "q") -> None:
        """Wait until that many wait, and see that it stays so."""

        async def as_many() -> bool:
            return await self.depth(name) == count

        await eventually(as_many)

    async def channel(self, *, confirms: bool = False) -> Channel:
        return await self.supervisor.channel(confirms=confirms)

    async def consumer(self, name: str = "q", *, prefetch: int = 1000, **consume: Any) -> Tap:
        """A channel that consumes, with what it gets."""
        channel = await self.channel()
        tap = Tap(channel)
        await channel.qos(prefetch)
        await channel.consume(name, "tests", **consume)
        return tap

    async def fill(self, *bodies: bytes, name: str = "q") -> None:
        """Publish to a queue, over a channel for this alone."""
        channel = await self.channel(confirms=True)
        assert await publish(channel, name, *bodies) == [None] * len(bodies)
        await channel.close()


_open = 0


@asynccontextmanager
async def rig(server: Rabbit, **more: Any) -> AsyncIterator[Rig]:
    """A connection that is up; closed at the end, with nothing left running once the last is closed."""
    global _open
    before = asyncio.all_tasks()
    _open += 1
    supervisor = ConnectionSupervisor(options(server, **more))
    made = Rig(supervisor)
    supervisor.start()
    try:
        await supervisor.connected(20)
        yield made
    finally:
        _open -= 1
        await supervisor.close()
    if not _open:
        await eventually(lambda: not [task for task in asyncio.all_tasks() - before if not task.done()])


class Tap:
    """Takes what a channel is delivered."""

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.got: list[RawDelivery] = []
        self.cancelled: list[str] = []
        self.closed: list[CloseReason] = []
        self.calls = 0
        self._event = asyncio.Event()
        channel.on_delivery = self._delivered
        channel.on_cancelled = self.cancelled.append
        channel.on_closed = self.closed.append

    def _delivered(self) -> None:
        self.calls += 1
        self._event.set()

    async def until(self, count: int, deadline: float = 60.0) -> list[RawDelivery]:
        """All that came, when it is at least so many."""
        async with asyncio.timeout(deadline):
            while len(self.got) < count:
                await self._event.wait()
                self._event.clear()
                self.got += self.channel.take()
        return self.got

    @property
    def bodies(self) -> list[bytes]:
        self.got += self.channel.take()
        return [delivery.body for delivery in self.got]


def send(channel: Channel, key: str, *bodies: bytes, exchange: str = "", **properties: Any) -> Receipts:
    """Publish, and do not wait."""
    receipts = Receipts(len(bodies))
    given = Properties(**{"delivery_mode": 2, **properties})
    for place, body in enumerate(bodies):
        channel.publish(exchange, key, given, body, receipts, place)
    return receipts


async def publish(channel: Channel, key: str, *bodies: bytes, **more: Any) -> Sequence[PublishResult]:
    async with asyncio.timeout(PATIENCE):
        return await send(channel, key, *bodies, **more).wait()


async def ended(channel: Channel) -> CloseReason:
    """Wait for a channel's end."""
    await eventually(lambda: channel.closed is not None)
    assert channel.closed is not None
    return channel.closed

"""Listing, requeueing and purging dead letters without a subscriber, and moving them to the first group that
subscribes.

In AMQP, a message can only be inspected by taking it. Meanwhile it is not available to others. It returns to its place
when the channel closes.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final, TypeVar

import aiormq.exceptions

from streamfw.broker import DeadLetters
from streamfw.contracts.administration import LETTERS_PER_PAGE
from streamfw.contracts.supervisor import DONE, Pause
from streamfw.errors import BrokerClosed, BrokerError, BrokerRefused, BrokerUnavailable, Unroutable
from streamfw.message import (
    DEAD_LETTER_HEADERS,
    DUE,
    EXPIRES,
    NO_HEADERS,
    ORIGIN,
    ORIGIN_GROUP,
    ORIGIN_OFFSET,
    Headers,
    Message,
    Outgoing,
)
from streamfw.util.cancellation import to_its_end
from streamfw.util.printable import one_line
from streamfw_rabbit.amqp.channel import Properties
from streamfw_rabbit.amqp.declaring_channel import DeclaringChannel
from streamfw_rabbit.amqp.frame_reader import properties_of
from streamfw_rabbit.amqp.message_headers import (
    LETTER_FROM,
    copied,
    first_route,
    key_of,
    malformed,
    put_aside_by,
    told_by_server,
    visible_headers,
)
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.errors import ChannelGone
from streamfw_rabbit.publish.publisher import RabbitPublisher
from streamfw_rabbit.topology.declarations import group_queue, has_exchange, is_group_queue, is_kept

if TYPE_CHECKING:
    from aiormq.abc import DeliveredMessage


log = logging.getLogger("streamfw.rabbit")
T = TypeVar("T")

_BATCH: Final = 100
# Each returned or acknowledged message is a command for a quorum queue. If too many are under way, the server delays
# them and then sends them out of order (soft limit of rabbit_fifo_client; seen on 3.10 from the 34th on).
_IN_ORDER: Final = 32
# How often, and after how many seconds, to check whether returned messages have arrived.
_LOOKS: Final = 100
_PAUSE: Final = 0.01
_NOT_IMPLEMENTED: Final = 540


class Taken:
    """A message that was taken from a queue for inspection."""

    __slots__ = ("body", "properties", "route", "tag")

    def __init__(self, message: DeliveredMessage) -> None:
        self.tag = message.delivery_tag or 0
        self.body = bytes(message.body)
        self.route = message.exchange or "", message.routing_key or ""
        try:
            self.properties = properties_of(message.header)
            _ = self.properties.headers  # decoded here once, not by every reader of the table
        except ValueError as error:  # the sender's mistake; the message can still be handled
            self.properties = Properties(raw_headers=dict(malformed(error).pairs))


class Table:
    """A channel that takes messages from one queue.

    Returned messages count as delivered once more (before RabbitMQ 4.3, if they are returned with a nack). So only the
    needed messages are taken. The queue for dead letters without a subscriber has a very high limit. Other queues have
    their declared limit.
    """

    def __init__(self, channel: DeclaringChannel, queue: str) -> None:
        self._channel = channel
        self._queue = queue

    async def waiting(self) -> int:
        """Return how many messages can be taken."""
        found = await self._channel.queue_declare(self._queue, passive=True)
        return found.message_count or 0 if found is not None else 0

    async def take(self, most: int) -> list[Taken]:
        """Take at most `most` messages, in pages of one round trip each. (An earlier round trip counts them, because on
        a quorum queue an empty answer costs as much as a message.)"""
        taken: list[Taken] = []
        while len(taken) < most:
            page = max(1, min(most - len(taken), _BATCH, await self.waiting()))
            came = [Taken(message) for message in await self._channel.get_many(self._queue, page)]
            taken += came
            if len(came) < page:
                break
        return taken

    async def end(self, message: Taken) -> None:
        await self._channel.basic_ack(message.tag)
        self._channel.out.remove(message.tag)

    async def purge(self) -> int:
        gone = await self._channel.queue_purge(self._queue)
        return gone.message_count or 0 if gone is not None else 0

    async def give_back(self) -> None:
        """Return the remaining messages to their places, in order. Closing the channel at once would mix them up.

        Only as many at a time as the server keeps in order. A quorum queue needs a moment for it, and a reader that
        came at once would find nothing. So each step is waited for, unless another consumer takes the messages.
        """
        await self._channel.rested()
        tags = sorted(self._channel.out)
        if not tags or self._channel.is_closed:
            return
        alone = True
        expected = await self.waiting()
        for begin in range(0, len(tags), _IN_ORDER):
            group = tags[begin : begin + _IN_ORDER]
            await self._channel.basic_nack(group[-1], multiple=True, requeue=True)
            expected += len(group)
            alone = alone and await self._there(expected)

    async def _there(self, expected: int) -> bool:
        """Wait until `expected` messages can be taken. Return False if another consumer takes them."""
        for _ in range(_LOOKS):
            if await self.waiting() >= expected:
                return True
            await asyncio.sleep(_PAUSE)
        return False


@asynccontextmanager
async def looking(
    supervisor: ConnectionSupervisor, queue: str, *, on_own_connection: bool = False
) -> AsyncIterator[Table | None]:
    """Yield the messages of a queue, or None if it does not exist. All messages that were taken and not finished
    return, also after a cancellation. `on_own_connection`: for a queue that another program may have declared."""
    on = supervisor.on_own_connection if on_own_connection else supervisor.declarations
    async with on(f"looking into queue {queue!r}") as channel:
        table: Table | None = Table(channel, queue)
        try:
            await Table(channel, queue).waiting()
        except aiormq.exceptions.ChannelNotFoundEntity:
            table = None
        try:
            yield table
        finally:
            if table is not None:
                await table.give_back()


async def adopt(supervisor: ConnectionSupervisor, publishing: RabbitPublisher, name: str, queue: str) -> int:
    """Move messages that were stored for `name` before it had a group to that group's queue. Return their number.

    Raises a `BrokerError`. Messages that were not moved stay where they are.
    """
    moved = 0
    if not await is_kept(supervisor, name):
        return 0  # a queue of that name belongs to another program
    async with looking(supervisor, name) as table:
        while table is not None and (taken := await table.take(_IN_ORDER)):
            # If this were interrupted, published messages would exist twice.
            moved += await to_its_end(_moved(table, taken, publishing, name, queue))
    return moved


async def _moved(table: Table, taken: Sequence[Taken], publishing: RabbitPublisher, name: str, queue: str) -> int:
    """Move all messages together, which takes as long as moving one. They are published in this order."""

    async def move(one: Taken) -> bool:
        return await _passed_on(publishing, one, queue, copied(one.properties, {}), name)

    results = await asyncio.gather(*map(move, taken), return_exceptions=True)
    for one, result in zip(taken, results, strict=True):
        if result is True:
            await table.end(one)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    if not all(results):
        raise BrokerUnavailable(f"queue {queue!r} is gone")
    return len(taken)


async def try_adopting(supervisor: ConnectionSupervisor, publishing: RabbitPublisher, name: str, queue: str) -> Pause:
    """A step that a supervisor repeats until `adopt` works or is refused."""
    try:
        await adopt(supervisor, publishing, name, queue)
    except BrokerError as error:
        level = logging.INFO if error.transient else logging.WARNING
        log.log(level, "taking over %r for %r: %s", name, queue, error)
        if error.transient:
            raise
    return DONE


async def _passed_on(publishing: RabbitPublisher, one: Taken, queue: str, properties: Properties, name: str) -> bool:
    """Publish a message to a queue. Return False if the queue does not exist. Raises a `BrokerError` if that is
    unknown."""
    message = Outgoing(name=queue, body=one.body, message_id=one.properties.message_id or "")
    failed = await publishing.send("", queue, message, properties)
    if failed is not None and not isinstance(failed, Unroutable):
        raise BrokerUnavailable(f"moving a message from queue {name!r}: {failed}") from failed
    return failed is None


def message_of(name: str, one: Taken) -> Message:
    """Return a message that was taken from a queue, as a handler would see it."""
    properties = one.properties
    headers = visible_headers(properties)
    if more := [pair for pair in told_by_server(properties.headers) if pair[0] not in headers]:
        headers = Headers.of((*headers.pairs, *more))
    return Message(
        name=name,
        body=one.body,
        message_id=properties.message_id or "",
        key=key_of(properties.headers),
        timestamp=properties.timestamp or 0.0,
        raw_headers=headers if headers else NO_HEADERS,
    )


class RabbitDeadLetters(DeadLetters):
    """The dead letters of a name without a subscriber. Every method raises `BrokerClosed` after the connection was
    closed."""

    def __init__(
        self, supervisor: ConnectionSupervisor, publishing: RabbitPublisher, name: str, is_closed: Callable[[], bool]
    ) -> None:
        self._supervisor = supervisor
        self._publishing = publishing
        self._name = name
        self._is_closed = is_closed
        self._clashes: dict[str, bool] = {}

    def _check_open(self) -> None:
        if self._is_closed():
            raise BrokerClosed("the connection to RabbitMQ was closed")

    @asynccontextmanager
    async def _looking(self) -> AsyncIterator[Table | None]:
        try:
            async with looking(self._supervisor, self._name, on_own_connection=True) as table:
                yield table
        except ChannelGone as error:
            if error.closed.code != _NOT_IMPLEMENTED:
                raise
            raise BrokerRefused(
                f"{self._name!r} is a stream: it keeps its messages, and nothing can be taken from it; subscribe to it"
            ) from error

    async def list(self, limit: int = 100) -> Sequence[Message]:
        """See `DeadLetters.list`. A subscriber cannot get the letters while they are being listed."""
        self._check_open()
        async with self._looking() as table:
            taken = [] if table is None else await table.take(limit)
        return [message_of(self._name, one) for one in taken]

    async def _pages(self) -> AsyncGenerator[Sequence[Message], None]:
        """The server keeps the letters of earlier pages as unacknowledged, until all of them return together."""
        self._check_open()
        async with self._looking() as table:
            left = 0 if table is None else await table.waiting()
            while table is not None and left > 0 and (taken := await table.take(min(left, LETTERS_PER_PAGE))):
                left -= len(taken)
                yield [message_of(self._name, letter) for letter in taken]

    async def requeue(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.requeue`. A letter without an origin, or whose queue is missing, stays. Each letter is
        published first and acknowledged afterwards. After an interruption, it exists twice.

        Raises `BrokerRefused` for a letter from a stream, because every group would get it again.
        """
        return await self._each(message_ids, self._put_back)

    async def purge(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.purge`."""
        if message_ids is not None:
            return await self._each(message_ids, _nothing)
        self._check_open()
        async with self._looking() as table:
            return 0 if table is None else await table.purge()

    async def _each(self, message_ids: Sequence[str] | None, end: Callable[[Taken], Awaitable[bool]]) -> int:
        """Acknowledge the chosen letters, and return their number. Letters that come back meanwhile are not
        included."""
        self._check_open()
        wanted = None if message_ids is None else frozenset(message_ids)
        ended = 0
        async with self._looking() as table:
            left = 0 if table is None else await table.waiting()
            while table is not None and left > 0 and (taken := await table.take(min(left, _IN_ORDER))):
                left -= len(taken)
                for one in taken:
                    if (wanted is None or one.properties.message_id in wanted) and await end(one):
                        await table.end(one)
                        ended += 1
        return ended

    async def _put_back(self, one: Taken) -> bool:
        properties = copied(one.properties, first_route(one.properties.headers))
        table = properties.raw_headers
        assert isinstance(table, dict)
        if ORIGIN_OFFSET in table:
            identity = one_line(properties.message_id or "")
            raise BrokerRefused(
                f"message {identity} in {self._name!r} came from a stream, where every group would get it again; "
                "subscribe to the dead letters to handle it"
            )
        removed = DEAD_LETTER_HEADERS | {DUE, EXPIRES, LETTER_FROM}
        properties.raw_headers = {name: value for name, value in table.items() if name not in removed}
        properties.timestamp = int(time.time())  # its age starts again
        origin = visible_headers(one.properties).get(ORIGIN)
        for queue in _origins(one):
            if queue == origin and await self._is_another_groups(queue):
                continue
            if await _passed_on(self._publishing, one, queue, properties, self._name):
                return True
        return False

    async def _is_another_groups(self, origin: str) -> bool:
        """Return whether `origin` is a plain name, and the queue of that name belongs to a group of another."""
        if origin not in self._clashes:
            is_groups = await is_group_queue(self._supervisor, origin)
            self._clashes[origin] = is_groups and await has_exchange(self._supervisor, origin)
        return self._clashes[origin]


def _origins(one: Taken) -> list[str]:
    """Return the queues that a letter may come from: that of a group, a `RabbitQueue`, or the one from which the server
    has moved it."""
    headers = visible_headers(one.properties)
    origin = headers.get(ORIGIN)
    group = headers.get(ORIGIN_GROUP)
    found = [group_queue(origin, group), origin] if origin and group else []
    put_aside = put_aside_by(one.properties.headers)
    return found if put_aside is None else [*found, put_aside[0]]


async def _nothing(one: Taken) -> bool:
    return True

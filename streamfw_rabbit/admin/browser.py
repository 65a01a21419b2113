"""Reads a queue without a subscriber, for an operator and for the attempt log.

In AMQP, a message can only be inspected by *taking* it: it is delivered, and left unacknowledged. Meanwhile it is not
available to others. It returns to the queue when it is nacked, or when the channel closes.

`ConsumingBrowser` is much faster on a quorum queue, which commits each Basic.Get by itself. But the end of a consumer
deletes an ``auto_delete`` queue with all its messages, and AMQP does not show whether a queue is of that kind. So
`QueueBrowser`, which uses Basic.Get, reads the queues that streamfw does not know.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from itertools import batched, groupby, takewhile
from typing import TYPE_CHECKING, Final

import aiormq.exceptions

from streamfw.message import NO_HEADERS, Headers, Message
from streamfw_rabbit.amqp.channel import Properties, RawDelivery
from streamfw_rabbit.amqp.declaring_channel import DeclaringChannel
from streamfw_rabbit.amqp.frame_reader import properties_of
from streamfw_rabbit.amqp.message_headers import key_of, malformed_headers, server_dead_letter_headers, visible_headers
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor

if TYPE_CHECKING:
    from aiormq.abc import DeliveredMessage

MAX_PREFETCH: Final = 2000  # of a quorum queue
# A quorum queue keeps the order of so many messages in one nack, and of so many commands in flight. It delays further
# commands and then sends them out of order (soft limit of rabbit_fifo_client; seen on 3.10 from the 34th on).
MAX_ORDERED_SETTLEMENTS: Final = 32
_MAX_GETS_PER_ROUND_TRIP: Final = 100
# How often to check whether returned messages are back in their queue, and the time between two checks.
_MAX_REQUEUE_CHECKS: Final = 100
_REQUEUE_POLL_SECONDS: Final = 0.01
# The most that is read only to keep the order of a queue.
_MAX_REORDERED_MESSAGES: Final = 10_000
_MAX_REORDERED_BYTES: Final = 64 * 1024 * 1024
_IDLE_SECONDS: Final = 1.0  # after this time without a message, a consumer checks whether any are left


class TakenMessage:
    """A message that was taken from a queue for inspection.

    `tag` is its delivery tag, and `route` is its exchange and routing key.
    """

    __slots__ = ("body", "properties", "route", "tag")

    def __init__(self, tag: int, body: bytes, route: tuple[str, str], decode: Callable[[], Properties]) -> None:
        self.tag = tag
        self.body = body
        self.route = route
        try:
            self.properties = decode()
            _ = self.properties.headers  # decoded here once, not by every reader of the headers
        except ValueError as error:  # the sender's mistake; the message can still be handled
            self.properties = Properties(raw_headers=dict(malformed_headers(error).pairs))

    @classmethod
    def of_get(cls, message: DeliveredMessage) -> TakenMessage:
        route = message.exchange or "", message.routing_key or ""
        return cls(message.delivery_tag or 0, bytes(message.body), route, lambda: properties_of(message.header))

    @classmethod
    def of_delivery(cls, delivery: RawDelivery) -> TakenMessage:
        return cls(delivery.tag, delivery.body, (delivery.exchange, delivery.routing_key), lambda: delivery.properties)


def message_of(name: str, taken: TakenMessage) -> Message:
    """Return a message that was taken from a queue, as a handler would see it."""
    properties = taken.properties
    headers = visible_headers(properties)
    # If the server made this dead letter, add the origin and the error that its ``x-death`` header shows.
    if server_headers := [pair for pair in server_dead_letter_headers(properties.headers) if pair[0] not in headers]:
        headers = Headers.of((*headers.pairs, *server_headers))
    return Message(
        name=name,
        body=taken.body,
        message_id=properties.message_id or "",
        key=key_of(properties.headers),
        timestamp=properties.timestamp or 0.0,
        raw_headers=headers if headers else NO_HEADERS,
    )


class QueueBrowser:
    """Takes messages from one queue with Basic.Get. Each is then acknowledged, or returned to the queue.

    Returned messages count as delivered once more (before RabbitMQ 4.3, if they are returned with a nack). That brings
    them nearer to a quorum queue's delivery limit, so callers take only the messages that they need. The queue that
    stores dead letters has a very high delivery limit. Other queues have their declared limit.
    """

    _nacks_in_flight = 1  # each message of a nack is a command of its own, if Basic.Get has taken it

    def __init__(self, channel: DeclaringChannel, queue: str) -> None:
        self._channel = channel
        self._queue = queue
        self._has_acked = False

    async def count_waiting(self) -> int:
        """Return how many messages can be taken."""
        reply = await self._channel.queue_declare(self._queue, passive=True)
        return reply.message_count or 0 if reply is not None else 0

    async def take(self, limit: int) -> list[TakenMessage]:
        """Take at most `limit` messages, in pages of one round trip each.

        Before each page, the waiting messages are counted so that no more are asked for, because on a quorum queue an
        empty reply costs as much as a message.
        """
        taken: list[TakenMessage] = []
        while len(taken) < limit:
            page_size = max(1, min(limit - len(taken), _MAX_GETS_PER_ROUND_TRIP, await self.count_waiting()))
            page = [TakenMessage.of_get(message) for message in await self._channel.get_many(self._queue, page_size)]
            taken += page
            if len(page) < page_size:
                break
        return taken

    async def take_oldest(self, limit: int) -> list[TakenMessage]:
        """Like `take`, as the only call of a reader who does not know how many messages wait."""
        return await self.take(limit)

    async def pages(self, size: int) -> AsyncIterator[list[TakenMessage]]:
        """Take as many messages as wait now, `size` at a time. So a message that comes back is not taken twice."""
        remaining = await self.count_waiting()
        while remaining > 0 and (page := await self.take(min(remaining, size))):
            remaining -= len(page)
            yield page

    async def ack(self, messages: Sequence[TakenMessage]) -> None:
        """Acknowledge messages, which removes them from the queue. One frame covers those before any that stays."""
        unacked = self._channel.unacked
        tags = {message.tag for message in messages}
        oldest_tags = list(takewhile(tags.__contains__, unacked))
        self._has_acked = True
        for tag in tags:
            del unacked[tag]
        if oldest_tags:
            await self._channel.basic_ack(oldest_tags[-1], multiple=True)
        for tag in sorted(tags.difference(oldest_tags)):
            await self._channel.basic_ack(tag)

    async def purge(self) -> int:
        """Remove all waiting messages, and return their number."""
        reply = await self._channel.queue_purge(self._queue)
        return reply.message_count or 0 if reply is not None else 0

    async def requeue_remaining(self) -> None:
        """Return the unacknowledged messages in order. Closing the channel at once would mix them up.

        A nack covers messages of only one consumer, because the server does not keep the order between consumers. A
        quorum queue needs a moment for the nacks, and a reader that came at once would find nothing. So they are waited
        for, unless another consumer takes the messages.
        """
        await self._channel.wait_idle()
        unacked = self._channel.unacked
        if not (unacked or self._has_acked) or self._channel.is_closed:
            return
        groups = [
            group
            for _, tags in groupby(unacked, key=unacked.__getitem__)
            for group in batched(tags, MAX_ORDERED_SETTLEMENTS, strict=False)
        ]
        is_only_reader = True  # False once a wait has timed out; later groups then do not wait
        expected = await self.count_waiting()  # its reply also shows that the server has the acknowledgements
        for groups_in_flight in batched(groups, self._nacks_in_flight, strict=False):
            for group in groups_in_flight:
                await self._channel.basic_nack(group[-1], multiple=True, requeue=True)
                expected += len(group)
            is_only_reader = is_only_reader and await self._wait_for_count(expected)

    async def _wait_for_count(self, expected: int) -> bool:
        """Wait until `expected` messages can be taken. Return False if another consumer takes them."""
        for _ in range(_MAX_REQUEUE_CHECKS):
            if await self.count_waiting() >= expected:
                return True
            await asyncio.sleep(_REQUEUE_POLL_SECONDS)
        return False


class ConsumingBrowser(QueueBrowser):
    """Takes messages as a consumer. It gets `prefetch` messages ahead, or as many as `take` asks for if that is more.

    When all messages that the consumer may get are taken and unacknowledged, a new consumer replaces it.
    """

    _nacks_in_flight = MAX_ORDERED_SETTLEMENTS // 2  # each is one command; acknowledgements may be in flight too

    def __init__(self, channel: DeclaringChannel, queue: str, prefetch: int) -> None:
        super().__init__(channel, queue)
        self._min_prefetch = prefetch
        self._consumers = 0  # started so far
        self._consumer_tag = ""  # of the running consumer
        self._credit = 0  # how many more messages the server may send to it
        self._received: list[RawDelivery] = []  # and not returned by `take` yet
        self._has_received = asyncio.Event()

    def _on_deliveries(self, deliveries: list[RawDelivery]) -> None:
        self._credit -= len(deliveries)
        self._received += deliveries
        self._has_received.set()

    async def take(self, limit: int) -> list[TakenMessage]:
        """Take at most `limit` messages. Ask for no more than wait, or this returns only after `_IDLE_SECONDS`."""
        return [TakenMessage.of_delivery(delivery) for delivery in await self._receive(limit)]

    async def take_oldest(self, limit: int) -> list[TakenMessage]:
        """See `QueueBrowser.take_oldest`."""
        return await self.take(min(limit, await self.count_waiting()))

    async def _receive(self, limit: int) -> list[RawDelivery]:
        while (missing := limit - len(self._received)) > 0:
            if self._credit <= 0:
                await self._replace_consumer(min(max(missing, self._min_prefetch), MAX_PREFETCH))
            elif not await self._wait_for_message():
                break
        deliveries = self._received[:limit]
        del self._received[:limit]
        return deliveries

    async def _replace_consumer(self, prefetch: int) -> None:
        await self._cancel_consumer()
        self._credit = prefetch
        self._consumers += 1
        self._consumer_tag = f"browser-{self._consumers}"
        await self._channel.consume(self._queue, self._consumer_tag, prefetch, self._on_deliveries)

    async def _cancel_consumer(self) -> None:
        await self._channel.wait_idle()  # the caller may have been cancelled while the consumer started
        if self._consumer_tag and not self._channel.is_closed:
            await self._channel.basic_cancel(self._consumer_tag)
        self._consumer_tag = ""
        self._credit = 0

    async def _wait_for_message(self) -> bool:
        """Wait a while for a message. Return False if none comes, and the queue is empty or serves another consumer."""
        self._has_received.clear()
        with suppress(TimeoutError):
            async with asyncio.timeout(_IDLE_SECONDS):
                return await self._has_received.wait()
        reply = await self._channel.queue_declare(self._queue, passive=True)
        if reply.message_count and not self._may_be_standby(reply.consumer_count or 0):
            return True
        await self.count_waiting()  # messages that had left the queue before that reply may have been behind it
        return self._has_received.is_set()

    def _may_be_standby(self, consumer_count: int) -> bool:
        """Return whether another consumer may be the single active one."""
        # A quorum queue still counts a cancelled consumer while that has messages.
        return consumer_count > len({self._consumer_tag, *self._channel.unacked.values()})

    async def ack(self, messages: Sequence[TakenMessage]) -> None:
        """See `QueueBrowser.ack`."""
        self._credit += sum(self._channel.unacked[message.tag] == self._consumer_tag for message in messages)
        await super().ack(messages)

    async def requeue_remaining(self) -> None:
        """Cancel the consumer first, or it would get the returned messages again."""
        await self._cancel_consumer()
        await super().requeue_remaining()


class KeptQueueBrowser(ConsumingBrowser):
    """Reads a queue in which streamfw stores dead letters. That is a quorum queue with a very high delivery limit, and
    without a single active consumer."""

    def __init__(self, channel: DeclaringChannel, queue: str, prefetch: int) -> None:
        super().__init__(channel, queue, prefetch)
        self._was_last_redelivered = False
        self._received_count = 0
        self._received_bytes = 0

    def _on_deliveries(self, deliveries: list[RawDelivery]) -> None:
        super()._on_deliveries(deliveries)
        self._was_last_redelivered = deliveries[-1].redelivered
        self._received_count += len(deliveries)
        self._received_bytes += sum(len(delivery.body) for delivery in deliveries)

    def _may_be_standby(self, consumer_count: int) -> bool:
        return False

    async def take_returned(self) -> None:
        """Take the messages that earlier readers have returned, so that all go back in their old order.

        A quorum queue puts returned messages behind those that were returned before. So a short look after a long one
        would move the oldest messages back. That is accepted in a queue that is too large to read for each look.
        """
        if not self._channel.unacked:
            return
        await self._cancel_consumer()  # so that no message is on its way while they are counted
        remaining = await self.count_waiting()
        self._received.clear()
        estimated_bytes = remaining * self._received_bytes / self._received_count
        if remaining > _MAX_REORDERED_MESSAGES or estimated_bytes > _MAX_REORDERED_BYTES:
            return
        while self._was_last_redelivered and remaining > 0:
            deliveries = await self._receive(min(remaining, MAX_PREFETCH))
            if not deliveries:
                return
            remaining -= len(deliveries)


@asynccontextmanager
async def browse_queue(
    supervisor: ConnectionSupervisor,
    queue: str,
    *,
    on_own_connection: bool = False,
    prefetch: int | None = None,
    is_kept: bool = False,
) -> AsyncIterator[QueueBrowser | None]:
    """Yield a browser for a queue, or None if the queue does not exist.

    All messages that were taken and not acknowledged return, also after a cancellation. Set `on_own_connection` for a
    queue that another program may have declared. With a `prefetch`, the browser is a consumer unless the queue has one,
    which might be the single active one, or exclusive. With `is_kept` too, it is always a `KeptQueueBrowser`.
    """
    open_channel = supervisor.on_own_connection if on_own_connection else supervisor.declarations
    async with open_channel(f"looking into queue {queue!r}") as channel:
        browser: QueueBrowser | None = None
        with suppress(aiormq.exceptions.ChannelNotFoundEntity):
            reply = await channel.queue_declare(queue, passive=True)
            if prefetch is not None and is_kept:
                browser = KeptQueueBrowser(channel, queue, prefetch)
            elif prefetch is None or reply.consumer_count:
                browser = QueueBrowser(channel, queue)
            else:
                browser = ConsumingBrowser(channel, queue, prefetch)
        try:
            yield browser
        finally:
            if browser is not None:
                await browser.requeue_remaining()

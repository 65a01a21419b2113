"""Lists, requeues and purges stored dead letters, and has the tool for reading a queue without a subscriber.

Dead letters are published to a name such as ``orders.dead``. While no group subscribes to that name, they are stored in
a queue with the same name.

- `RabbitDeadLetters` lists, requeues and purges them for an operator.
- `adopt_dead_letters` moves them to the queue of the first group that subscribes.
- `QueueBrowser` reads a queue for both of these, and for other modules.

In AMQP, a message can only be inspected by *taking* it: it is fetched with Basic.Get, and left unacknowledged.
Meanwhile it is not available to others. It returns to its place when it is nacked, or when the channel closes.
"""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

import aiormq.exceptions

from streamfw.broker import DeadLetters
from streamfw.contracts.administration import LETTERS_PER_PAGE
from streamfw.contracts.supervisor import DONE, StepResult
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
    DEAD_LETTER_ROUTE_HEADER,
    key_of,
    latest_death,
    malformed_headers,
    properties_for_copy,
    route_header_for_requeue,
    server_dead_letter_headers,
    visible_headers,
)
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.errors import ChannelGone
from streamfw_rabbit.publish.publisher import RabbitPublisher
from streamfw_rabbit.topology.declarations import group_queue, has_exchange, is_group_queue, is_kept_name

if TYPE_CHECKING:
    from aiormq.abc import DeliveredMessage


log = logging.getLogger("streamfw.rabbit")

_MAX_GETS_PER_ROUND_TRIP: Final = 100
# Each returned or acknowledged message is a command for a quorum queue. If too many are in flight, the server delays
# them and then sends them out of order (soft limit of rabbit_fifo_client; seen on 3.10 from the 34th on).
_MAX_ORDERED_SETTLEMENTS: Final = 32
# How often to check whether returned messages are back in their queue, and the time between two checks.
_MAX_REQUEUE_CHECKS: Final = 100
_REQUEUE_POLL_SECONDS: Final = 0.01
_NOT_IMPLEMENTED: Final = 540  # AMQP's reply code; a stream answers Basic.Get with it


class TakenMessage:
    """A message that was taken from a queue for inspection.

    `tag` is its delivery tag, and `route` is its exchange and routing key.
    """

    __slots__ = ("body", "properties", "route", "tag")

    def __init__(self, message: DeliveredMessage) -> None:
        self.tag = message.delivery_tag or 0
        self.body = bytes(message.body)
        self.route = message.exchange or "", message.routing_key or ""
        try:
            self.properties = properties_of(message.header)
            _ = self.properties.headers  # decoded here once, not by every reader of the headers
        except ValueError as error:  # the sender's mistake; the message can still be handled
            self.properties = Properties(raw_headers=dict(malformed_headers(error).pairs))


class QueueBrowser:
    """Takes messages from one queue through a channel. Each is then acknowledged, or returned to the queue.

    Returned messages count as delivered once more (before RabbitMQ 4.3, if they are returned with a nack). That brings
    them nearer to a quorum queue's delivery limit, so callers take only the messages that they need. The queue that
    stores dead letters has a very high delivery limit. Other queues have their declared limit.
    """

    def __init__(self, channel: DeclaringChannel, queue: str) -> None:
        self._channel = channel
        self._queue = queue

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
            page = [TakenMessage(message) for message in await self._channel.get_many(self._queue, page_size)]
            taken += page
            if len(page) < page_size:
                break
        return taken

    async def ack(self, message: TakenMessage) -> None:
        """Acknowledge a message, which removes it from the queue."""
        await self._channel.basic_ack(message.tag)
        self._channel.unacked_tags.remove(message.tag)

    async def purge(self) -> int:
        """Remove all waiting messages, and return their number."""
        reply = await self._channel.queue_purge(self._queue)
        return reply.message_count or 0 if reply is not None else 0

    async def requeue_remaining(self) -> None:
        """Return the unacknowledged messages to their positions, in order. Closing the channel at once would mix them
        up.

        They go back in groups of `_MAX_ORDERED_SETTLEMENTS`, the most that the server keeps in order. A quorum queue
        needs a moment for each group, and a reader that came at once would find nothing. So each group is waited for,
        unless another consumer takes the messages.
        """
        await self._channel.wait_idle()
        tags = sorted(self._channel.unacked_tags)
        if not tags or self._channel.is_closed:
            return
        is_only_reader = True  # False once a wait has timed out; later groups then do not wait
        expected = await self.count_waiting()
        for start in range(0, len(tags), _MAX_ORDERED_SETTLEMENTS):
            group = tags[start : start + _MAX_ORDERED_SETTLEMENTS]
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


@asynccontextmanager
async def browse_queue(
    supervisor: ConnectionSupervisor, queue: str, *, on_own_connection: bool = False
) -> AsyncIterator[QueueBrowser | None]:
    """Yield a browser for a queue, or None if the queue does not exist.

    All messages that were taken and not acknowledged return, also after a cancellation. Set `on_own_connection` for a
    queue that another program may have declared.
    """
    open_channel = supervisor.on_own_connection if on_own_connection else supervisor.declarations
    async with open_channel(f"looking into queue {queue!r}") as channel:
        browser: QueueBrowser | None = QueueBrowser(channel, queue)
        try:
            await QueueBrowser(channel, queue).count_waiting()  # only to find out whether the queue exists
        except aiormq.exceptions.ChannelNotFoundEntity:
            browser = None
        try:
            yield browser
        finally:
            if browser is not None:
                await browser.requeue_remaining()


async def adopt_dead_letters(
    supervisor: ConnectionSupervisor, publisher: RabbitPublisher, name: str, queue: str
) -> int:
    """Move messages that were stored for `name` before it had a group to that group's queue. Return their number.

    Raises a `BrokerError`. Messages that were not moved stay where they are.
    """
    moved = 0
    # `is_kept_name` tells whether streamfw has declared the queue that stores this name's dead letters.
    if not await is_kept_name(supervisor, name):
        return 0  # a queue of that name belongs to another program
    async with browse_queue(supervisor, name) as browser:
        while browser is not None and (taken := await browser.take(_MAX_ORDERED_SETTLEMENTS)):
            # `to_its_end` postpones a cancellation. Between the publish and the acknowledgement, it would leave the
            # messages in both queues.
            moved += await to_its_end(_move_to_queue(browser, taken, publisher, name, queue))
    return moved


async def _move_to_queue(
    browser: QueueBrowser, taken: Sequence[TakenMessage], publisher: RabbitPublisher, name: str, queue: str
) -> int:
    """Move messages from the queue `name` to `queue`, and return their number.

    The messages are published concurrently and in order, so the whole list takes about as long as one message. Only the
    messages whose publish was confirmed are acknowledged. Then the first error is raised, if there was one.
    """

    async def move(message: TakenMessage) -> bool:
        return await _republish(publisher, message, queue, properties_for_copy(message.properties, {}), name)

    results = await asyncio.gather(*map(move, taken), return_exceptions=True)
    for message, result in zip(taken, results, strict=True):
        if result is True:
            await browser.ack(message)
    for result in results:
        if isinstance(result, BaseException):
            raise result
    if not all(results):
        raise BrokerUnavailable(f"queue {queue!r} is gone")
    return len(taken)


async def try_adopting(
    supervisor: ConnectionSupervisor, publisher: RabbitPublisher, name: str, queue: str
) -> StepResult:
    """Run `adopt_dead_letters` once, as a step of `Supervisor.repeat`.

    A transient error is raised, so that the step is repeated. A permanent error is only logged, and ends the step.
    """
    try:
        await adopt_dead_letters(supervisor, publisher, name, queue)
    except BrokerError as error:
        level = logging.INFO if error.transient else logging.WARNING
        log.log(level, "taking over %r for %r: %s", name, queue, error)
        if error.transient:
            raise
    return DONE


async def _republish(
    publisher: RabbitPublisher, taken: TakenMessage, queue: str, properties: Properties, name: str
) -> bool:
    """Publish a taken message to `queue`. Return False if that queue does not exist.

    Raises a `BrokerError` if the result is unknown. `name` is the message's present queue, for the error's text.
    """
    message = Outgoing(name=queue, body=taken.body, message_id=taken.properties.message_id or "")
    error = await publisher.send("", queue, message, properties)  # the default exchange routes by the queue's name
    if error is not None and not isinstance(error, Unroutable):
        raise BrokerUnavailable(f"moving a message from queue {name!r}: {error}") from error
    return error is None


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


class RabbitDeadLetters(DeadLetters):
    """The dead letters that are stored in the queue `name`, because no group subscribes to that name.

    Every method raises `BrokerClosed` after the connection was closed.
    """

    def __init__(
        self, supervisor: ConnectionSupervisor, publisher: RabbitPublisher, name: str, is_closed: Callable[[], bool]
    ) -> None:
        self._supervisor = supervisor
        self._publisher = publisher
        self._name = name
        self._is_closed = is_closed
        self._name_clashes: dict[str, bool] = {}  # origin -> the result of `_belongs_to_other_group`

    def _check_open(self) -> None:
        if self._is_closed():
            raise BrokerClosed("the connection to RabbitMQ was closed")

    @asynccontextmanager
    async def _browse(self) -> AsyncIterator[QueueBrowser | None]:
        try:
            async with browse_queue(self._supervisor, self._name, on_own_connection=True) as browser:
                yield browser
        except ChannelGone as error:
            if error.closed.code != _NOT_IMPLEMENTED:
                raise
            raise BrokerRefused(
                f"{self._name!r} is a stream: it keeps its messages, and nothing can be taken from it; subscribe to it"
            ) from error

    async def list(self, limit: int = 100) -> Sequence[Message]:
        """See `DeadLetters.list`. A subscriber cannot get the dead letters while they are being listed."""
        self._check_open()
        async with self._browse() as browser:
            taken = [] if browser is None else await browser.take(limit)
        return [message_of(self._name, message) for message in taken]

    async def _pages(self) -> AsyncGenerator[Sequence[Message]]:
        """Yield the dead letters in pages.

        The dead letters of earlier pages stay unacknowledged, so that they are not taken again. All return to the queue
        together at the end.
        """
        self._check_open()
        async with self._browse() as browser:
            remaining = 0 if browser is None else await browser.count_waiting()
            while (
                browser is not None
                and remaining > 0
                and (taken := await browser.take(min(remaining, LETTERS_PER_PAGE)))
            ):
                remaining -= len(taken)
                yield [message_of(self._name, message) for message in taken]

    async def requeue(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.requeue`. A dead letter without an origin, or whose queue is missing, stays. Each one is
        published first and acknowledged afterwards. After an interruption, it exists twice.

        Raises `BrokerRefused` for a dead letter from a stream, because every group would get it again.
        """
        return await self._process_and_ack(message_ids, self._requeue_to_origin)

    async def purge(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.purge`."""
        if message_ids is not None:
            return await self._process_and_ack(message_ids, _accept_all)
        self._check_open()
        async with self._browse() as browser:
            return 0 if browser is None else await browser.purge()

    async def _process_and_ack(
        self, message_ids: Sequence[str] | None, process: Callable[[TakenMessage], Awaitable[bool]]
    ) -> int:
        """Call `process` for the chosen dead letters (None: all), and acknowledge those for which it returns True.

        Returns their number. Only as many dead letters are examined as the queue had at the start. So a requeued
        message that fails again at once is not processed twice.
        """
        self._check_open()
        chosen_ids = None if message_ids is None else frozenset(message_ids)
        acked = 0
        async with self._browse() as browser:
            remaining = 0 if browser is None else await browser.count_waiting()
            while (
                browser is not None
                and remaining > 0
                and (taken := await browser.take(min(remaining, _MAX_ORDERED_SETTLEMENTS)))
            ):
                remaining -= len(taken)
                for message in taken:
                    if (chosen_ids is None or message.properties.message_id in chosen_ids) and await process(message):
                        await browser.ack(message)
                        acked += 1
        return acked

    async def _requeue_to_origin(self, taken: TakenMessage) -> bool:
        """Publish a dead letter, without its dead-letter headers, to the queue it came from.

        Return False if there is none.
        """
        properties = properties_for_copy(taken.properties, route_header_for_requeue(taken.properties.headers))
        header_table = properties.raw_headers
        assert isinstance(header_table, dict)
        if ORIGIN_OFFSET in header_table:  # only a stream's dead letter has this header
            printable_id = one_line(properties.message_id or "")
            raise BrokerRefused(
                f"message {printable_id} in {self._name!r} came from a stream, where every group would get it again; "
                "subscribe to the dead letters to handle it"
            )
        dropped_headers = DEAD_LETTER_HEADERS | {DUE, EXPIRES, DEAD_LETTER_ROUTE_HEADER}
        properties.raw_headers = {name: value for name, value in header_table.items() if name not in dropped_headers}
        properties.timestamp = int(time.time())  # its age starts again
        # Try each possible origin. The first queue that exists gets the message.
        origin = visible_headers(taken.properties).get(ORIGIN)
        for queue in _origin_queues(taken, self._name):
            if queue == origin and await self._belongs_to_other_group(queue):
                continue
            if await _republish(self._publisher, taken, queue, properties, self._name):
                return True
        return False

    async def _belongs_to_other_group(self, origin: str) -> bool:
        """Return whether `origin` is both a plain name and the queue of another name's group.

        For example, ``orders.shop`` may be a name with subscribers of its own, and also the queue of the group ``shop``
        of ``orders``. A dead letter of the name ``orders.shop`` must not be requeued to that queue.
        """
        if origin not in self._name_clashes:
            is_queue_of_group = await is_group_queue(self._supervisor, origin)
            self._name_clashes[origin] = is_queue_of_group and await has_exchange(self._supervisor, origin)
        return self._name_clashes[origin]


def _origin_queues(taken: TakenMessage, dead_letter_queue: str) -> list[str]:
    """Return the names of the queues that a dead letter may come from, in the order in which to try them.

    1. The queue of the group, if the header `ORIGIN` is a plain name.
    2. The queue with the name in `ORIGIN`, if that is a `RabbitQueue`.
    3. The queue from which the server itself has dead-lettered the message.
    4. The queue of a subscriber whose name is a member of ``class Queues(str, Enum)``. Its queues are called
       ``Queues.ORDERS.shop`` and ``Queues.ORDERS.dead``, while the header has the member's value. Only the name of the
       dead-letter queue then tells the origin. Only a member in capitals counts, because a wrong guess would give the
       dead letter to another handler.
    """
    headers = visible_headers(taken.properties)
    origin = headers.get(ORIGIN)
    group = headers.get(ORIGIN_GROUP)
    queues = [group_queue(origin, group), origin] if origin and group else []
    dead_lettered_from = latest_death(taken.properties.headers)
    if dead_lettered_from is not None:  # a pair of queue and reason
        queues.append(dead_lettered_from[0])
    named_after_member = re.fullmatch(r"(\w+\.[A-Z][A-Z0-9_]*)\.dead", dead_letter_queue)
    if named_after_member and group:
        queues.append(group_queue(named_after_member[1], group))
    return queues


async def _accept_all(taken: TakenMessage) -> bool:
    return True

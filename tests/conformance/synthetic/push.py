"""An in-process broker that pushes messages over channels, like RabbitMQ.

It is one of the two synthetic brokers of `tests.conformance.synthetic`, with which the runtime is tested without a
server. `PushBroker` is the server. `PushSource` is one consumer, which buffers the pushed messages until the subscriber
fetches them.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager

from streamfw.broker import Broker, Capabilities, Connection, Delivery, Health, Settlement, Source, Subscription
from streamfw.errors import (
    BrokerClosed,
    BrokerRefused,
    BrokerUnavailable,
    PublishError,
    Rejected,
    SettleError,
    StaleDelivery,
    Unavailable,
    Unroutable,
    Unsupported,
)
from streamfw.message import Outgoing
from streamfw.outcome import RELEASE, Ack, Drop

from .push_channel import Channel, Queue, QueuedMessage

PARKED = ""
"""The group name of the queue that keeps dead letters until a group subscribes. The first group takes it over."""


class PushBroker(Broker):
    """Fanout exchanges with one queue per group. Messages are pushed over channels and acknowledged by tags.

    A channel has at most `prefetch` unacknowledged messages. Tags start at 1 on each channel. Acknowledgements are
    written once per iteration of the event loop, and are lost if the channel breaks before. A message without a queue
    is `Unroutable`. Single messages can be released. There are no retries with a delay, no attempt counts, and no order
    over several consumers.
    """

    capabilities = Capabilities(settlement="sent", release=True, kept=False)

    def __init__(self, url: str = "push://") -> None:
        super().__init__(url)
        self.frames = 0
        """How many acknowledgements were written, for tests of how they are grouped."""
        self._exchanges: dict[str, dict[str, Queue]] = {}  # queues by name and group
        self._channels: list[Channel] = []
        self._seq = 0  # the number of the last routed message
        self._down = False

    def new_connection(self) -> Connection:
        return PushConnection(self)

    # Faults for tests

    def cut(self) -> None:
        """Break every channel, as a network failure does. Unacknowledged messages return to their queue."""
        for channel in list(self._channels):
            channel.break_off()

    @contextmanager
    def outage(self) -> Iterator[None]:
        """Break every channel, and be unreachable within the context."""
        self._down = True
        self.cut()
        try:
            yield
        finally:
            self._down = False

    # The server's side

    @property
    def down(self) -> bool:
        return self._down

    def require_up(self) -> None:
        if self._down:
            raise BrokerUnavailable(f"{self.describe()} cannot be reached")

    def declare(self, name: str, group: str) -> Queue:
        """Return the queue of `group` bound to the exchange `name`. It takes over parked messages."""
        queues = self._exchanges.setdefault(name, {})
        if group not in queues:
            queues[group] = queues.pop(PARKED) if PARKED in queues else Queue()
        return queues[group]

    def park(self, name: str) -> None:
        """Keep messages to `name` even without subscribers."""
        if not self._exchanges.get(name):
            self.declare(name, PARKED)

    def route(self, message: Outgoing, stamp: float) -> bool:
        """Put `message` with the timestamp `stamp` into each queue of its exchange. Return False if there is none."""
        queues = self._exchanges.get(message.name)
        if not queues:
            return False
        self._seq += 1
        for queue in queues.values():
            queue.messages.append(QueuedMessage(self._seq, message, stamp))
            queue.push()
        return True

    def channel(
        self, queue: Queue, window: int, receive: Callable[[int, QueuedMessage], None], broken: Callable[[], None]
    ) -> Channel:
        """Open a channel that consumes `queue`, with at most `window` unacknowledged messages.

        `receive` gets each message with its tag. `broken` is called if the channel breaks.
        """
        channel = Channel(self, queue, window, receive, broken)
        self._channels.append(channel)
        queue.consumers.append(channel)
        queue.push()
        return channel

    def forget(self, channel: Channel) -> None:
        self._channels.remove(channel)


class PushConnection(Connection):
    """A connection to a `PushBroker`."""

    def __init__(self, broker: PushBroker) -> None:
        self._broker = broker
        self._sources: list[PushSource] = []
        self.closed = False

    async def begin(self) -> None:
        self._broker.require_up()

    def require_open(self) -> None:
        if self.closed:
            raise BrokerClosed("this connection to the push broker was closed")

    async def open(self, subscription: Subscription) -> Source:
        self.require_open()
        self._broker.require_up()
        for mistake in self._broker.mistakes(subscription):
            raise BrokerRefused(f"{subscription!r}: {mistake}")
        if subscription.ordered_by is not None:
            raise Unsupported(f"{subscription!r}: no order holds over several consumers of a queue")
        if subscription.dead_letter is not None:
            self._broker.park(subscription.dead_letter)
        source = PushSource(self, self._broker, subscription)
        self._sources.append(source)
        await source.reopen()
        return source

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        self.require_open()
        timestamp = time.time()
        return [self._publish(message, timestamp) for message in messages]

    def _publish(self, message: Outgoing, timestamp: float) -> PublishError | None:
        message_fields = {"name": message.name, "message_id": message.message_id}
        if self._broker.down:
            return Unavailable(f"{self._broker.describe()} cannot be reached", **message_fields)
        if message.delay > 0:
            return Rejected(f"delay={message.delay}: this broker has no delayed publishing", **message_fields)
        if any(value is None for _, value in message.headers.pairs):
            return Rejected("a header without a value cannot travel on this broker", **message_fields)
        if not self._broker.route(message, timestamp):
            return Unroutable("no group has subscribed, and this broker keeps nothing for later", **message_fields)
        return None

    async def check(self) -> Health:
        self.require_open()
        return Health(False, "cannot be reached") if self._broker.down else Health(True)

    async def close(self) -> None:
        for source in self._sources:
            await source.close()
        self.closed = True


class PushDelivery(Delivery, gc=False, kw_only=True):
    """A pushed message.

    Tags start again on each channel, so `tag` is valid only on the channel with the number `epoch`.
    """

    epoch: int
    tag: int


class PushSource(Source):
    """Consumes one queue over one channel at a time, and buffers pushed messages until they are fetched.

    `_in_flight` has every unsettled tag of the current channel in rising order, fetched or buffered. All tags before
    the first one are settled, so one acknowledgement with AMQP's ``multiple`` flag can cover them.
    """

    def __init__(self, connection: PushConnection, broker: PushBroker, subscription: Subscription) -> None:
        self._connection = connection
        self._broker = broker
        self._subscription = subscription
        self._queue = broker.declare(subscription.name, subscription.group)
        self._channel: Channel | None = None  # None before `reopen`, and after it has broken or closed
        self._epoch = 0  # the number of the current channel
        self._buffer: deque[PushDelivery] = deque()  # pushed, but not fetched yet
        self._in_flight: dict[int, PushDelivery] = {}
        self._waiter: asyncio.Future[None] | None = None  # what a `fetch` without messages waits for
        self._stopped = False
        self._closed = False

    async def reopen(self) -> None:
        self._connection.require_open()
        self._broker.require_up()
        if self._channel is None and not self._stopped:
            self._epoch += 1
            # Count the epoch first, because messages are pushed before `channel` returns.
            self._channel = self._broker.channel(
                self._queue, self._subscription.prefetch, self._on_message, self._on_channel_broken
            )

    # The channel's callbacks. Neither may suspend or raise.

    def _on_message(self, tag: int, item: QueuedMessage) -> None:
        message = item.message
        delivery = PushDelivery(
            name=message.name,
            body=message.body,
            message_id=message.message_id,
            key=message.key,
            timestamp=item.timestamp,
            raw_headers=message.headers,
            epoch=self._epoch,
            tag=tag,
        )
        self._in_flight[tag] = delivery
        self._buffer.append(delivery)
        self._wake()

    def _on_channel_broken(self) -> None:
        self._channel = None
        self._lose_in_flight()
        self._wake()

    def _lose_in_flight(self) -> None:
        for delivery in self._in_flight.values():
            delivery.lost = True
        self._in_flight.clear()
        self._buffer.clear()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    # Reading

    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        while True:
            self._connection.require_open()
            if self._stopped:
                return ()
            if self._buffer:
                return self._take_buffered(limit, max_bytes)
            if self._channel is None:
                raise BrokerUnavailable(f"{self._subscription!r}: the channel was closed by the server")
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter

    def _take_buffered(self, limit: int, max_bytes: int) -> list[PushDelivery]:
        taken: list[PushDelivery] = []
        while self._buffer and len(taken) < limit:
            max_bytes -= len(self._buffer[0].body)
            if max_bytes < 0 and taken:
                break
            taken.append(self._buffer.popleft())
        return taken

    # Settling

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        self._connection.require_open()
        for settlement in settlements:
            if not isinstance(settlement.outcome, Ack | Drop) and settlement.outcome is not RELEASE:
                raise Unsupported(f"this broker cannot settle with {settlement.outcome!r}")
        errors: list[SettleError] = []
        tags_to_ack: list[int] = []
        for settlement in settlements:
            delivery = settlement.delivery
            assert isinstance(delivery, PushDelivery)
            if (
                delivery.epoch != self._epoch
                or self._in_flight.pop(delivery.tag, None) is None
                or self._channel is None
            ):
                errors.append(StaleDelivery(delivery, "settled already, or its channel is gone"))
            elif settlement.outcome is RELEASE:
                self._channel.requeue(delivery.tag)
            else:
                tags_to_ack.append(delivery.tag)
        self._acknowledge(tags_to_ack)
        return errors

    def _acknowledge(self, tags: list[int]) -> None:
        """Acknowledge the `tags` below the first unsettled tag with one frame, and each later one with its own."""
        if not tags or self._channel is None:
            return
        tags.sort()
        first_unsettled = next(iter(self._in_flight), tags[-1] + 1)
        in_one_frame = [tag for tag in tags if tag < first_unsettled]
        if in_one_frame:
            self._channel.ack(in_one_frame[-1], multiple=True)
        for tag in tags[len(in_one_frame) :]:
            self._channel.ack(tag, multiple=False)

    async def flush(self, deadline: float) -> None:
        self._connection.require_open()
        if self._channel is not None:
            try:
                async with asyncio.timeout_at(deadline):
                    await self._channel.written()
            except TimeoutError:
                pass  # the contract allows waiting only until the deadline

    # Stopping

    async def stop(self) -> None:
        """Stop consuming, and requeue at once the messages that were pushed but not fetched.

        They will not be handled here.
        """
        self._stopped = True
        if self._channel is not None:
            self._channel.cancel()
            for delivery in self._buffer:
                del self._in_flight[delivery.tag]
                self._channel.requeue(delivery.tag)
        self._buffer.clear()
        self._wake()

    async def close(self) -> None:
        if self._closed:
            return
        await self.stop()
        self._closed = True
        channel = self._channel
        self._channel = None
        self._lose_in_flight()
        if channel is not None:
            channel.close()

    def health(self) -> Health:
        return Health(True) if self._channel is not None else Health(False, "no channel")

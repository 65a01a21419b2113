"""Queues and channels of `PushBroker`, the synthetic broker that behaves like RabbitMQ.

A `Channel` plays both the client and the server. The server pushes messages, each with a *delivery tag*, up to the
consumer's *window* (its prefetch count). The client's acknowledgements are *frames*, which reach the server one
iteration of the event loop later. So a test can break the channel while they are on their way.
"""

import asyncio
from bisect import insort
from collections import deque
from collections.abc import Callable, Sequence
from typing import Protocol

import msgspec

from streamfw.message import Outgoing


class QueuedMessage(msgspec.Struct, frozen=True, gc=False):
    """One message in one queue.

    `seq` is its number in publish order, by which a requeued message regains its position.
    """

    seq: int
    message: Outgoing
    timestamp: float


class Queue:
    """Messages in order, and the channels that consume them round-robin."""

    def __init__(self) -> None:
        self.messages: deque[QueuedMessage] = deque()
        self.consumers: deque[Channel] = deque()

    def push(self) -> None:
        """Push as many messages as the consumers' windows allow."""
        while self.messages:
            channel = next((consumer for consumer in self.consumers if len(consumer.unacked) < consumer.window), None)
            if channel is None:
                return
            # Move the channel to the end, for the round-robin.
            self.consumers.remove(channel)
            self.consumers.append(channel)
            channel.deliver(self.messages.popleft())

    def requeue(self, items: Sequence[QueuedMessage]) -> None:
        for item in items:
            insort(self.messages, item, key=lambda queued: queued.seq)
        self.push()


class ChannelOwner(Protocol):
    """What a channel needs from its broker. The channel adds each acknowledgement that it writes to `frames`."""

    frames: int

    def forget(self, channel: Channel) -> None:
        """Remove a channel that has ended."""


class Channel:
    """Both ends of a channel, the client's and the server's.

    Delivery tags start at 1. `window` limits the unacknowledged messages. The client's frames are buffered, and the
    server reads them once per iteration of the event loop.
    """

    def __init__(
        self,
        broker: ChannelOwner,
        queue: Queue,
        window: int,
        receive: Callable[[int, QueuedMessage], None],
        broken: Callable[[], None],
    ) -> None:
        self.window = window
        self.unacked: dict[int, QueuedMessage] = {}  # by tag
        self.open = True
        self._broker = broker
        self._queue = queue
        self._on_message = receive
        self._on_broken = broken
        self._last_tag = 0
        # The frames on their way to the server. Each is the function that the server runs when it reads the frame.
        self._unread_frames: list[Callable[[], None]] = []

    def deliver(self, item: QueuedMessage) -> None:
        self._last_tag += 1
        self.unacked[self._last_tag] = item
        self._on_message(self._last_tag, item)

    # The client's frames

    def ack(self, tag: int, *, multiple: bool) -> None:
        """Acknowledge `tag`, with `multiple` also all before it. An unknown tag is a protocol error, which would end a
        real channel."""
        self._broker.frames += 1
        self._write(lambda: self._on_ack(tag, multiple))

    def requeue(self, tag: int) -> None:
        self._write(lambda: self._on_requeue(tag))

    async def written(self) -> None:
        """Wait until the server has read everything written before."""
        read = asyncio.Event()
        self._write(read.set)
        await read.wait()

    def _write(self, frame: Callable[[], None]) -> None:
        if not self._unread_frames:
            asyncio.get_running_loop().call_soon(self._read_frames)
        self._unread_frames.append(frame)

    # The server's side

    def _read_frames(self) -> None:
        frames = self._unread_frames
        self._unread_frames = []
        for frame in frames:
            frame()
        if self.open:
            self._queue.push()

    def _on_ack(self, tag: int, multiple: bool) -> None:
        for acked_tag in [unacked_tag for unacked_tag in self.unacked if unacked_tag <= tag] if multiple else [tag]:
            del self.unacked[acked_tag]

    def _on_requeue(self, tag: int) -> None:
        self._queue.requeue([self.unacked.pop(tag)])

    def cancel(self) -> None:
        """Cancel the consumer: push nothing more. Unacknowledged messages stay with this channel."""
        if self in self._queue.consumers:
            self._queue.consumers.remove(self)

    def close(self) -> None:
        """Close properly: written frames are read first."""
        if self.open:
            self._read_frames()
            self._shut_down()

    def break_off(self) -> None:
        """Break the connection: unread frames are lost."""
        if self.open:
            self._shut_down()
            self._on_broken()

    def _shut_down(self) -> None:
        self.open = False
        self.cancel()
        self._broker.forget(self)
        items = list(self.unacked.values())
        self.unacked = {}
        self._unread_frames.clear()
        self._queue.requeue(items)

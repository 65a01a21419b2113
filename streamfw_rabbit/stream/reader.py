"""Reads a stream over a channel, and holds the group's lock.

Facts about the server (3.10.8; also 4.0.5 and 4.3.6 unless noted; https://www.rabbitmq.com/docs/streams):

- A consumer needs a prefetch and acknowledgements. Without acknowledgements, the server closes the whole *connection*
  (540). Before 4.0 it also did for ``basic.nack``, and before 4.3 for an invalid offset (541). An acknowledgement
  settles nothing. It only allows one more message.
- The server sends whole chunks, so more than the prefetch. Of the first chunk, it leaves out messages below the
  requested offset.
- Offsets have gaps, because the log has other entries as well.
- A consumer with an offset behind the end waits for it, without an error.
- ``queue.declare`` returns a number of messages that is some seconds old. It does not tell the end, but a number above
  0 means that the stream is not empty.

In a cluster, the reader sees its own node's replica, which may lag. So a start at the end may get older messages.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from typing import Final

import msgspec

from streamfw.errors import BrokerError, BrokerUnavailable
from streamfw_rabbit.amqp.channel import Channel, FieldValue, RawDelivery
from streamfw_rabbit.amqp.supervisor import ServerConnection
from streamfw_rabbit.errors import ChannelGone, Closed, NotFound

from .stream import LOCK_TAG, OFFSET, Start

_EMPTY: Final = 0.25  # seconds without an answer until a stream that looks empty counts as empty
_WHOLE: Final = 10_000  # more than the number of messages in a chunk
_EPOCH: Final = datetime(1970, 1, 1, tzinfo=UTC)  # AMQP has no earlier times
_ACCESS_REFUSED = 403
_LOCKED = 405


class Survey(msgspec.Struct, frozen=True):
    """Where a stream begins and ends: its first offset, the first one of the last chunk, and the one behind the last
    message. `at`: the offset of a time. All None: the stream is empty.

    These are from the node's own replica. `count` is the leader's number of entries, some seconds ago.
    """

    first: int | None = None
    last: int | None = None
    end: int | None = None
    at: int | None = None
    count: int = 0

    def resolve(self, start: Start) -> int:
        """Return the offset of a start position. For an empty stream it is 0, so that no new message is skipped."""
        if self.first is None or self.last is None or self.end is None:
            return 0
        if isinstance(start, int):
            return max(self.first, min(start, self.end))
        if isinstance(start, datetime):
            return self.end if self.at is None else self.at
        return {"first": self.first, "last": self.last, "next": self.end}[start]


async def survey(connection: ServerConnection, stream: str, start: Start = "next", timeout: float = 10.0) -> Survey:
    """Find out where a stream begins and ends, and the offset of `start` if that is a time. Raises a `BrokerError`."""
    async with connection.declarations(f"looking at stream {stream!r}") as library:
        told = await library.queue_declare(stream, passive=True)
    count = 0 if told is None else told.message_count or 0
    channel = await connection.channel(timeout=timeout)
    try:
        async with asyncio.timeout(timeout + _EMPTY):
            found = await _looked(channel, stream, start, may_be_empty=not count)
    except TimeoutError:
        raise BrokerUnavailable(f"stream {stream!r}: nothing of it came within {timeout:g} s") from None
    finally:
        await channel.close()
    if found["last"]:
        return Survey(
            first=min(found["first"], default=found["last"][0]),
            last=found["last"][0],
            end=found["last"][-1] + 1,
            at=min(found["at"], default=None),
            count=count,
        )
    return Survey()


async def _looked(channel: Channel, stream: str, start: Start, may_be_empty: bool) -> dict[str, list[int]]:
    """Return the first offsets of consumers with different starts. The server serves all consumers of a channel in one
    go, so when the last chunk has arrived, the others are complete."""
    came = asyncio.Event()
    channel.on_delivery = came.set
    await channel.qos(1)
    await channel.consume(stream, "first", arguments={OFFSET: "first"})
    if isinstance(start, datetime):
        await channel.consume(stream, "at", arguments={OFFSET: max(start, _EPOCH).replace(microsecond=0)})
    await channel.qos(_WHOLE)
    await channel.consume(stream, "last", arguments={OFFSET: "last"})
    found: dict[str, list[int]] = {"first": [], "at": [], "last": []}
    while not found["last"]:
        if not channel.inbox:
            with suppress(TimeoutError):
                async with asyncio.timeout(_EMPTY):
                    await came.wait()
        came.clear()
        await channel.qos(1)  # the answer comes after everything that was sent before, also if this process was slow
        for raw in channel.take():
            if (offset := offset_of(raw)) is not None:
                found[raw.consumer_tag].append(offset)
        if may_be_empty and not any(found.values()):
            break
    return found


def offset_of(raw: RawDelivery) -> int | None:
    """Return the offset of a message, or None if it cannot be read."""
    try:
        offset = raw.properties.headers.get(OFFSET)
    except ValueError:
        return None
    return offset if type(offset) is int else None


class Reader:
    """The channel that reads a stream for a group. Create it with `locked`, and call `begin` to start.

    The lock is an exclusive queue with a consumer on the same channel. When the channel ends for any reason, another
    reader can get the lock at once.

    `ended` is called once with the reason when reading stops. `wake` is called when messages have arrived. Both are
    called directly by the channel.
    """

    def __init__(self, channel: Channel, stream: str, prefetch: int) -> None:
        self.why: str | None = None
        """Why it has ended."""
        self.gone = False
        """The server has ended the consumer: the stream was deleted, or moved."""
        self.ended: Callable[[], None] = lambda: None
        self.wake: Callable[[], object] = lambda: None
        self._channel = channel
        self._stream = stream
        self._prefetch = prefetch
        self._tag = ""
        self._flows = False
        self._buffer: list[RawDelivery] = []
        # Messages since the last acknowledgement, and the last tag.
        self._taken = 0
        self._latest = 0

    @classmethod
    async def locked(
        cls, connection: ServerConnection, stream: str, lock: str, prefetch: int, timeout: float
    ) -> Reader | None:
        """Take the lock and return a reader, or None if another process has it. Raises a `BrokerError`."""
        doing = f"locking the group's reader by queue {lock!r}"
        try:
            async with connection.declarations(doing) as library:
                await library.queue_declare(lock, exclusive=True, auto_delete=True)
        except ChannelGone as error:
            if error.closed.code == _LOCKED:
                return None
            raise
        channel = await connection.channel(timeout=timeout)
        try:
            reader = cls(channel, stream, prefetch)
            await channel.consume(lock, LOCK_TAG, no_ack=True, exclusive=True)
        except BaseException as error:
            await channel.close()
            if isinstance(error, ChannelGone) and error.closed.code == _ACCESS_REFUSED:
                return None  # held by another source of the same connection
            if isinstance(error, NotFound):
                return None  # that source has just closed, and its queue was deleted
            raise
        channel.on_closed = reader._closed
        channel.on_cancelled = reader._cancelled
        if channel.closed is not None:
            raise ChannelGone(channel.closed, doing)
        return reader

    async def begin(self, at: int) -> None:
        """Start reading at an offset. Raises a `BrokerError`."""
        self._raise_if_ended()
        channel = self._channel
        self._tag = f"{self._stream[:100]}-{secrets.token_hex(4)}"
        channel.on_delivery = self._delivered
        await channel.qos(self._prefetch)
        arguments: dict[str, FieldValue] = {OFFSET: at}
        await channel.consume(self._stream, self._tag, arguments=arguments)
        await channel.forbid_restart()
        self._raise_if_ended()
        self._flows = True

    async def pause(self) -> None:
        """Stop reading until `begin` is called. Messages that were not taken are dropped. Raises a `BrokerError`."""
        self._raise_if_ended()
        if self._flows:
            self._flows = False
            await self._channel.cancel(self._tag)
        self._buffer += self._channel.take()
        self._note(self._buffer)
        self._buffer.clear()
        self._acknowledge()

    def _raise_if_ended(self) -> None:
        if self.why is not None:
            raise BrokerUnavailable(f"reading stream {self._stream!r}: {self.why}")

    # Callbacks of the channel

    def _delivered(self) -> None:
        self.wake()

    def _closed(self, closed: Closed) -> None:
        self._end(str(closed))

    def _cancelled(self, tag: str) -> None:
        if tag == self._tag:
            self.gone = True
            self._end(f"the server ended the consumer of stream {self._stream!r}: it was deleted, or moved")
        else:
            self._end("the server ended the group's lock")

    def _end(self, why: str) -> None:
        if self.why is None:
            self.why = why
            self._buffer.clear()
            self.ended()

    # Taking messages

    @property
    def waiting(self) -> int:
        """The number of messages that were not taken."""
        return len(self._buffer) + (len(self._channel.inbox) if self.why is None else 0)

    @property
    def at_the_end(self) -> bool:
        """Whether everything that the prefetch allows has arrived or was not available."""
        return self.waiting + self._taken < self._prefetch

    def take(self, limit: int, max_bytes: int) -> Sequence[RawDelivery]:
        """Return the next messages in order: at most `limit`, with about `max_bytes` in total, but at least one."""
        if self.why is not None or not self._flows:
            return ()
        if not self._buffer:
            self._buffer = self._channel.take()
        count = 0
        for raw in self._buffer[:limit]:
            max_bytes -= len(raw.body)
            if max_bytes < 0 and count:
                break
            count += 1
        taken = self._buffer[:count]
        del self._buffer[:count]
        if taken:
            self._note(taken)
            if not self._buffer or self._taken * 2 >= self._prefetch:
                self._acknowledge()
        return taken

    def _note(self, taken: Sequence[RawDelivery]) -> None:
        self._taken += len(taken)
        for raw in reversed(taken):
            # Not for messages that were published to the lock's queue, which has no acknowledgements.
            if raw.consumer_tag == self._tag:
                self._latest = raw.tag
                break

    def _acknowledge(self) -> None:
        if self._taken:
            self._taken = 0
            self._channel.ack(self._latest, multiple=True)

    async def close(self, why: str = "closed by us") -> None:
        """Release the lock and close the channel. The lock comes first, because the channel closes slowly. Never
        raises."""
        self._end(why)
        try:
            await self._channel.cancel(LOCK_TAG)
        except BrokerError:
            pass  # the channel has already ended
        await self._channel.close()

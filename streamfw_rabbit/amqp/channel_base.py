"""The part that both channel implementations share: publishes and their answers, calls that survive cancellation, and
closing."""

from __future__ import annotations

import asyncio
import itertools
import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Sequence
from typing import Any, ClassVar, Final, Protocol, TypeVar

import aiormq
from pamqp import commands
from pamqp.frame import marshal

from streamfw.contracts.supervisor import Supervisor
from streamfw_rabbit.errors import DRIVER_ERRORS, ChannelGone, Closed, closing_error, reason

from . import frame_writer as _frames
from . import properties as _content
from .channel import NACKED, OPEN, ChannelCounters, FieldTable, Properties, RawDelivery, Receipts, Returned, Transport

T = TypeVar("T")
log = logging.getLogger("streamfw.rabbit")
_channel_ids: Final = itertools.count(1)

# Seconds between the last acknowledgement and closing a channel. If both are sent together, a quorum queue sometimes
# misses the acknowledgement. After a quarter of a second, none was missed in our measurements.
_LINGER: Final = 0.25
_CLOSE_TIMEOUT: Final = 5.0


def told(callback: Callable[..., None] | None, *arguments: object) -> None:
    """Call a listener, and log its exceptions. In a protocol callback they would cost the connection."""
    if callback is not None:
        try:
            callback(*arguments)
        except Exception:
            log.exception("a callback of a RabbitMQ channel failed: %r", callback)


async def finished(call: Coroutine[Any, Any, T], calls: Supervisor) -> T:
    """Finish a call of aiormq even if the caller is cancelled.

    When aiormq closes a connection, its calls end with `CancelledError`. That becomes a `ConnectionError`, because the
    caller was not cancelled.
    """
    task = calls.call("calling RabbitMQ", call)
    await asyncio.wait({task})
    if task.cancelled():
        raise ConnectionError("the connection was closed during the call")
    return task.result()


class ConnectionState(Protocol):
    """What every channel reads from its connection. `ServerConnection` describes these attributes."""

    frame_max: int
    tasks: Supervisor
    server_version: tuple[int, ...]
    blocked_since: float | None
    closed: Closed | None


class BaseChannel(ABC):
    """A `Channel` on top of an aiormq channel (`library`), which handles AMQP's synchronous calls. The derived class
    reads and writes frames. It calls `_confirmed`, `_was_returned` and `_ended`, and implements `_send`."""

    transport: ClassVar[Transport]

    def __init__(self, connection: ConnectionState, library: aiormq.Channel, confirms: bool) -> None:
        self.library = library
        self.number = library.number
        self.channel_id = next(_channel_ids)
        self.closed: Closed | None = None
        self.on_closed: Callable[[Closed], None] | None = None
        self.counters = ChannelCounters()
        self.on_delivery: Callable[[], None] | None = None
        self.on_cancelled: Callable[[str], None] | None = None
        self.on_silence: Callable[[], None] | None = None
        self.on_answers: Callable[[], None] | None = None
        self.unconfirmed_bytes = 0
        self._connection = connection
        self.tasks = connection.tasks
        self._frame_max = connection.frame_max
        self._loop = asyncio.get_running_loop()
        self._confirms = confirms
        self._transacts = False
        self._sequence = 0
        # By sequence number: the receipts, the index in them, and the size of the body.
        self._pending: dict[int, tuple[Receipts, int, int]] = {}
        self._returned: dict[int, Returned] = {}
        self._closing: asyncio.Task[None] | None = None
        self._settled_at = float("-inf")
        self._when_closed: asyncio.Future[None] = self._loop.create_future()

    def __repr__(self) -> str:
        return (
            f"<{type(self).__name__} {self.number} epoch {self.channel_id}{f' ({self.closed})' if self.closed else ''}>"
        )

    # Implemented by the derived class

    @property
    @abstractmethod
    def inbox(self) -> list[RawDelivery]: ...

    @abstractmethod
    def take(self) -> list[RawDelivery]: ...

    @abstractmethod
    def _send(self, data: bytes) -> None:
        """Schedule a write for the end of this iteration of the event loop."""

    @abstractmethod
    async def _flushed(self) -> None:
        """Write at once, and wait until it is sent."""

    # Calls

    async def open(self) -> None:
        await self._call("opening a channel", self.library.open())

    async def qos(self, prefetch: int) -> None:
        await self._call("setting the prefetch", self.library.basic_qos(prefetch_count=prefetch))

    async def forbid_restart(self) -> None:
        if () < self._connection.server_version < (3, 13):
            await self._call("setting a shared prefetch", self.library.basic_qos(prefetch_count=65535, global_=True))

    async def consume(
        self,
        queue: str,
        consumer_tag: str,
        *,
        arguments: FieldTable | None = None,
        no_ack: bool = False,
        exclusive: bool = False,
    ) -> None:
        call = self.library.basic_consume(
            queue,
            _not_called,
            no_ack=no_ack,
            exclusive=exclusive,
            arguments=dict(arguments or {}),
            consumer_tag=consumer_tag,
        )
        doing = f"consuming from {queue!r}"
        try:
            await self._call(doing, call)
        except ValueError as error:  # pamqp checks names more strictly than the server does
            raise ValueError(f"{doing}: {error}") from error

    async def cancel(self, consumer_tag: str) -> None:
        await self._call("ending a consumer", self.library.basic_cancel(consumer_tag))

    async def _call(self, doing: str, call: Coroutine[Any, Any, object]) -> None:
        if self.closed is not None:
            call.close()
            raise ChannelGone(self.closed, doing)
        try:
            await finished(call, self.tasks)
        except DRIVER_ERRORS as error:
            raise closing_error(self.closed or self._connection.closed or reason(error), doing) from error

    # Settling

    def ack(self, tag: int, multiple: bool = False) -> bool:
        return self._settle(_frames.ack_frame(self.number, tag, multiple))

    def nack(self, tag: int, multiple: bool = False, requeue: bool = True) -> bool:
        return self._settle(_frames.nack_frame(self.number, tag, multiple, requeue))

    def reject(self, tag: int, requeue: bool = True) -> bool:
        return self._settle(_frames.reject_frame(self.number, tag, requeue))

    def _settle(self, frame: bytes) -> bool:
        if self.closed is not None:
            self.counters.late += 1
            return False
        self.counters.acks += 1
        self._settled_at = self._loop.time()
        self._send(frame)
        return True

    async def commit(
        self, acknowledged: Sequence[tuple[int, bool]], *, park: bool, rejected: Sequence[int] = ()
    ) -> None:
        # The rollback withdraws what was parked. Without it, the commit would end unhandled messages.
        first = commands.Tx.Rollback() if self._transacts else commands.Tx.Select()
        self._transacts = True
        frames = [marshal(first, self.number)]
        frames += [_frames.reject_frame(self.number, tag, False) for tag in rejected]
        frames += [_frames.ack_frame(self.number, tag, multiple) for tag, multiple in acknowledged]
        frames.append(marshal(commands.Tx.Commit(), self.number))
        if park:
            frames.append(marshal(commands.Basic.Ack(0, multiple=True), self.number))
        await self._call("acknowledging", self._settle_with_answers(b"".join(frames), answers=2))

    async def _settle_with_answers(self, frames: bytes, answers: int) -> None:
        library = self.library
        async with library.lock:
            if not self._settle(frames):
                raise ConnectionError("the channel was closed")
            for _ in range(answers):
                if library.is_closed:  # before aiormq 7, a task that begins after the close would never end
                    raise ConnectionError("the channel was closed")
                await library.create_task(library.rpc_frames.get())  # a task of aiormq, which ends with the channel
                library.rpc_frames.task_done()

    # Publishing

    @property
    def unconfirmed(self) -> int:
        return len(self._pending)

    @property
    def blocked(self) -> bool:
        return self._connection.blocked_since is not None

    def publish(
        self,
        exchange: str,
        routing_key: str,
        properties: Properties,
        body: bytes,
        receipts: Receipts,
        place: int = 0,
        *,
        mandatory: bool = True,
    ) -> int:
        self._check_publish()
        if receipts.answers[place] is not OPEN:
            raise ValueError(f"place {place} of the receipts has its answer already")
        sequence = self._sequence + 1
        # Only mandatory messages can be returned.
        encoded = _content.encode(properties, sequence if mandatory else None)
        data = _frames.publish_frames(self.number, exchange, routing_key, encoded, body, self._frame_max, mandatory)
        self._publish(sequence, data, receipts, place, len(body))
        return sequence

    def publish_plain(
        self, exchange: str, routing_key: str, identity: str, stamp: int, body: bytes, receipts: Receipts
    ) -> int:
        if self.closed is not None or not self._confirms:
            self._check_publish()
        sequence = self._sequence + 1
        frames = _frames.plain_frames(
            self.number, exchange, routing_key, identity, stamp, sequence, body, self._frame_max
        )
        self._publish(sequence, frames, receipts, 0, len(body))
        return sequence

    def _check_publish(self) -> None:
        if self.closed is not None:
            raise ChannelGone(self.closed, "publishing")
        if not self._confirms:
            raise RuntimeError("publishing needs a channel that was opened with confirms=True")

    def _publish(self, sequence: int, frames: bytes, receipts: Receipts, place: int, size: int) -> None:
        self._sequence = sequence
        self._pending[sequence] = (receipts, place, size)
        self.unconfirmed_bytes += size
        self.counters.publishes += 1
        self._send(frames)

    def let_go(self) -> int:
        for sequence in (gone := [n for n, (to, place, _) in self._pending.items() if to.answers[place] is not OPEN]):
            self.unconfirmed_bytes -= self._pending.pop(sequence)[2]
        return len(gone)

    def _was_returned(self, returned: Returned, sequence: int | None) -> None:
        """The confirm of a returned message comes after the return, and sets its answer."""
        self.counters.returns += 1
        if sequence in self._pending:
            self._returned[sequence] = returned

    def _confirmed(self, tag: int, multiple: bool, ok: bool) -> None:
        self.counters.confirms += 1
        pending = self._pending
        if not multiple:
            self._answer(tag, ok)
            return
        tags = []
        for sequence in pending:
            if sequence > tag > 0:  # 0 means all of them
                break
            tags.append(sequence)
        if self._returned or not ok:
            for sequence in tags:
                self._answer(sequence, ok)
            return
        for sequence in tags:  # like `_answer`
            receipts, place, size = pending.pop(sequence)
            self.unconfirmed_bytes -= size
            receipts.answer(place, None)

    def _answer(self, sequence: int, ok: bool) -> None:
        found = self._pending.pop(sequence, None)
        if found is None:
            return
        receipts, place, size = found
        self.unconfirmed_bytes -= size
        returned = self._returned.pop(sequence, None) if self._returned else None
        receipts.answer(place, (returned if ok else NACKED))

    # Closing

    def _ended(self, closed: Closed) -> None:
        """Mark the channel as closed. The order is described at the top of the `channel` module."""
        if self.closed is not None:
            return
        self.closed = closed
        self._when_closed.set_result(None)
        pending = self._pending
        self._pending = {}
        self._returned.clear()
        self.unconfirmed_bytes = 0
        for receipts, place, _ in pending.values():
            receipts.answer(place, closed)
        told(self.on_closed, closed)

    async def flush(self) -> None:
        if self.closed is None:
            await self._flushed()

    async def close(self) -> None:
        if self._closing is None:
            self._closing = self.tasks.spawn("closing a channel", self._close())
        await asyncio.wait({self._closing})

    async def _close(self) -> None:
        try:
            async with asyncio.timeout(_CLOSE_TIMEOUT):
                if self.closed is None:
                    await self._flushed()
                recent = self._settled_at + _LINGER - self._loop.time()
                if self.closed is None and recent > 0:
                    await asyncio.wait({self._when_closed}, timeout=recent)
                if self.closed is None:
                    await finished(self.library.close(), self.tasks)
        except DRIVER_ERRORS as error:
            log.debug("closing %r: %r", self, error)
        self._ended(Closed("local"))


async def _not_called(message: object) -> None:
    """aiormq requires a callback per consumer. It is never called."""

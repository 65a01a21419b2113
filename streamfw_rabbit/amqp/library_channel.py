"""The aiormq transport: a connection and channel whose frames are all read and written by aiormq (*the library*).

``transport="aiormq"`` selects it. It is also the fallback for the fast transport (`fast_channel`), and the tests
compare both.

Reading: aiormq's connection reader awaits ``channel.frames.put`` for every frame of a channel. `_FrameQueue` replaces
that queue. It assembles deliveries and handles returns and confirms at once, and passes on only the other frames, such
as replies to calls. So a delivery costs no task and wakes none.

Writing: the frames of one iteration of the event loop are joined into one entry of aiormq's write queue.
"""

from __future__ import annotations

import asyncio
from typing import Any, ClassVar, cast

import aiormq
from aiormq.abc import ChannelFrame
from pamqp import commands
from pamqp.body import ContentBody
from pamqp.header import ContentHeader

from streamfw_rabbit.errors import CloseReason, close_reason_of

from .channel import Properties, RawDelivery, Returned, Transport
from .channel_base import BaseChannel, call_listener
from .connection import ServerConnection, WriteQueue
from .field_tables import SEQUENCE_HEADER
from .field_tables import read_sequence as sequence_in
from .frame_reader import DamagedHeader, properties_of
from .properties import header_table


class LibraryDelivery(RawDelivery):
    """A `RawDelivery` made of frames that pamqp has decoded."""

    __slots__ = ("_frame", "_header", "body", "redelivered", "tag")
    tag: int
    redelivered: bool
    body: bytes

    def __init__(self, tag: int, frame: commands.Basic.Deliver, header: ContentHeader, body: bytes) -> None:
        self.tag = tag
        self.body = body
        self.redelivered = frame.redelivered is True
        self._frame = frame
        self._header = header

    @property
    def consumer_tag(self) -> str:
        return self._frame.consumer_tag or ""

    @property
    def exchange(self) -> str:
        return self._frame.exchange or ""

    @property
    def routing_key(self) -> str:
        return self._frame.routing_key or ""

    @property
    def properties(self) -> Properties:
        return properties_of(self._header)

    def __repr__(self) -> str:
        return f"LibraryDelivery(tag={self.tag}, {len(self.body)} bytes)"


class _FrameQueue(asyncio.Queue[Any]):
    """See the top of the module. It is an unbounded queue, because aiormq's channel reads the other frames from it.

    `put` must not block or raise, because that would stop the connection's reader.
    """

    def __init__(self, channel: LibraryChannel) -> None:
        super().__init__()
        self._channel = channel
        # The method whose content is being read.
        self._open_method: commands.Basic.Deliver | commands.Basic.Return | None = None
        self._header: ContentHeader | None = None
        self._body_parts: list[bytes] = []
        self._received_size = 0

    async def put(self, item: tuple[int, Any]) -> None:
        """Handle one frame of the channel. `item` has its size and the decoded frame.

        A message arrives as a method (Deliver or Return), a content header, and body frames.
        """
        frame = item[1]
        frame_type = type(frame)
        if frame_type is ContentBody and self._open_method is not None:
            self._on_body(frame.value or b"")
        elif (frame_type is ContentHeader or frame_type is DamagedHeader) and self._open_method is not None:
            self._on_header(frame)
        elif frame_type is commands.Basic.Deliver or frame_type is commands.Basic.Return:
            self._open_method = frame
        elif frame_type is commands.Basic.Ack or frame_type is commands.Basic.Nack:
            self._channel.add_confirm(frame.delivery_tag, bool(frame.multiple), frame_type is commands.Basic.Ack)
        else:
            self._pass_to_library(frame, item)

    def _pass_to_library(self, frame: Any, item: tuple[int, Any]) -> None:
        """Queue a frame for aiormq's channel. A close or a cancelled consumer is also reported at once."""
        if type(frame) is commands.Channel.Close:
            self._channel._mark_closed(CloseReason("channel", frame.reply_code or 0, frame.reply_text or ""))
        elif type(frame) is commands.Basic.Cancel:
            call_listener(self._channel.on_cancelled, frame.consumer_tag or "")
        self.put_nowait(item)

    def _on_header(self, header: ContentHeader) -> None:
        self._header = header
        self._body_parts = []
        self._received_size = 0
        if not header.body_size:
            self._finish_message(b"")

    def _on_body(self, part: bytes) -> None:
        header = self._header
        assert header is not None
        self._body_parts.append(part)
        self._received_size += len(part)
        if self._received_size >= header.body_size:
            self._finish_message(self._body_parts[0] if len(self._body_parts) == 1 else b"".join(self._body_parts))

    def _finish_message(self, body: bytes) -> None:
        """Pass on the delivery or return whose body is complete."""
        frame = self._open_method
        header = self._header
        self._open_method = None
        self._header = None
        assert header is not None
        if isinstance(frame, commands.Basic.Deliver):
            self._channel.add_delivery(LibraryDelivery(frame.delivery_tag or 0, frame, header, body))
        elif frame is not None:
            # A return. Our own header in the message tells which publish it was.
            sequence = (header.properties.headers or {}).get(SEQUENCE_HEADER)
            if isinstance(header, DamagedHeader):
                sequence = sequence_in(header_table(header.raw))
            returned = Returned(frame.reply_code or 0, frame.reply_text or "")
            self._channel._on_return(returned, sequence if isinstance(sequence, int) else None)


class LibraryChannel(BaseChannel):
    """A `Channel` whose frames go through aiormq's reader and writer."""

    transport: ClassVar[Transport] = "aiormq"
    _connection: ServerConnection

    def __init__(self, connection: LibraryConnection, number: int, confirms: bool) -> None:
        library = connection.new_library_channel(number, confirms)
        super().__init__(connection, library, confirms)
        # Replace the queue now. aiormq has created the channel's reader task, but the task has not run yet. Once it
        # runs, it waits on the queue that it finds.
        library.frames = _FrameQueue(self)
        self._write_queue = WriteQueue(connection.library.write_queue, connection.tasks, self._on_library_close)
        library.write_queue = cast("asyncio.Queue[ChannelFrame]", self._write_queue)
        self._inbox: list[RawDelivery] = []
        self._write_buffer: list[bytes] = []
        self._slow_flush_task: asyncio.Task[None] | None = None  # runs while aiormq's queue is full
        self._is_flush_scheduled = False
        self._is_notify_scheduled = False

    @property
    def inbox(self) -> list[RawDelivery]:
        return self._inbox

    def take(self) -> list[RawDelivery]:
        taken = self._inbox
        self._inbox = []
        return taken

    # Reading

    def add_delivery(self, delivery: LibraryDelivery) -> None:
        self.counters.deliveries += 1
        inbox = self._inbox
        inbox.append(delivery)
        if len(inbox) == 1 and self.closed is None:
            call_listener(self.on_delivery)

    def add_confirm(self, tag: int, multiple: bool, is_ack: bool) -> None:
        self._on_confirm(tag, multiple, is_ack)
        if self.on_confirms is not None and not self._is_notify_scheduled:
            self._is_notify_scheduled = True
            self._loop.call_soon(self._notify_confirms)

    def _notify_confirms(self) -> None:
        self._is_notify_scheduled = False
        call_listener(self.on_confirms)

    # Writing: one entry in aiormq's queue per iteration. The queue holds 10 entries.

    def _send(self, data: bytes) -> None:
        self._write_buffer.append(data)
        if not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        if self.closed is not None or not self._write_buffer:
            self._write_buffer.clear()
            self._is_flush_scheduled = False
            return
        if self._has_confirms:
            # Update the blocked state, because the server announces a block only after a publish.
            self._connection.poll_library()
        try:
            # False: do not close the connection.
            self._write_queue.put_nowait(ChannelFrame(b"".join(self._write_buffer), False))
        except asyncio.QueueFull:
            # Wait for room in a task. Trying again in each iteration would use all CPU while the server does not read.
            self._slow_flush_task = self.tasks.spawn("writing frames", self._flush_when_possible())
            return
        self.counters.writes += 1
        self._write_buffer.clear()
        self._is_flush_scheduled = False

    async def _flush_when_possible(self) -> None:
        # `_is_flush_scheduled` stays true, so that nothing else is written and the order is kept.
        while self._write_buffer and self.closed is None:
            data = b"".join(self._write_buffer)
            self._write_buffer.clear()
            self.counters.writes += 1
            await self._write_queue.put(ChannelFrame(data, False))
        self._is_flush_scheduled = False

    async def _flush_now(self) -> None:
        """Move all buffered frames into aiormq's queue, and wait until they are sent or the channel has ended."""
        if self._slow_flush_task is not None and not self._slow_flush_task.done():
            await asyncio.wait({self._slow_flush_task})
        if self._is_flush_scheduled:
            self._flush()
        # `_flush` may have found the queue full.
        if self._slow_flush_task is not None and not self._slow_flush_task.done():
            await asyncio.wait({self._slow_flush_task})
        draining = self.tasks.call("flushing a channel", self._wait_until_sent())
        try:
            await asyncio.wait((draining, self._closed_future), return_when=asyncio.FIRST_COMPLETED)
        finally:
            draining.cancel()

    async def _wait_until_sent(self) -> None:
        """Wait until aiormq has sent everything that is queued so far."""
        drained: asyncio.Future[None] = self._loop.create_future()
        # An empty entry; aiormq resolves `drained` when it has sent it.
        await self._write_queue.put(ChannelFrame(b"", False, drained))
        await drained

    # Closing

    def _on_library_close(self) -> None:
        """Called when aiormq writes a close."""
        self._mark_closed(CloseReason("local"))

    def _mark_closed(self, closed: CloseReason) -> None:
        super()._mark_closed(closed)
        self._write_buffer.clear()
        if self._slow_flush_task is not None:
            self._slow_flush_task.cancel()
        self._connection.forget_channel(self.number, self)


class LibraryConnection(ServerConnection):
    """A connection whose frames all go through aiormq."""

    transport: ClassVar[Transport] = "aiormq"
    _lost_timer: asyncio.TimerHandle | None = None  # marks the connection as lost if aiormq reports nothing

    def __init__(self, connection: aiormq.Connection, *arguments: Any, **options: Any) -> None:
        super().__init__(connection, *arguments, **options)
        self._protocol.on_lost = self._on_socket_lost
        connection.closing.add_done_callback(self._on_library_closed)

    def make_channel(self, number: int, confirms: bool) -> LibraryChannel:
        return LibraryChannel(self, number, confirms)

    def _on_library_closed(self, closing: asyncio.Future[Any]) -> None:
        if closing.cancelled():
            self.mark_lost("the library closed the connection")
            return
        error = closing.exception()
        if error is None or isinstance(error, asyncio.CancelledError):
            self.mark_lost("the library closed the connection")  # also if the server stopped responding
        else:
            self.mark_closed(close_reason_of(error))

    def _on_socket_lost(self, text: str) -> None:
        """Mark the connection as lost after half a second, unless aiormq reports a better reason first.

        aiormq may still have to read a close frame, which says more. It does so at once.
        """
        if self._lost_timer is None:
            self._mark_lost_after(10, text)  # 10 waits of 0.05 s

    def _mark_lost_after(self, steps: int, text: str) -> None:
        """Mark the connection as lost after `steps` short waits.

        One long timer could expire while this process is suspended, before aiormq has had a chance to run. Many short
        ones guarantee it several iterations of the event loop.
        """
        if steps:
            self._lost_timer = self._loop.call_later(0.05, self._mark_lost_after, steps - 1, text)
        else:
            self.mark_lost(text)

    def mark_closed(self, closed: CloseReason) -> None:
        super().mark_closed(closed)
        if self._lost_timer is not None:
            self._lost_timer.cancel()

    def poll_library(self) -> None:
        """Update whether the server blocks publishers.

        aiormq has no flag for that. It only has the coroutine `ready`, which waits while the connection is blocked. So
        this starts the coroutine by hand, and sees whether it finishes without waiting.
        """
        ready = self.library.ready()
        try:
            ready.send(None)  # runs the coroutine up to its first wait
        except StopIteration:
            self.set_blocked(False)
        else:
            ready.close()
            self.set_blocked(True, "the server blocks publishers")

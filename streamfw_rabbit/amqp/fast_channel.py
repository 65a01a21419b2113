"""The fast transport. aiormq handles the handshake, calls and closing. Frequent frames bypass it.

Theory of operation
    aiormq accepts a custom socket (`TransportFactory`). `_FastProtocol` is its protocol. Each read goes through
    `frame_parser.Parser`, which takes out the deliveries, returns and confirms of our channels. All other frames go to
    aiormq's reader. Settlements and publishes are written directly to the socket, once per iteration of the event loop.

    Sharing a socket with aiormq has three consequences:

    - aiormq counts the frames that it sees as signs of life, and on a busy connection it may see none for long. So a
      heartbeat frame is inserted for it between two frames, at most once a second.
    - A frame of ours behind a Channel.Close or CloseOk is an error of the whole *connection* (504). aiormq closes
      channels by itself and shows that late. So `_FastWriter` reads what aiormq writes, and ends the channel at that
      point of the stream. Our buffered frames are sent before anything that aiormq writes.
    - A channel's `Sink` exists from before its Channel.Open until its CloseOk. After that, the number can be used
      again.
"""

from __future__ import annotations

import asyncio
import inspect
from typing import Any, ClassVar, Final

import aiormq

from streamfw_rabbit.errors import Closed

from . import frame_parser as _wire
from .channel import RawDelivery, Transport
from .channel_base import BaseChannel, told
from .connection import ServerConnection
from .transport import SocketFactory, SocketProtocol

_HEARTBEAT_EVERY: Final = 1.0


def is_available() -> bool:
    """Return whether this version of aiormq accepts a custom socket."""
    return "transport_factory" in inspect.signature(aiormq.Connection.__init__).parameters


class _FastProtocol(SocketProtocol):
    """The reading half. `fast` is set after the handshake. Until then, aiormq gets all data."""

    def __init__(self, reader: asyncio.StreamReader, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__(reader, loop)
        self.fast: FastConnection | None = None
        self.parser = _wire.Parser(self._saw)
        self._fed_at = self.last_data
        self.heartbeats = 0
        """How many were put in for the library."""

    def _saw(self, frame: _wire.Watched) -> None:
        if self.fast is not None:
            self.fast.saw(frame)

    def received(self, data: bytes) -> None:
        parser = self.parser
        if others := parser.feed(data):
            self._fed_at = self.last_data
            self.reader.feed_data(others)
        elif self.last_data - self._fed_at > _HEARTBEAT_EVERY and not (parser.damage or self.greeting):
            self._fed_at = self.last_data
            self.heartbeats += 1
            self.reader.feed_data(_wire.HEARTBEAT)
        if self.fast is not None:
            self.fast.was_read(parser)


class _FastWriter(asyncio.StreamWriter):
    """The writing half for aiormq. Each of its writes consists of whole frames."""

    fast: FastConnection | None = None

    def write(self, data: bytes | bytearray | memoryview) -> None:
        if self.fast is not None:
            self.fast.library_writes(bytes(data))
        super().write(data)


class FastSocketFactory(SocketFactory):
    """Creates the socket of a fast connection."""

    def make_protocol(self, reader: asyncio.StreamReader, loop: asyncio.AbstractEventLoop) -> SocketProtocol:
        return _FastProtocol(reader, loop)

    def make_writer(
        self, transport: asyncio.Transport, protocol: Any, reader: asyncio.StreamReader
    ) -> asyncio.StreamWriter:
        return _FastWriter(transport, protocol, reader, asyncio.get_running_loop())


class FastChannel(BaseChannel):
    transport: ClassVar[Transport] = "fast"

    def __init__(self, connection: FastConnection, number: int, confirms: bool) -> None:
        super().__init__(connection, connection.library_channel(number, confirms), confirms)
        self._fast_connection = connection
        self.sink = _wire.Sink(number, self._was_confirmed, self._was_returned)

    @property
    def inbox(self) -> list[RawDelivery]:
        return self.sink.inbox

    def take(self) -> list[RawDelivery]:
        sink = self.sink
        taken = sink.inbox
        sink.inbox = []
        self.counters.deliveries += len(taken)
        return taken

    def arrived(self) -> None:
        if self.closed is None:
            told(self.on_delivery)

    def _was_confirmed(self, tag: int, multiple: bool, ok: bool) -> None:
        self._confirmed(tag, multiple, ok)
        if self.on_answers is not None:
            self._fast_connection.answered.add(self)

    def _send(self, data: bytes) -> None:
        self._fast_connection.write(data, self)

    async def _flushed(self) -> None:
        await self._fast_connection.flush()


class FastConnection(ServerConnection):
    transport: ClassVar[Transport] = "fast"

    def __init__(self, connection: aiormq.Connection, factory: SocketFactory, **options: Any) -> None:
        super().__init__(connection, factory, **options)
        protocol = self._protocol
        writer = self.writer
        assert isinstance(protocol, _FastProtocol)
        assert isinstance(writer, _FastWriter)
        self.answered: set[FastChannel] = set()
        """Channels that got confirms in this read."""
        self._parser = protocol.parser
        self._parser.frame_max = self.frame_max
        self._out: list[bytes] = []
        self._writing: set[BaseChannel] = set()
        self._scheduled = False
        protocol.on_lost = self.lost
        protocol.fast = self
        writer.fast = self
        connection.closing.add_done_callback(self._library_closed)

    def make_channel(self, number: int, confirms: bool) -> FastChannel:
        channel = FastChannel(self, number, confirms)
        self._parser.sinks[number] = channel.sink
        return channel

    def is_free(self, number: int) -> bool:
        return super().is_free(number) and number not in self._parser.sinks

    # Reading

    def was_read(self, parser: _wire.Parser) -> None:
        """Called after a read was parsed."""
        if parser.touched:
            touched = parser.touched
            parser.touched = []
            for sink in touched:
                channel = self.channels.get(sink.number)
                if isinstance(channel, FastChannel):
                    channel.arrived()
        if self.answered:
            answered = self.answered
            self.answered = set()
            for channel in answered:
                told(channel.on_answers)
        if parser.damage and self.closed is None:
            self.damaged = True
            self.end(Closed("lost", 0, f"the server's stream is damaged: {parser.damage}"))
            self._protocol.abort()

    def saw(self, frame: _wire.Watched) -> None:
        """Handle a frame that also goes to aiormq."""
        channel = self.channels.get(frame.channel)
        if frame.method == _wire.CONNECTION_CLOSE:
            self.end(Closed("connection", frame.code, frame.text))
        elif frame.method == _wire.BLOCKED:
            self.set_blocked(True, frame.text)
        elif frame.method == _wire.UNBLOCKED:
            self.set_blocked(False)
        elif frame.method == _wire.CHANNEL_CLOSE_OK:
            self._parser.sinks.pop(frame.channel, None)
            self._channel_ended(frame.channel, Closed("local"))
        elif frame.method == _wire.CHANNEL_CLOSE:
            self._channel_ended(frame.channel, Closed("channel", frame.code, frame.text))
        elif frame.method == _wire.CANCEL and channel is not None:
            told(channel.on_cancelled, frame.text)

    def _channel_ended(self, number: int, closed: Closed) -> None:
        channel = self.channels.pop(number, None)
        if channel is not None:
            self._flush()  # its buffered frames are before the close, and nothing may be written behind it
            channel._ended(closed)

    # Writing

    def write(self, data: bytes, channel: BaseChannel) -> None:
        self._out.append(data)
        self._writing.add(channel)
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        # Never delay this beyond the current iteration, even if the socket is full, because the frames could end up
        # behind a close. Prefetch and the publishing window limit the amount.
        self._scheduled = False
        if not self._out:
            return
        out = self._out
        self._out = []
        if self.closed is None:
            asyncio.StreamWriter.write(self.writer, out[0] if len(out) == 1 else b"".join(out))
            for channel in self._writing:
                channel.counters.writes += 1
        self._writing.clear()

    def library_writes(self, data: bytes) -> None:
        """Inspect what aiormq is about to write; see the top of the module."""
        if self.closed is not None:
            return
        self._flush()
        for number, method in _wire.methods(data):
            if method in (_wire.CHANNEL_CLOSE, _wire.CHANNEL_CLOSE_OK):
                self._channel_ended(number, Closed("local"))
                if method == _wire.CHANNEL_CLOSE_OK:
                    self._parser.sinks.pop(number, None)
            elif method in (_wire.CONNECTION_CLOSE, _wire.CONNECTION_CLOSE_OK):
                self.lost("the library closed the connection")

    async def flush(self) -> None:
        self._flush()
        draining = self.tasks.call("flushing a connection", self.writer.drain())
        try:
            await asyncio.wait((draining, self.ended), return_when=asyncio.FIRST_COMPLETED)
        finally:
            draining.cancel()

    # Closing

    def _library_closed(self, closing: asyncio.Future[Any]) -> None:
        """Called only if the connection ends without a close frame."""
        if not closing.cancelled():
            closing.exception()
        self.lost("the library closed the connection")

    def end(self, closed: Closed) -> None:
        super().end(closed)
        self._out.clear()

    def look(self) -> None:
        """Nothing to do, because events are reported when they arrive."""

"""A replication connection: the streaming protocol of a logical slot.

Theory of operation asyncpg connects, so its options for TLS, passwords and several servers work. Then this protocol
takes over the transport, because asyncpg does not know the streaming protocol (PostgreSQL manual, "Streaming
Replication Protocol").

    Messages go to a `Decoder`, and its events into `events`. Reading pauses while they have more than `limit` bytes, so
    a large transaction does not have to fit into memory. After each read, the stream pauses for a millisecond.
    Otherwise client and server would wake each other for every row, which costs both two or three times the CPU.
    While other processes handle the changes (`leisurely`), it pauses longer once it has caught up.

    The server sends everything again that was not confirmed (`confirm`). While nothing is unconfirmed, the position
    follows the server's own, so that an idle slot does not hold back the log of other tables.
"""

from __future__ import annotations

import asyncio
import struct
import time
from collections.abc import Mapping
from typing import Any, Final

import asyncpg

from streamfw.brokerkit.signal import Signal
from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable
from streamfw_postgres.errors import translated

from .pgoutput import Decoder, Event

_INT: Final = struct.Struct("!i").unpack_from
_LONG: Final = struct.Struct("!q").unpack_from
_STATUS: Final = struct.Struct("!cqqqqB").pack
_EPOCH: Final = 946_684_800_000_000  # 2000-01-01 in microseconds since 1970
_LINGER: Final = 0.001  # seconds
_LEISURE: Final = 0.2  # the same, while other processes handle the changes
_LITTLE: Final = 2048  # bytes of a read that has surely emptied the socket
_AROUND: Final = 1024  # bytes that an event counts beside its message, which bounds the objects of small rows
# Reasons to pause.
_FULL = 1
_RESTING = 2
_CLOSING: Final = 2.0  # seconds
_SHUTDOWN: Final = 5  # requests for an answer, one right after another. Usually there is one in half a minute


class ReplicationStream(asyncio.Protocol):
    """Streams one slot. `limit`: bytes of events that may wait. `timeout`: seconds without a sign of the server until
    the connection counts as lost."""

    def __init__(self, connection: asyncpg.Connection, limit: int, timeout: float) -> None:
        self.events: list[Event] = []
        self._sizes: list[int] = []  # of their messages
        self.arrived = Signal()
        self.error: BrokerError | None = None
        self.server_position = 0
        """How far the server has read its log for us."""
        self.told_at = time.monotonic()
        """When the server has last got a sign of us, in monotonic time."""
        self._longest_silence = 0.0
        self.patience = timeout
        """Seconds that the server may be silent while it streams."""
        self.was_silent = False
        self.leisurely = False
        """Whether to pause longer when everything is read."""
        self._limit = limit
        self._timeout = timeout
        self._loop = asyncio.get_running_loop()
        self._decoder = Decoder()
        self._rest = bytearray()  # the beginning of a message
        self._wanted = 0  # its size
        self._bytes = 0
        self._paused = 0
        self._confirmed = 0
        self._all_confirmed = True
        self._answer: asyncio.Future[list[list[str | None]]] | None = None
        self._rows: list[list[str | None]] = []
        self._streaming = False
        self._is_leaving = False
        self._heard = time.monotonic()
        self._asked = self._heard
        self._asked_often = 0
        self._timer: asyncio.TimerHandle | None = None
        self._gone: asyncio.Future[None] = self._loop.create_future()
        self._connection = connection
        inside: Any = connection  # these two attributes are private, and a test checks that they exist
        self._asyncpg = inside._protocol
        self._transport = inside._transport
        # Event loops only use the new protocol after reading was paused.
        self._transport.pause_reading()
        self._transport.set_protocol(self)
        self._transport.resume_reading()

    async def command(self, text: str) -> list[list[str | None]]:
        """Execute a replication command, such as ``IDENTIFY_SYSTEM``, and return its rows. Raises `BrokerError`, which
        has the server's error as its cause. The connection can be used again then."""
        if self.error is not None:
            raise self.error
        self._rows = []
        self._answer = self._loop.create_future()
        self._send(b"Q", f"{text}\0".encode())
        try:
            async with asyncio.timeout(self._timeout):
                return await self._answer
        except TimeoutError as error:
            raise BrokerUnavailable(f"Postgres: {text.partition(' ')[0]}: no answer in {self._timeout:g} s") from error
        finally:
            self._answer = None

    async def configure(self, slot: str, failover: bool) -> None:
        """Apply the settings that Postgres 17 has added. `failover`: keep the slot on standbys from now on."""
        if self._connection.get_server_version().major >= 17:
            await self.command("set transaction_timeout = 0")  # the server decodes within a transaction
            if failover:
                await self.command(f'ALTER_REPLICATION_SLOT "{slot}" (FAILOVER true)')

    async def start(self, slot: str, options: Mapping[str, str], confirmed: int) -> None:
        """Start streaming. The server sends everything behind the last confirmed position. `confirmed`: that
        position. Raises what `command` raises."""
        given = ", ".join(f"\"{name}\" '{_quoted(value)}'" for name, value in options.items())
        self._confirmed = confirmed
        self.told_at = time.monotonic()
        began = self._loop.time()
        await self.command(f'START_REPLICATION SLOT "{slot}" LOGICAL 0/0 ({given})')
        self._timer = self._loop.call_at(began + self._timeout / 3, self._tick)

    @property
    def silence(self) -> float:
        """The longest time in seconds without a sign of us. A later sign does not undo the server's timeout."""
        return max(self._longest_silence, time.monotonic() - self.told_at)

    @property
    def confirmed(self) -> int:
        """The position before which everything is confirmed."""
        return self._confirmed

    def confirm(self, position: int, everything: bool) -> None:
        """Confirm all changes before `position`, the end of a commit. `everything`: all changes that were taken are
        confirmed by that."""
        self._all_confirmed = everything and not self.events and not self._decoder.inside
        if position > self._confirmed:
            self._confirmed = position
            self._tell()

    def take(self, count: int) -> list[Event]:
        """Return up to `count` events, and read on if there is room."""
        taken = self.events[:count]
        self._bytes -= sum(self._sizes[:count]) + _AROUND * len(taken)
        del self.events[:count], self._sizes[:count]
        if self._paused & _FULL and self._bytes <= self._limit // 2:
            self._resume(_FULL)
        return taken

    def put_back(self, events: list[Event]) -> None:
        """Return the last events that were taken."""
        self.events[:0] = events
        self._sizes[:0] = [0] * len(events)
        self._bytes += _AROUND * len(events)

    # -- sending

    def _send(self, kind: bytes, content: bytes) -> None:
        if not self._transport.is_closing():
            self._transport.write(kind + struct.pack("!i", len(content) + 4) + content)

    def _tell(self, ask: bool = False) -> None:
        """Tell the server what is confirmed. `ask`: it has to answer."""
        told_at = time.monotonic()
        self._longest_silence = max(self._longest_silence, told_at - self.told_at)
        self.told_at = told_at
        now = time.time_ns() // 1000 - _EPOCH
        self._send(b"d", _STATUS(b"r", self._confirmed, self._confirmed, self._confirmed, now, ask))

    def _tick(self) -> None:
        """Ask the server for a sign of life."""
        if self.error is not None:
            return
        if time.monotonic() - self._heard > self.patience and not self._paused & _FULL:
            self.was_silent = True
            self.abort(BrokerUnavailable(f"Postgres: the log's connection was silent for {self.patience:g} s"))
            return
        self._tell(ask=True)
        self._timer = self._loop.call_later(self._timeout / 3, self._tick)

    # -- receiving

    def data_received(self, data: bytes) -> None:
        """See `asyncio.Protocol`."""
        if self._is_leaving:
            return
        self._heard = time.monotonic()
        if self._rest:
            self._rest += data
            if len(self._rest) < self._wanted:
                return  # a row may have a gigabyte, which must not be copied for each of its parts
            data = bytes(self._rest)
        at = 0
        end = len(data)
        self._wanted = 5
        try:
            while end - at >= 5:
                after = at + 1 + _INT(data, at + 1)[0]
                if after < at + 5:
                    raise ValueError("a message is too short")
                if after > end:
                    self._wanted = after - at
                    break
                if data[at] != 100:  # d: data
                    self._controlled(data[at], data[at + 5 : after])
                elif data[at + 5] == 119:  # w: a part of the log
                    after = self._read(data, at)
                elif data[at + 5] == 107:  # k: keepalive
                    self._kept_alive(_LONG(data, at + 6)[0], data[at + 22])
                at = after
        except Exception as error:  # a message that we cannot read
            known = BrokerRefused(f"Postgres: reading the log: {error!r}")
            self._fail(error if isinstance(error, BrokerError) else known)
        self._rest = bytearray(data[at:])
        if self._bytes > self._limit:
            self._pause(_FULL)
        elif self._streaming and not self._paused & _RESTING:
            self._pause(_RESTING)
            pause = _LEISURE if self.leisurely and end < _LITTLE else _LINGER
            self._loop.call_later(pause, self._resume, _RESTING)
        self.arrived.set()

    def _read(self, data: bytes, at: int) -> int:
        """Take the events from a place on, and return the place behind them."""
        events, sizes, after = self._decoder.read(data, at)
        if after == at:
            raise ValueError("a message is too short")
        if events:
            self.events += events
            self._sizes += sizes
            self._bytes += sum(sizes) + _AROUND * len(sizes)
            self._all_confirmed = False
        return after

    def _kept_alive(self, position: int, asks: int) -> None:
        self.server_position = max(self.server_position, position)
        if self._all_confirmed:
            self._confirmed = max(self._confirmed, position)
        if asks:
            self._tell()
            self._notice_shutdown()

    def _notice_shutdown(self) -> None:
        """A server that shuts down waits until we have confirmed everything, and asks again and again. It would wait
        for our handlers. So the connection is closed. They continue, and their messages are confirmed later."""
        now = time.monotonic()
        self._asked_often = self._asked_often + 1 if now - self._asked < 0.1 else 0
        self._asked = now
        if self._asked_often >= _SHUTDOWN:
            self._fail(BrokerUnavailable("Postgres: the server shuts down"))
            self._transport.close()

    def _controlled(self, kind: int, content: bytes) -> None:
        if kind == 69:  # E: error
            error = _server_error(content)
            if self._answer is not None and not self._answer.done():
                self._answer.set_exception(error)
            else:
                self._fail(error)
        elif kind == 68:  # D: a row of a command's result
            self._rows.append(_texts(content))
        elif kind == 87:  # W: streaming begins
            self._streaming = True
            self._answered()
        elif kind == 90:  # Z: ready for a command
            if self._streaming:
                self._fail(BrokerUnavailable("Postgres: the server has ended the log's stream"))
            self._answered()

    def _answered(self) -> None:
        if self._answer is not None and not self._answer.done():
            self._answer.set_result(self._rows)

    def _pause(self, reason: int) -> None:
        if not self._paused and not self._transport.is_closing():
            self._transport.pause_reading()
        self._paused |= reason

    def _resume(self, reason: int) -> None:
        was = self._paused
        self._paused = self._paused & ~reason
        if was and not self._paused and not self._transport.is_closing():
            self._transport.resume_reading()

    def connection_lost(self, exc: Exception | None) -> None:
        """See `asyncio.Protocol`. asyncpg has to know it too."""
        self._fail(BrokerUnavailable(f"Postgres: the log's connection was lost: {exc or 'closed by the server'}"))
        self._asyncpg.connection_lost(exc)
        if not self._gone.done():
            self._gone.set_result(None)

    def _fail(self, error: BrokerError) -> None:
        if self.error is None:
            self.error = error
        if self._answer is not None and not self._answer.done():
            self._answer.set_exception(error)
        self.arrived.set()

    def abort(self, error: BrokerError) -> None:
        """End the stream at once, because of `error`."""
        self._fail(error)
        self._transport.abort()

    async def _wait_for_hangup(self) -> None:
        """Let the server close first. If it sends to a closed socket, it exits without reading our last position."""
        self._is_leaving = True
        if self._paused & _FULL:
            self._resume(_FULL)
        try:
            await asyncio.wait({self._gone}, timeout=_CLOSING)
        except asyncio.CancelledError:
            self._transport.abort()
            raise

    async def close(self) -> None:
        """End the stream, with the last confirmed position, and wait until the server has closed the connection."""
        if self._timer is not None:
            self._timer.cancel()
        if self.error is None:
            self.error = BrokerUnavailable("Postgres: the log's stream was closed")
            if self._streaming:
                self._tell()
                self._send(b"c", b"")
            self._send(b"X", b"")
            await self._wait_for_hangup()
        if not self._transport.is_closing():  # a second close breaks a TLS transport on Python 3.11
            self._transport.close()
        await asyncio.wait({self._gone}, timeout=_CLOSING)
        self._connection.terminate()


def _quoted(value: str) -> str:
    return value.replace("'", "''")


def _texts(content: bytes) -> list[str | None]:
    """Return the columns of a DataRow message."""
    (count,) = struct.unpack_from("!h", content)
    at = 2
    found: list[str | None] = []
    for _ in range(count):
        (length,) = _INT(content, at)
        at += 4
        found.append(None if length < 0 else content[at : at + length].decode())
        at += max(0, length)
    return found


def _server_error(content: bytes) -> BrokerError:
    """Return the error of an ErrorResponse. Its cause is asyncpg's exception for the SQLSTATE."""
    fields: dict[str, Any] = {
        chr(field[0]): field[1:].decode("utf-8", "replace") for field in content.split(b"\0") if field
    }
    cause = asyncpg.PostgresError.new(fields)
    error = translated(cause, "reading the log")
    error.__cause__ = cause
    return error

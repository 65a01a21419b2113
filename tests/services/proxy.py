"""A proxy in this process between a client and its server, for faults of the network.

    async with Proxy.to_tcp("127.0.0.1", server.port) as proxy:
        connection = await server.at(proxy.host, proxy.port).connect()
        proxy.cut()          # every connection is reset
        proxy.black_hole()   # connections stay open, and new ones are taken, but no byte passes
        proxy.resume()       # what was held passes now, as retransmissions do when a network heals
        proxy.forget()       # the open connections stay silent for ever, and neither end sees the other close
        proxy.delay = 0.05   # seconds added to each piece that passes, in each direction
        proxy.hang()         # until `resume`, new connections are taken and never answered, also not after it
        proxy.redirect("127.0.0.1", standby.port)      # new connections reach another server
        lost = proxy.lose_answer(answer=b"order-7")    # the server does the work, and the client sees a reset
        await lost.wait()

A silent outage is `hang` with `black_hole`, and a failover behind one address is `redirect` with `cut`.
All but the entering and leaving is immediate and called from the event loop's thread.
"""

import asyncio
import socket
import struct
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from types import TracebackType

from tests.services._homes import free_port

__all__ = ["Proxy"]

_CHUNK = 1 << 16
_RESET = struct.pack("ii", 1, 0)
"""SO_LINGER with a timeout of 0: closing sends RST instead of FIN."""
_QUIET = 0.1
"""Seconds of silence after which a lost answer is complete. A server may send rows before it commits."""

Stream = tuple[asyncio.StreamReader, asyncio.StreamWriter]
Match = bytes | Callable[[bytes], object]
"""Bytes that a piece contains, or a test of the piece."""


@dataclass
class _Loss:
    request: Match
    answer: Match
    happened: asyncio.Event = field(default_factory=asyncio.Event)


class Proxy:
    """Forwards what it accepts at `host`, `port` to a server, over TCP or a Unix socket in a directory of its own.

    `sent` and `received` count the bytes passed on to the server and back, `accepted` the connections taken.
    For a Unix socket `host` is the directory and the file is named as Postgres names it (``.s.PGSQL.<port>``).
    """

    def __init__(self, connect: Callable[[], Awaitable[Stream]], port: int | None) -> None:
        self._connect = connect
        self._unix_port = port
        self._pairs: dict[asyncio.Task[None], list[asyncio.StreamWriter]] = {}
        self._flows = asyncio.Event()
        self._flows.set()
        self._hangs = False
        self._hanging: set[asyncio.StreamWriter] = set()
        self._forgotten: set[asyncio.StreamWriter] = set()
        self._forget_at: Match | None = None
        self._losses: list[_Loss] = []
        self._server: asyncio.Server | None = None
        self._directory: tempfile.TemporaryDirectory[str] | None = None
        self.host = "127.0.0.1"
        self.port = port or 0
        self.delay = 0.0
        self.sent = 0
        self.received = 0
        self.accepted = 0

    @classmethod
    def to_tcp(cls, host: str, port: int) -> Proxy:
        """A proxy on a free port of 127.0.0.1 to a TCP server."""
        return cls(lambda: asyncio.open_connection(host, port), None)

    @classmethod
    def to_unix(cls, directory: Path | str, port: int) -> Proxy:
        """A proxy on a Unix socket to the socket of a Postgres server."""
        return cls(lambda: asyncio.open_unix_connection(_socket_name(directory, port)), port)

    @property
    def connections(self) -> int:
        """How many connections are open."""
        return len(self._pairs)

    async def __aenter__(self) -> Proxy:
        await self.listen()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.refuse()
        tasks = list(self._pairs)
        self.cut()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._directory is not None:
            self._directory.cleanup()

    async def listen(self) -> None:
        """Accept connections (again), at the same address."""
        if self._server is not None:
            return
        if self._unix_port is None:
            # No port that the system gives to clients: while it refuses, one of them would connect to itself.
            self.port = self.port or free_port()
            self._server = await asyncio.start_server(self._serve, self.host, self.port)
            return
        if self._directory is None:
            self._directory = tempfile.TemporaryDirectory(prefix="streamfw-proxy-")
            self.host = self._directory.name
        # With a full backlog, a Unix socket refuses a client instead of letting it wait.
        name = _socket_name(self.host, self._unix_port)
        self._server = await asyncio.start_unix_server(self._serve, name, backlog=socket.SOMAXCONN)

    async def refuse(self) -> None:
        """Refuse new connections, as a server that is down does; those that are open stay."""
        if self._server is None:
            return
        server, self._server = self._server, None
        # asyncio abandons an accepted socket, still open, if its server closes before the socket has a transport.
        for listener in server.sockets:
            asyncio.get_running_loop().remove_reader(listener.fileno())
        try:
            await asyncio.sleep(0)
        finally:
            server.close()
        if self._directory is not None:
            _unlink(_socket_name(self.host, self.port))
        await asyncio.sleep(0)  # the loop closes the socket at its next turn

    def cut(self) -> None:
        """Reset all connections, on both sides. (A Unix socket knows no reset: its ends see the end of the stream.)"""
        for task, writers in self._pairs.items():
            for writer in writers:
                _reset(writer)
            task.cancel()

    def black_hole(self) -> None:
        """Let no byte pass in either direction until `resume`; connections stay open and new ones are accepted."""
        self._flows.clear()

    def forget(self, at: Match | None = None) -> None:
        """Keep the open connections silent until `cut`, like a router that has lost its table. New ones work.

        With `at`, do so when a client sends a piece that matches. That piece is lost.
        """
        self._forget_at = at
        if at is None:
            self._forgotten.update(writer for writers in self._pairs.values() for writer in writers)

    @property
    def has_forgotten(self) -> bool:
        """Whether `forget` has taken effect."""
        return bool(self._forgotten)

    async def _stop_if_forgotten(self, writer: asyncio.StreamWriter) -> None:
        if writer in self._forgotten:
            await asyncio.Event().wait()

    def hang(self) -> None:
        """Never answer the connections that come until `resume`. Their clients have to give up and connect again."""
        self._hangs = True

    def cut_hanging(self) -> None:
        """Reset the connections that `hang` has left unanswered."""
        for writer in self._hanging:
            _reset(writer)

    def resume(self) -> None:
        """End the black hole, and serve new connections."""
        self._hangs = False
        self._flows.set()

    def redirect(self, host: Path | str, port: int) -> None:
        """Lead new connections to another server; open ones stay. A `host` that is a directory has a Unix socket."""
        if str(host).startswith("/"):
            self._connect = lambda: asyncio.open_unix_connection(_socket_name(host, port))
        else:
            self._connect = lambda: asyncio.open_connection(str(host), port)

    def lose_answer(self, *, request: Match = b"", answer: Match = b"") -> asyncio.Event:
        """Lose one answer, and reset its connection. Return an event that is set after the reset.

        That answer is the first piece from the server that matches `answer`, on a connection whose client's last piece
        matches `request`. A prepared statement's text is not in its request, but its arguments are.
        """
        self._losses.append(_Loss(request, answer))
        return self._losses[-1].happened

    def keep_answers(self) -> None:
        """Take back each `lose_answer` that has not met its answer."""
        self._losses.clear()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        if self._server is None:  # accepted just before `refuse`, so a `cut` may have missed this connection
            _reset(writer)
            return
        self.accepted += 1
        writers = self._pairs[task] = [writer]
        request = b""

        async def on_request(data: bytes) -> None:
            nonlocal request
            if self._forget_at is not None and _matches(self._forget_at, data):
                self.forget()
                await self._stop_if_forgotten(writer)
            request = data
            self.sent += len(data)

        async def on_answer(data: bytes) -> None:
            if loss := self._take_loss(request, data):
                try:
                    await _swallow(upstream_reader)
                finally:
                    for each in writers:
                        _reset(each)
                    loss.happened.set()
                raise ConnectionResetError
            self.received += len(data)

        try:
            if self._hangs:
                self._hanging.add(writer)
                while await reader.read(_CHUNK):
                    pass
                return
            await self._flows.wait()
            upstream_reader, upstream_writer = await self._connect()
            writers.append(upstream_writer)
            async with asyncio.TaskGroup() as both:
                both.create_task(self._pass_on(reader, upstream_writer, on_request))
                both.create_task(self._pass_on(upstream_reader, writer, on_answer))
        except asyncio.CancelledError, OSError, ExceptionGroup:
            pass  # cut, by us or by an end: the other end sees it below
        finally:
            del self._pairs[task]
            self._hanging.discard(writer)
            for each in writers:
                each.close()

    async def _pass_on(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, look: Callable[[bytes], Awaitable[None]]
    ) -> None:
        while True:
            try:
                data = await reader.read(_CHUNK)
            except OSError:
                await self._stop_if_forgotten(writer)
                raise
            if self.delay:
                await asyncio.sleep(self.delay)
            await self._flows.wait()
            await self._stop_if_forgotten(writer)
            if not data:
                if writer.can_write_eof():
                    writer.write_eof()
                return
            await look(data)
            writer.write(data)
            await writer.drain()

    def _take_loss(self, request: bytes, answer: bytes) -> _Loss | None:
        for loss in self._losses:
            if _matches(loss.request, request) and _matches(loss.answer, answer):
                self._losses.remove(loss)
                return loss
        return None


def _matches(match: Match, piece: bytes) -> bool:
    return match in piece if isinstance(match, bytes) else bool(match(piece))


async def _swallow(reader: asyncio.StreamReader) -> None:
    with suppress(TimeoutError):
        while await asyncio.wait_for(reader.read(_CHUNK), _QUIET):
            pass


def _socket_name(directory: Path | str, port: int) -> str:
    return f"{directory}/.s.PGSQL.{port}"


def _unlink(name: str) -> None:
    Path(name).unlink(missing_ok=True)


def _reset(writer: asyncio.StreamWriter) -> None:
    raw = writer.get_extra_info("socket")
    if raw is not None and raw.fileno() != -1 and raw.family != socket.AF_UNIX:  # its end may have reset it already
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
    writer.transport.abort()

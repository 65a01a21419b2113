"""One connection to a server: hiredis packs the commands and parses the answers.

redis-py's connections are not used. They carry one command at a time, and their errors and arguments differ between its
major versions.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable
from typing import Any, TypeAlias, cast

import hiredis

Argument: TypeAlias = bytes | str | int
pack = cast("Callable[[tuple[Argument, ...]], bytes]", hiredis.pack_command)  # its stub allows one element


def _answers_auth(answer: object) -> bool:
    return answer == b"OK" or isinstance(answer, hiredis.ReplyError)


class Socket(asyncio.Protocol):
    """Sends commands without waiting for earlier answers. The server answers in order.

    `broken`: why the connection has ended. `retired`: it ends after its last answer. `on_push` gets what answers no
    command, and `on_end` is called when the connection ends. `unblock` ends a blocking command soon. `renewal`: the
    task that sends new passwords.
    """

    transport: asyncio.Transport

    def __init__(self) -> None:
        self._reader = hiredis.Reader()
        self.waiting: deque[tuple[asyncio.Future[Any], asyncio.TimerHandle]] = deque()
        self.broken: OSError | None = None
        self.retired = False
        self.heard = time.monotonic()  # when the server has last sent anything
        self.facts: dict[bytes, Any] = {}  # the answer to HELLO
        self.on_push: Callable[[Any], object] = lambda answer: self.drop(str(answer))  # as at ``maxclients``
        self.on_end: Callable[[], object] = lambda: None
        self.unblock: Callable[[], object] = lambda: None
        self.renewal: asyncio.Task[None] | None = None
        self.subscribed = False

    async def ask(self, command: bytes, timeout: float) -> Any:
        """Return the answer to a packed command. Raises `hiredis.ReplyError` for an error of the server, and `OSError`
        if the connection ends first. It ends with `TimeoutError` after `timeout` seconds."""
        if self.broken is not None:
            raise self.broken
        loop = asyncio.get_running_loop()
        answer: asyncio.Future[Any] = loop.create_future()
        self.waiting.append((answer, loop.call_later(timeout, self._expire, timeout)))
        self.transport.write(command)
        try:
            return await answer
        finally:
            if self.retired:
                self.retire()

    async def log_in_again(self, auth: bytes, timeout: float) -> None:
        """Like `ask` for a packed ``AUTH``, also while the connection is blocked or subscribed."""
        self.unblock()
        await self.ask(auth, math.inf if self.subscribed else timeout)  # a slow subscriber stops reading

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast("asyncio.Transport", transport)

    def data_received(self, data: bytes) -> None:
        self.heard = time.monotonic()
        self._reader.feed(data)
        try:
            while self.broken is None and (answer := self._reader.gets()) is not False:
                self._received(answer)
        except hiredis.ProtocolError:
            self.drop("it does not speak the protocol of Redis")

    def _received(self, answer: object) -> None:
        if not self.waiting or (self.subscribed and not _answers_auth(answer)):
            self.on_push(answer)
            return
        future, timer = self.waiting.popleft()
        timer.cancel()
        if future.cancelled():
            return
        if isinstance(answer, hiredis.ReplyError):
            future.set_exception(answer)
        else:
            future.set_result(answer)

    def eof_received(self) -> None:
        self.drop("the server has closed it")

    def connection_lost(self, exc: Exception | None) -> None:
        error = ConnectionError(str(exc or "") or "the server has closed it")
        error.__cause__ = exc
        self._end(error)

    def _expire(self, timeout: float) -> None:
        self._end(TimeoutError(f"no answer within {timeout:g} s"))

    def drop(self, why: str = "it was closed") -> None:
        """Close at once. An orderly end would wait for a server that may be frozen."""
        self._end(ConnectionError(why))

    def retire(self) -> None:
        """Close as soon as no caller waits for an answer."""
        self.retired = True
        if all(future.done() for future, _ in self.waiting):
            self.drop()

    def _end(self, error: OSError) -> None:
        if self.broken is not None:
            return
        self.broken = error
        self.transport.abort()
        if self.renewal is not None:
            self.renewal.cancel()
        while self.waiting:
            future, timer = self.waiting.popleft()
            timer.cancel()
            if not future.cancelled():
                future.set_exception(error)
        self.on_end()

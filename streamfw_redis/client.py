"""Commands and scripts on a few connections, which all sources and the publisher share.

A command takes an idle connection, or opens one. When `_SHARED` are busy, it is sent behind the commands of the least
busy one, so no caller waits for another caller's round trip. A command is never repeated: a publisher and a settlement
must know whether a failed one was sent. So a connection that was idle for ``health_check_interval`` has to answer a
harmless command first. Only a command that a node of a cluster has refused to begin is sent again; see `cluster`.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any, Final

from hiredis import ReplyError

from streamfw.brokerkit.admission import Admission
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerClosed, BrokerError, BrokerUnavailable, UnknownRefusal

from .bounds import MOST_ARGUMENTS, UNFOLD_LUA, folded
from .cluster import Cluster
from .errors import Cut, NotWriting, Oversized, Redirected, answered
from .guides import Guides
from .layout import LUA, SHARED_KEYS
from .login import log_in, shown
from .sentinel import Sentinels
from .settings import Settings
from .slots import Slot
from .wire import Argument, Socket, pack

__all__ = ["Argument", "Client", "Script"]

_SHARED: Final = 4  # connections; one more is for large arguments
_PATIENCE: Final = 0.1  # seconds that a command waits for a further connection
_LARGE: Final = 1_000_000  # bytes; proto-max-bulk-len and client-query-buffer-limit are at least 1 MiB
_ANSWERED: Final = 1.0  # seconds for that harmless command. A needless new connection costs little
# Seconds before a redirected command is sent again.
_FIRST_PAUSE = 0.005
_LONGEST_PAUSE = 0.2
_HELLO: Final = pack(("HELLO", 2))  # a user may lack the right to PING
_TOO_LONG: Final = "ERR Protocol error: invalid bulk length"


class Script:
    """A Lua script, which begins with `layout.LUA`. The server refuses it as a whole if it takes no writes, unless its
    `flags` are ``no-writes``. With ``allow-oom``, it runs at ``maxmemory``, so that queues can drain."""

    def __init__(self, text: str, *, flags: str = "allow-oom") -> None:
        self._body = text
        self._flags = flags
        self.text = f"#!lua{f' flags={flags}' if flags else ''}\n{LUA}{text}"
        self.sha = hashlib.sha1(self.text.encode(), usedforsecurity=False).hexdigest()

    @cached_property
    def unfolding(self) -> Script:
        """The same script for `folded` arguments."""
        return Script(UNFOLD_LUA + self._body, flags=self._flags)


class _NoScript(NotWriting):
    """The server does not know the script."""


class Client:
    """The connections to one server, or to the primary of one slot in a `cluster`."""

    def __init__(self, settings: Settings, owner: Supervisor) -> None:
        self._tasks = owner.child()
        self._settings = settings
        self._slot: Slot | None = None
        self.cluster: Cluster | None = None
        self._guides: Guides | None = None
        self.server = f"Redis at {shown(settings.hosts[0])}"
        if settings.master_name:
            self._guides = Sentinels(settings, owner)
            self.server = f"Redis {settings.master_name!r}"
        elif settings.hash_tag:
            self._slot = Slot(settings.hash_tag)
            self._guides = Cluster(settings, self._slot, owner)
            self.cluster = self._guides
            self.server = f"the Redis Cluster of {shown(settings.hosts[0])}"
        self._sockets: dict[int, Socket] = {}
        self._opening: dict[int, asyncio.Task[Socket | BrokerError]] = {}
        self._large_turn = asyncio.Lock()
        self._safe_size = math.inf
        self._trusted = settings.health_check_interval or math.inf
        self.closed = False
        self.admission = Admission(logging.getLogger("streamfw.redis"), self._try_login)

    def key(self, key: bytes) -> bytes:
        """Return what a key of `layout` is called on the server. `call` and `ask` need that, and `run` does not."""
        return key if self._slot is None else self._slot.key(key)

    def name_of(self, key: bytes) -> bytes:
        """The inverse of `key`."""
        return key if self._slot is None else key.removeprefix(self._slot.prefix)

    def request(
        self, script: Script, keys: Sequence[bytes], arguments: Sequence[Argument]
    ) -> tuple[Script, tuple[Argument, ...]]:
        """Return the script for ``EVAL``, and the arguments that follow it; see `bounds`."""
        every = (*keys, *SHARED_KEYS)
        if self._slot is not None:
            every = (*map(self._slot.key, every), self._slot.prefix)
        if len(keys) + len(arguments) > MOST_ARGUMENTS:
            return script.unfolding, (len(every), *every, *folded(arguments))
        return script, (len(every), *every, *arguments)

    async def run(self, script: Script, keys: Sequence[bytes], *arguments: Argument) -> Any:
        """Run a script, like `call`. It may use only `keys` and `SHARED_KEYS`."""
        script, rest = self.request(script, keys, arguments)
        try:
            return await self.call("EVALSHA", script.sha, *rest)
        except _NoScript:
            return await self.call("EVAL", script.text, *rest)

    async def call(self, *command: Argument) -> Any:
        """Return the server's answer. Raises `BrokerError`, and `Cut` if the command may have taken effect."""
        packed = pack(command)
        size = 0
        if len(packed) > _LARGE:
            size = max((len(one) for one in command if isinstance(one, bytes)), default=0)
        pause = _FIRST_PAUSE
        deadline = math.inf
        while True:
            try:
                if size > _LARGE:
                    return await self._call_large(packed, size)
                return await self.ask(await self.socket(), packed)
            except Redirected:
                now = time.monotonic()
                deadline = min(deadline, now + self._settings.command_timeout)
                if now >= deadline:
                    raise
            await asyncio.sleep(pause)
            pause = min(2 * pause, _LONGEST_PAUSE)

    async def ask(self, socket: Socket, packed: bytes, wait: float = 0.0) -> Any:
        """Like `call`, on this connection. `wait`: seconds that the command blocks."""
        try:
            return await socket.ask(packed, self._settings.command_timeout + wait)
        except ReplyError as error:
            if str(error).startswith("NOSCRIPT"):
                raise _NoScript(f"{self.server} has dropped a script") from None
            redirected = self.cluster.redirection(socket, error, self.server) if self.cluster else None
            failure = redirected or answered(error, self.server)
            if str(error).startswith(("READONLY", "MASTERDOWN")) or (redirected and redirected.needs_map):
                for one in (socket, *self._sockets.values()):
                    one.retire()  # after a failover, a new connection may lead to the new primary
            elif isinstance(failure, Cut | UnknownRefusal):
                socket.retire()
            raise failure from None
        except OSError as error:
            await self._drop_idle()  # they have probably broken too
            option = " (command_timeout)" if isinstance(error, TimeoutError) else ""
            raise Cut(f"the connection to {self.server} broke: {error}{option}") from None

    async def _call_large(self, packed: bytes, size: int) -> Any:
        """A server closes the connection of an argument that exceeds its limits, so no other command shares it.

        Redis 8.8 may instead never answer if that argument is far from the command's beginning. So a server that has
        refused one size is asked before it gets another.
        """
        async with self._large_turn:
            if size > self._safe_size and await self._refuses(size):
                raise Oversized(self.server, size)
            socket = await self._open(_SHARED)
            try:
                return await self.ask(socket, packed)
            except Cut as error:
                if _TOO_LONG in str(error) or await self._refuses(size):
                    self._safe_size = _LARGE
                    raise Oversized(self.server, size) from None
                raise

    async def _refuses(self, size: int) -> bool:
        """Return whether the server refuses an argument of this size. It may give no reason, and ``CONFIG`` may be
        forbidden. So it must close the connection for a harmless command of that size, twice, and be well after it."""
        probe = pack(("HELLO", bytes(size)))
        try:
            for _ in range(2):
                socket = await self._open(_SHARED)
                try:
                    await socket.ask(probe, self._settings.command_timeout)
                except ReplyError as error:
                    if str(error) == _TOO_LONG:
                        socket.drop()
                        return True
                except ConnectionError:
                    continue
                except TimeoutError:
                    return False
                self._safe_size = max(self._safe_size, size)
                return False
            await self._open(_SHARED)
        except BrokerUnavailable:
            return False
        return True

    @property
    def _idle(self) -> list[Socket]:
        return [socket for socket in self._sockets.values() if not (socket.waiting or socket.broken)]

    async def socket(self) -> Socket:
        """Return the shared connection for the next command. Raises `BrokerError`."""
        self.check_open()
        busy = []
        unused = []
        for slot in range(_SHARED):
            socket = self._usable(slot)
            if socket is not None and not socket.waiting:
                return socket
            if socket is not None:
                busy.append(socket)
            elif slot not in self._opening:
                unused.append(slot)
        if not busy:
            return await self._open(unused[0] if unused else 0)
        if unused:  # the server or its sentinels may admit no further connection, while the open ones work
            await asyncio.wait([self._attempt(unused[0])], timeout=_PATIENCE)
            self.check_open()
            busy = [socket for slot in range(_SHARED) if (socket := self._usable(slot))]
        return min(busy, key=lambda one: len(one.waiting)) if busy else await self._open(unused[0])

    def _usable(self, slot: int) -> Socket | None:
        socket = self._sockets.get(slot)
        if socket is None or socket.broken or socket.retired or slot in self._opening:
            return None
        if not socket.waiting and time.monotonic() - socket.heard > self._trusted:
            return None
        return socket

    def _attempt(self, slot: int) -> asyncio.Task[Socket | BrokerError]:
        """Callers share one attempt to open a connection, which outlasts their cancellation."""
        if slot not in self._opening:
            self._opening[slot] = self._tasks.call("connecting to Redis", self._fill(slot))
        return self._opening[slot]

    async def _open(self, slot: int) -> Socket:
        self.check_open()
        while (socket := self._usable(slot)) is None:
            attempt = self._attempt(slot)
            await asyncio.wait([attempt])
            self.check_open()
            result = attempt.result()
            if isinstance(result, BrokerError):
                raise result
            if result.retired:  # another command was redirected meanwhile, which is no failure of the server
                continue
            if result.broken:
                raise BrokerUnavailable(f"{self.server} cannot be reached: {result.broken}")
            return result
        return socket

    async def _fill(self, slot: int) -> Socket | BrokerError:
        try:
            if not await self._is_alive(self._sockets.get(slot)):
                self._sockets[slot] = await self.connect()
            return self._sockets[slot]
        except BrokerError as error:
            return error
        finally:
            del self._opening[slot]

    async def _is_alive(self, socket: Socket | None) -> bool:
        """Return whether an idle connection answers. Otherwise it is closed."""
        if socket is None or socket.retired:
            return False
        with suppress(ReplyError, OSError):  # an error of the server is an answer too
            await socket.ask(_HELLO, min(_ANSWERED, self._settings.command_timeout))
        return socket.broken is None

    async def connect(self) -> Socket:
        """Return a new connection, which the caller closes. Raises `BrokerError`."""
        self.check_open()
        s = self._settings
        if self._guides:
            return await self.admission.connect(self._guides.connect())
        return await self.admission.connect(log_in(s, s.hosts[0], s.connect_timeout, self._tasks))

    async def _try_login(self) -> None:
        (await self.connect()).drop()

    def check_open(self) -> None:
        """Raise `BrokerClosed` after `close`."""
        if self.closed:
            raise BrokerClosed(f"the connection to {self.server} was closed")

    async def _drop_idle(self) -> None:
        for socket in self._idle:
            socket.drop()

    async def close(self) -> None:
        """Close the idle connections. The others are closed when their commands end."""
        self.closed = True
        await self.admission.close()
        await self._tasks.close()
        for socket in self._sockets.values():
            socket.retire()
        if self._guides:
            await self._guides.close()
        await asyncio.sleep(0)  # the loop closes the sockets at its next turn

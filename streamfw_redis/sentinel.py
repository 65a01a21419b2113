"""Finds the primary through Redis Sentinel, as the "Sentinel client spec" of Redis describes.

Each new connection asks for the primary's address, and checks the role of that server. That is not enough: a former
primary that is frozen or cut off closes no connection, and one that is well accepts writes until the sentinels demote
it, which discards them. So a task keeps asking, and closes all connections when the address changes.
"""

from __future__ import annotations

import asyncio
import logging

import hiredis

from streamfw.brokerkit.trouble import Trouble
from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable
from streamfw.util.cancellation import ended

from .login import Place, log_in, shown
from .settings import Settings
from .wire import Socket, pack

__all__ = ["Sentinels"]

_log = logging.getLogger("streamfw.redis")
_EVERY = 0.25  # seconds between two questions


class Sentinels:
    """The sentinels of one primary. The one that has answered last is asked first."""

    def __init__(self, settings: Settings) -> None:
        self._settings, self._places = settings, list(settings.hosts)
        self._sockets: dict[Place, Socket] = {}
        self._turn = asyncio.Lock()
        self._asked = 0
        self._outage: BrokerError | None = None
        self._primary: Place | None = None
        self._to_primary: list[Socket] = []
        self._following: asyncio.Task[None] | None = None

    async def connect(self) -> Socket:
        """Return a new connection to the primary. Raises `BrokerError`."""
        failures: dict[Place, BrokerError] = {}
        for _ in self._settings.hosts:
            sentinel, place = await self._ask()
            self._following = self._following or asyncio.create_task(self._follow(), name="streamfw sentinel")
            if place not in failures:
                try:
                    return await self._log_in(place)
                except BrokerUnavailable as error:
                    failures[place] = error
            if self._primary == place:
                self._ask_last(sentinel)  # it may have missed a failover
        raise failures[place]

    async def _log_in(self, place: Place) -> Socket:
        def opened(socket: Socket) -> None:
            self._to_primary = [*(one for one in self._to_primary if one.broken is None), socket]
            if place != self._primary:
                socket.drop("the sentinels name another primary")

        socket = await log_in(self._settings, place, self._settings.connect_timeout, opened)
        if socket.facts.get(b"role") != b"master":
            socket.drop()
            raise BrokerUnavailable(f"the sentinels name {shown(place)} as the primary, but it is a replica")
        return socket

    async def _follow(self) -> None:
        trouble = Trouble(_log, "watching for a failover")
        while True:
            await asyncio.sleep(_EVERY)
            try:
                await self._ask()
                trouble.worked()
            except BrokerError as error:
                trouble.failed(error)
                await asyncio.sleep(1.0)

    async def _ask(self) -> tuple[Place, Place]:
        """Return the first sentinel that knows the primary, and the primary. Raises `BrokerError`."""
        asked = self._asked
        async with self._turn:
            if self._outage is not None and self._asked != asked:  # callers share a failure, which may take long
                raise self._outage
            self._outage, failures = None, []
            for sentinel in tuple(self._places):
                try:
                    return sentinel, self._note(await self._ask_one(sentinel))
                except BrokerError as error:
                    failures.append(error)
                    self._ask_last(sentinel)
            kind = BrokerUnavailable if all(one.transient for one in failures) else BrokerRefused
            reasons = "; ".join(dict.fromkeys(map(str, failures)))
            self._outage = kind(f"no sentinel names the primary {self._settings.master_name!r}: {reasons}")
            self._asked += 1
            raise self._outage

    async def _ask_one(self, sentinel: Place) -> Place:
        s, server = self._settings, f"the sentinel at {shown(sentinel)}"
        timeout = s.connect_timeout / len(s.hosts)
        for other in self._sockets.keys() - {sentinel}:
            self._sockets.pop(other).drop()
        socket = self._sockets.get(sentinel)
        if socket is None or socket.broken is not None:
            socket = self._sockets[sentinel] = await log_in(s, sentinel, timeout, lambda _: None, sentinel=True)
        if socket.facts.get(b"mode") != b"sentinel":
            raise BrokerRefused(f"{shown(sentinel)} is no sentinel; sentinels usually have the port 26379")
        try:
            found = await socket.ask(pack(("SENTINEL", "GET-MASTER-ADDR-BY-NAME", s.master_name or "")), timeout)
        except hiredis.ReplyError as error:
            raise BrokerRefused(f"{server} refuses: {error}") from None
        except OSError as error:
            raise BrokerUnavailable(f"{server} cannot be reached: {error}") from None
        if not found:
            raise BrokerRefused(f"{server} does not know that name; master_name is the one in its `sentinel monitor`")
        return found[0].decode(errors="replace"), int(found[1])

    def _ask_last(self, sentinel: Place) -> None:
        self._places.remove(sentinel)
        self._places.append(sentinel)

    def _note(self, primary: Place) -> Place:
        if self._primary is not None and primary != self._primary:
            moved = f"the primary {self._settings.master_name!r} has moved to {shown(primary)}"
            _log.warning("%s; what %s had not replicated is lost", moved, shown(self._primary))
            while self._to_primary:
                self._to_primary.pop().drop(moved)
        self._primary = primary
        return primary

    async def close(self) -> None:
        """Stop asking."""
        await ended([self._following] if self._following else [])
        for socket in self._sockets.values():
            socket.drop()

"""Finds the primary through Redis Sentinel, as the "Sentinel client spec" of Redis describes.

Each new connection checks the role of its server. A former primary that is well accepts writes until the sentinels
demote it, which discards them. So all connections are closed as soon as the address changes.
"""

from __future__ import annotations

import logging

import hiredis

from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerRefused, BrokerUnavailable

from .guides import Guides
from .login import Place, log_in, shown
from .settings import Settings
from .wire import Socket, pack

_log = logging.getLogger("streamfw.redis")
_EVERY = 0.25  # seconds between two questions


class Sentinels(Guides):
    """The sentinels of one primary."""

    def __init__(self, settings: Settings, owner: Supervisor) -> None:
        super().__init__(settings, _EVERY, f"no sentinel names the primary {settings.master_name!r}", owner)
        self._to_primary: list[Socket] = []

    async def _log_in(self, place: Place) -> Socket:
        def opened(socket: Socket) -> None:
            self._to_primary = [*(one for one in self._to_primary if one.broken is None), socket]
            if place != self._primary:
                socket.drop("the sentinels name another primary")

        socket = await log_in(self._settings, place, self._settings.connect_timeout, self._tasks, opened)
        if socket.facts.get(b"role") != b"master":
            socket.drop()
            raise BrokerUnavailable(f"the sentinels name {shown(place)} as the primary, but it is a replica")
        return socket

    async def _ask_one(self, guide: Place) -> Place:
        s = self._settings
        server = f"the sentinel at {shown(guide)}"
        timeout = s.connect_timeout / len(s.hosts)
        socket = await self._socket_to(guide, timeout, sentinel=True)
        if socket.facts.get(b"mode") != b"sentinel":
            raise BrokerRefused(f"{shown(guide)} is no sentinel; sentinels usually have the port 26379")
        try:
            found = await socket.ask(pack(("SENTINEL", "GET-MASTER-ADDR-BY-NAME", s.master_name or "")), timeout)
        except hiredis.ReplyError as error:
            raise BrokerRefused(f"{server} refuses: {error}") from None
        except OSError as error:
            raise BrokerUnavailable(f"{server} cannot be reached: {error}") from None
        if not found:
            raise BrokerRefused(f"{server} does not know that name; master_name is the one in its `sentinel monitor`")
        return self._note((found[0].decode(errors="replace"), int(found[1])))

    def _note(self, primary: Place) -> Place:
        if self._primary is not None and primary != self._primary:
            moved = f"the primary {self._settings.master_name!r} has moved to {shown(primary)}"
            _log.warning("%s; what %s had not replicated is lost", moved, shown(self._primary))
            while self._to_primary:
                self._to_primary.pop().drop(moved)
        return primary

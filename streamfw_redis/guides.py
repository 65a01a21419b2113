"""Finds the primary by asking other servers, the guides: sentinels, or the nodes of a cluster.

Each new connection asks for the primary's address. That is not enough, because a former primary that is frozen or cut
off closes no connection. So a task keeps asking.
"""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod

from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable

from .login import Place, log_in
from .settings import Settings
from .wire import Socket

_log = logging.getLogger("streamfw.redis")


class Guides(ABC):
    """The guides to one primary. A guide that fails is asked last from then on.

    `every`: seconds between two questions. `unanswered`: begins the error if no guide names the primary.
    """

    def __init__(self, settings: Settings, every: float, unanswered: str, owner: Supervisor) -> None:
        self._settings = settings
        self._places = list(settings.hosts)
        self._every = every
        self._unanswered = unanswered
        self._sockets: dict[Place, Socket] = {}
        self._turn = asyncio.Lock()
        self._asked = 0
        self._outage: BrokerError | None = None
        self._primary: Place | None = None
        self._tasks = owner.child()
        self._trouble = Trouble(_log, "watching for a failover")

    @abstractmethod
    async def _ask_one(self, guide: Place) -> Place:
        """Return the primary that a guide names, and act on a change. Raises `BrokerError`."""

    @abstractmethod
    async def _log_in(self, place: Place) -> Socket:
        """Return a new connection to the primary at this place. Raises `BrokerError`."""

    async def connect(self) -> Socket:
        """Return a new connection to the primary. Raises `BrokerError`."""
        failures: dict[Place, BrokerError] = {}
        for _ in self._settings.hosts:
            guide, place = await self._ask()
            self._tasks.repeat("watching for a failover", self._follow, retry=1.0, trouble=self._trouble)
            if place not in failures:
                try:
                    return await self._log_in(place)
                except BrokerUnavailable as error:
                    failures[place] = error
            if self._primary == place:
                self._ask_last(guide)  # it may have missed a failover
        raise failures[place]

    async def _follow(self) -> None:
        await asyncio.sleep(self._every)
        await self._ask()

    async def _ask(self) -> tuple[Place, Place]:
        """Return the first guide that knows the primary, and the primary. Raises `BrokerError`."""
        asked = self._asked
        async with self._turn:
            if self._outage is not None and self._asked != asked:  # callers share a failure, which may take long
                raise self._outage
            self._outage = None
            failures = []
            for guide in tuple(self._places):
                try:
                    self._primary = await self._ask_one(guide)
                    return guide, self._primary
                except BrokerError as error:
                    failures.append(error)
                    self._ask_last(guide)
            kind = BrokerUnavailable if all(one.transient for one in failures) else BrokerRefused
            self._outage = kind(f"{self._unanswered}: {'; '.join(dict.fromkeys(map(str, failures)))}")
            self._asked += 1
            raise self._outage

    async def _socket_to(self, guide: Place, timeout: float, *, sentinel: bool = False) -> Socket:
        """Return the connection to a guide, and close the one to any other. Raises `BrokerError`."""
        for other in self._sockets.keys() - {guide}:
            self._sockets.pop(other).drop()
        socket = self._sockets.get(guide)
        if socket is None or socket.broken is not None:
            socket = await log_in(self._settings, guide, timeout, self._tasks, sentinel=sentinel)
            self._sockets[guide] = socket
        return socket

    def _ask_last(self, guide: Place) -> None:
        self._places.sort(key=lambda place: place == guide)

    async def close(self) -> None:
        """Stop asking."""
        await self._tasks.close()
        for socket in self._sockets.values():
            socket.drop()

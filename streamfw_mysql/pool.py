"""Idle connections, and a limit on those in use. A broken connection is replaced when the next one is needed."""

from __future__ import annotations

import asyncio
import time
from functools import partial
from typing import Final

from streamfw.brokerkit.leases.pace import Pace
from streamfw.errors import BrokerClosed

from .link import Link
from .login import Login

_STALE: Final = 120.0  # seconds; routers forget idle connections without telling either side


class Pool:
    """Up to `size` connections. The one that was used last is used next.

    `idle`: seconds after which the server ends a silent session. `variables`: further ones for each session.
    """

    def __init__(self, login: Login, size: int, idle: int, variables: str) -> None:
        self.idle = idle
        self._variables = variables
        self._login = login
        self._room = asyncio.Semaphore(size)
        self._idle: list[Link] = []
        self._taken: set[Link] = set()
        self._closed = False
        self.pace = Pace()

    async def take(self) -> Link:
        """Wait for a connection, which has to be given back. Raises `BrokerError`."""
        await self._room.acquire()
        try:
            link = self._reusable() or await self._connect()
            if self._closed:
                link.close()
            self.check_open()
        except BaseException:
            self._room.release()
            raise
        link.timeout = min(link.timeout, self.pace.silence)
        self._taken.add(link)
        return link

    async def _connect(self) -> Link:
        variables = f"wait_timeout = {self.idle}, {self._variables}"
        return await self.pace.connect(partial(self._login.connect, variables), Link.close)

    def shorten_idle(self, seconds: int) -> None:
        """Let the server end a silent session after at most `seconds`. Unused sessions are replaced for that."""
        if seconds < self.idle:
            self.idle = seconds
            self.close_unused()

    def check_open(self) -> None:
        """Raise `BrokerClosed` after `close`."""
        if self._closed:
            raise BrokerClosed("the connection to MySQL was closed")

    def _reusable(self) -> Link | None:
        self.check_open()
        while self._idle:
            link = self._idle.pop()
            if not link.broken and time.monotonic() - link.used < min(_STALE, self.idle / 2):
                return link
            link.close()
        return None

    def give(self, link: Link) -> None:
        """Take a connection back. One with an open transaction is abandoned. May be called again."""
        if link not in self._taken:
            return
        self._taken.remove(link)
        self._room.release()
        self.pace.failing = link.broken
        if link.broken or link.in_transaction:
            link.close()
            self._login.abandon(link.token)
        else:
            self._idle.append(link)

    def close(self) -> None:
        """Close all connections, also those in use."""
        self._closed = True
        for link in self._taken:
            link.abort()
        self.close_unused()

    def unanswered(self, seconds: float) -> list[Link]:
        """Return the connections that have waited so long for the answer to a short script."""
        return [link for link in self._taken if time.monotonic() - link.asked > seconds]

    def close_unused(self) -> None:
        """Close the idle connections."""
        while self._idle:
            self._idle.pop().close()

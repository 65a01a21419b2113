"""Keeps commits that were given up from piling up on the server.

A commit that waits for a synchronous standby ignores time limits and the end of its connection, so its server process
stays. Each replacement would add another one. So no session is opened while one of ours waits in this way. They are not
cancelled, because that would show their commits to others before the standby has them.
"""

from __future__ import annotations

import logging
import time
from functools import cache
from typing import Final

import asyncpg

from streamfw.errors import BrokerUnavailable
from streamfw_postgres.errors import cannot_run

from .settings import Session

log = logging.getLogger("streamfw.postgres")
_LOOK_AGAIN: Final = 0.5  # seconds
_ACTIVE: Final = """select pid, wait_event = 'SyncRep' from pg_catalog.pg_stat_activity
where pid = any($1::int[]) and state = 'active' and usename = session_user"""


@cache
def _warn_once(refusal: str) -> None:
    log.warning("whether earlier commits still wait for a synchronous standby is not checked: %s", refusal)


class AbandonedSessions:
    """The server processes of the sessions that one `Database` has terminated."""

    def __init__(self) -> None:
        self._pids: set[int] = set()
        self._waiting = 0
        self._look_at = 0.0

    def before_connecting(self, purpose: str) -> None:
        """While commits wait, let only a few connections look whether they still do. Raises `BrokerUnavailable`."""
        if self._waiting and time.monotonic() < self._look_at:
            raise self._refusal(purpose)
        self._look_at = time.monotonic() + _LOOK_AGAIN

    async def admit(self, session: Session, purpose: str) -> None:
        """Watch a new session. Raises `BrokerUnavailable` instead if commits wait."""
        if pids := list(self._pids):
            active = await self._active(session, pids)
            self._pids -= set(pids) - {row[0] for row in active}
            self._waiting = sum(bool(row[1]) for row in active)
            if self._waiting:
                raise self._refusal(purpose)
        session.on_terminate = lambda pid: self._pids.add(pid)

    async def _active(self, session: Session, pids: list[int]) -> list[asyncpg.Record]:
        try:
            return await session.fetch(_ACTIVE, pids)
        except asyncpg.PostgresError as error:
            if not cannot_run(error):
                raise
            _warn_once(str(error))
            return []

    def _refusal(self, purpose: str) -> BrokerUnavailable:
        return BrokerUnavailable(
            f"Postgres: connecting ({purpose}): {self._waiting} earlier commits still wait for a synchronous standby: "
            "bring it back, or change synchronous_standby_names"
        )

"""Prevents commits that this process has abandoned from piling up on the server.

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
from streamfw_postgres.errors import refuses_statement

from .settings import Session

log = logging.getLogger("streamfw.postgres")
_RECHECK_INTERVAL: Final = 0.5  # seconds
_ACTIVE_SESSIONS: Final = """select pid, wait_event = 'SyncRep' from pg_catalog.pg_stat_activity
where pid = any($1::int[]) and state = 'active' and usename = session_user"""


@cache
def _warn_once(refusal: str) -> None:
    log.warning("whether earlier commits still wait for a synchronous standby is not checked: %s", refusal)


class AbandonedSessions:
    """The server processes of the sessions that one `Database` has terminated."""

    def __init__(self) -> None:
        self._pids: set[int] = set()  # of terminated sessions that may still be active on the server
        self._blocked = 0  # how many of their commits waited for a standby at the last check
        self._next_check_at = 0.0

    def before_connecting(self, purpose: str) -> None:
        """While commits wait, let only a few connections check whether they still do. Raises `BrokerUnavailable`."""
        if self._blocked and time.monotonic() < self._next_check_at:
            raise self._refusal_error(purpose)
        self._next_check_at = time.monotonic() + _RECHECK_INTERVAL

    async def admit(self, session: Session, purpose: str) -> None:
        """Check on a new session whether abandoned commits still wait, and raise `BrokerUnavailable` if they do.

        Otherwise arrange that this session is recorded when it is terminated.
        """
        if pids := list(self._pids):
            active = await self._read_active(session, pids)
            self._pids -= set(pids) - {row[0] for row in active}
            self._blocked = sum(bool(row[1]) for row in active)
            if self._blocked:
                raise self._refusal_error(purpose)
        session.on_terminate = lambda pid: self._pids.add(pid)

    async def _read_active(self, session: Session, pids: list[int]) -> list[asyncpg.Record]:
        """Return those of `pids` that are active, each with whether it waits for a standby.

        Without access, return none.
        """
        try:
            return await session.fetch(_ACTIVE_SESSIONS, pids)
        except asyncpg.PostgresError as error:
            if not refuses_statement(error):
                raise
            _warn_once(str(error))
            return []

    def _refusal_error(self, purpose: str) -> BrokerUnavailable:
        return BrokerUnavailable(
            f"Postgres: connecting ({purpose}): {self._blocked} earlier commits still wait for a synchronous standby: "
            "bring it back, or change synchronous_standby_names"
        )

"""Keeps commits that were given up from piling up on the server.

A commit that waits for a synchronous standby ignores time limits and the end of its connection, so its server process
stays. Each replacement would add another one. So no session is opened while one of ours waits in this way. They are not
cancelled, because that would show their commits to others before the standby has them.
"""

from __future__ import annotations

import time
from typing import Final

from streamfw.errors import BrokerUnavailable

from .settings import Session

__all__ = ["AbandonedSessions"]

_LOOK_AGAIN: Final = 0.5  # seconds
_ACTIVE: Final = """select pid, wait_event = 'SyncRep' from pg_catalog.pg_stat_activity
where pid = any($1::int[]) and state = 'active' and usename = session_user"""


class AbandonedSessions:
    """The server processes of the sessions that one `Database` has terminated."""

    def __init__(self) -> None:
        self._pids: set[int] = set()
        self._waiting, self._look_at = 0, 0.0

    def before_connecting(self, purpose: str) -> None:
        """While commits wait, let only a few connections look whether they still do. Raises `BrokerUnavailable`."""
        if self._waiting and time.monotonic() < self._look_at:
            raise self._refusal(purpose)
        self._look_at = time.monotonic() + _LOOK_AGAIN

    async def admit(self, session: Session, purpose: str) -> None:
        """Watch a new session. Raises `BrokerUnavailable` instead if commits wait."""
        if pids := list(self._pids):
            active = await session.fetch(_ACTIVE, pids)
            self._pids -= set(pids) - {row[0] for row in active}
            self._waiting = sum(bool(row[1]) for row in active)
            if self._waiting:
                raise self._refusal(purpose)
        session.on_terminate = lambda pid: self._pids.add(pid)

    def _refusal(self, purpose: str) -> BrokerUnavailable:
        return BrokerUnavailable(
            f"Postgres: connecting ({purpose}): {self._waiting} earlier commits still wait for a synchronous standby: "
            "bring it back, or change synchronous_standby_names"
        )

"""Ends the sessions that have lost their owner. If a socket closes in a silent network, its session keeps its locks.

Theory of operation
    A session holds a named lock as its *token*, and ``kill is_used_lock(token)`` finds and ends it in one statement.
    An id could name another session, behind a proxy or after a failover. We so end each session that we have abandoned.

    If a process vanishes, the server ends its own sessions after their short ``wait_timeout``. That of a handler is
    long. So its transaction also holds a *mark*, and the owner's renewing session holds a *lease* for it. Both are
    locks that are named after the session's id. Any process ends a session whose mark has had no lease for the owner's
    term. Locks cannot be listed, so the mark has that term as one of a few powers of two.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from streamfw.brokerkit.leases.term import RENEW_AFTER
from streamfw.brokerkit.trouble import Trouble
from streamfw.errors import BrokerError, BrokerRefused

from .errors import number
from .link import Link
from .login import Login
from .pool import Pool

log = logging.getLogger("streamfw.mysql")

_NO_SESSION: Final = 1094
_POWERS: Final = range(2, 16)  # of a mark, whose longest term exceeds the wait_timeout of a handler
_SESSIONS: Final = "information_schema.processlist"
_MARKS: Final = ", ".join(f"is_used_lock(concat('streamfw mark {power} ', id))" for power in _POWERS)
_UNLEASED: Final = f"""select id, time, field(id, {_MARKS}) + 1 as power from {_SESSIONS}
where db = database() and is_free_lock(concat('streamfw lease ', id)) having power > 1"""
_STAYS: Final = (
    "MySQL: session {0} has lost its owner, and may keep locks. It cannot be ended: {1}. If it is still a session of "
    "this service, run `kill {0}` as an administrator"
)
_EXPIRED: Final = "ending the transaction of session %s, because its process has not renewed its lease for %d s"
_NO_RIGHT: Final = "log all connections in as the same user, or give the broker's user the right connection_admin"


class Reaper:
    """Works on the connection of `renewing`, and finds silent ones in `shared`.

    - `term`: the longest one of this process, in seconds. `leased`: the tokens of its handlers' transactions.
    - `watches`: whether it looks for the sessions of other processes even without a transaction of its own.
    - `problem`: names a session that cannot be ended, for health.
    """

    def __init__(self, login: Login, term: float, renewing: Pool, shared: Pool) -> None:
        self._login = login
        self._renewing = renewing
        self._shared = shared
        self.term = term
        self.leased: set[str] = set()
        self.watches = False
        self.problem: str | None = None
        self._unleased: dict[str, float] = {}  # when each mark was first seen without its lease
        self._look_at = 0.0
        self._refusals = Trouble(log, "ending abandoned sessions")  # the sources report an outage

    @property
    def _power(self) -> int:
        return next((power for power in _POWERS if 2**power >= self.term), _POWERS[-1])

    def mark(self) -> str:
        """Return the SQL for the name of the calling session's mark."""
        return f"concat('streamfw mark {self._power} ', connection_id())"

    async def step(self) -> float:
        """Do what is due, and return the seconds until the next step. Raises `BrokerError`."""
        pace = self._renewing.pace
        overdue = self._shared.unanswered(pace.silence)
        is_due = self.problem is not None or time.monotonic() >= self._look_at
        looks = is_due and self._login.has_tokens and (self.watches or bool(self.leased))
        if overdue or looks or self._login.abandoned or self.problem:
            try:
                await self._reap(overdue, looks)
            except BrokerError as error:
                self._unleased.clear()  # after an outage, the other processes need time to take their leases again
                if isinstance(error, BrokerRefused):
                    self._refusals.failed(error)
                raise
            self._refusals.worked()
        return min(0.5, RENEW_AFTER * pace.term)

    async def _reap(self, overdue: Sequence[Link], looks: bool) -> None:
        link = await self._renewing.take()
        try:
            for waiting in overdue:
                await self._abort_if_silent(link, waiting)
            problems = [await self._end_abandoned(link, token) for token in list(self._login.abandoned)]
            if looks:
                problems += [await _kill(link, mark) for mark in await self._expired(link)]
            self.problem = next(filter(None, problems), None)
        finally:
            self._renewing.give(link)

    async def _abort_if_silent(self, link: Link, waiting: Link) -> None:
        """A renewal passes over locked rows, so their leases could end before the `command_timeout` of `waiting`."""
        sql = f"select 1 from {_SESSIONS} where id = is_used_lock('{waiting.token}') and command = 'Sleep'"
        is_idle = self._login.has_tokens and (await link.send([sql])).rows
        if is_idle and waiting in self._shared.unanswered(self._renewing.pace.silence):
            waiting.abort()
            self._shared.close_unused()  # they have probably fallen silent too

    async def _end_abandoned(self, link: Link, token: str) -> str | None:
        session = self._login.abandoned.get(token)
        problem = None
        if self._login.has_tokens:
            problem = await _kill(link, token)
        elif session and (await link.send([f"select 1 from {_SESSIONS} where id = {session}"])).rows:
            problem = _STAYS.format(session, "the server refuses get_lock(), by which streamfw identifies a session")
        if problem is None:
            self._login.abandoned.pop(token, None)
        return problem

    async def _expired(self, link: Link) -> list[str]:
        """Take the leases of this process, and return the marks that have had none for their term."""
        leases = [f"get_lock(concat_ws(' ', 'streamfw lease', is_used_lock('{token}')), 0)" for token in self.leased]
        renewal = ", ".join(["do release_all_locks()", f"get_lock('{link.token}', 0)", *leases])
        answer = await link.send([renewal, _UNLEASED])
        now = time.monotonic()
        self._look_at = now + min(2**self._power / 8, self._renewing.idle / 4)

        earlier = self._unleased
        self._unleased = {}
        expired = []
        for session, seconds, power in answer.rows:
            mark = f"streamfw mark {power} {session}"
            self._unleased[mark] = earlier.get(mark, now)
            if min(seconds, now - self._unleased[mark]) >= 2**power:
                expired.append(mark)
                if self.problem is None:
                    log.warning(_EXPIRED, session, 2**power)
        return expired

    async def close(self) -> None:
        """End the sessions that the stop has abandoned, unless the server is away."""
        if self._login.abandoned:
            with suppress(BrokerError, TimeoutError):
                await asyncio.wait_for(self._reap((), looks=False), 1.0)


async def _kill(link: Link, name: str) -> str | None:
    """End the session that holds a named lock, if there is one. Return why it stays."""
    holder = f"is_used_lock('{name}')"
    ((session,),) = (await link.send([f"select {holder}"])).rows
    try:
        if session is not None:
            await link.run(f"kill connection coalesce({holder}, 0)", "ending it")
    except BrokerRefused as error:
        if number(error) != _NO_SESSION:
            return _STAYS.format(session, f"{error}; {_NO_RIGHT}")
    return None

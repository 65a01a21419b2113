"""The connections of one process, and the transactions on them.

Theory of operation
    Our own sessions wait one second for a lock, and work is repeated after that and after a deadlock. So no statement
    goes on waiting in the server when we have given up. The server ends these sessions when they are silent for a
    lease's term, which frees the locks of a suspended process.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
import re
import time
from typing import Final, TypeVar

from streamfw.brokerkit.leases.table import Failure
from streamfw.brokerkit.leases.term import term_of
from streamfw.brokerkit.sql.database import Database, Work
from streamfw.contracts.store.transactions import Terms
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerError, BrokerUnavailable

from .dialect import MySqlDialect, dialect_of
from .errors import DEADLOCK, Lost, failure, number
from .handler_sessions import HandlerSessions
from .link import Undecodable
from .login import Login
from .pool import Pool
from .reaper import Reaper
from .session import MySqlSession
from .settings import Settings
from .transaction import UTC, HandlerTransaction

T = TypeVar("T")
SESSIONS: Final = 4
"""Shared sessions for claims, settlements and publishing. One more renews."""
_LEAST_IDLE: Final = 5  # seconds; a busy event loop must not end the session that renews
# MariaDB's limits for idle transactions would replace wait_timeout.
_OWN: Final = f"""{UTC}, innodb_lock_wait_timeout = 1, lock_wait_timeout = 1
  /*M! , idle_transaction_timeout = 0, idle_readonly_transaction_timeout = 0, idle_write_transaction_timeout = 0 */"""
_CLUSTERS: Final = {
    ("wsrep_on", "ON"): "Galera",
    ("group_replication_single_primary_mode", "OFF"): "Group Replication with several primaries",
}
_UNSUPPORTED: Final = (
    "%s is not supported: its locks do not reach every node or shard. Unless all connections lead to one primary, "
    "messages can be handled twice, out of order, or be lost"
)


class MySqlDatabase(Database):
    """See `Database`. `claims` has the connections of the row lock form, and `handlers` those of transactions."""

    log = logging.getLogger("streamfw.mysql")
    dialect: MySqlDialect

    def __init__(self, settings: Settings, owner: Supervisor | None = None) -> None:
        self.login = Login(settings)
        self.dialect = MySqlDialect()
        self.timeout = settings.command_timeout
        idle = math.ceil(max(term_of(settings.lease), 10)) + 1
        self.shared = Pool(self.login, SESSIONS, idle, _OWN)
        self._renewing = Pool(self.login, 1, idle, _OWN)
        self.claims = Pool(self.login, 10_000, idle, _OWN)
        self.reaper = Reaper(self.login, term_of(settings.lease), self._renewing, self.shared)
        self.handlers = HandlerSessions(self.login, settings, self.rows, self.reaper, Supervisor(owner))
        self._untold: BrokerError | None = None  # why the server refuses XA, until a warning has said so

    async def check_cluster(self) -> None:
        """Warn about servers that are not supported, and find out whether there are XA transactions."""
        names = [name for name, _ in _CLUSTERS]
        variables = await self.rows("show variables where variable_name in (?, ?)", names)
        clusters = [_CLUSTERS.get((name, value)) for name, value in variables]
        for cluster in filter(None, [*clusters, *re.findall("Vitess|PlanetScale", self.login.version)[:1]]):
            self.log.warning(_UNSUPPORTED, cluster)
        if self.handlers.has_xa and (refusal := await self.handlers.try_xa(self.shared)):
            self._untold = refusal

    async def begin(self) -> None:
        """Connect, and choose the dialect."""
        self.shared.give(link := await self.shared.take())
        self.dialect = dialect_of(self.login.version, link.packet)

    async def _once(self, pool: Pool, work: Work[T], writes: bool) -> T:
        link = await pool.take()
        committing = False
        try:
            session = MySqlSession.on(link, *["start transaction"] * writes)
            result = await work(session)
            committing = writes
            await session.flush(*["commit"] * writes)
            return result
        except Exception as error:
            if writes:
                await link.roll_back()
            if isinstance(error, Lost) and not committing:
                raise BrokerUnavailable(str(error)) from error.__cause__
            raise
        finally:
            pool.give(link)

    async def _repeated(self, pool: Pool, work: Work[T], writes: bool = True, waits: bool = True) -> T:
        until = time.monotonic() + self.timeout
        while True:
            try:
                return await self._once(pool, work, writes)
            except BrokerUnavailable as error:
                pool.check_open()  # closing has ended the statement
                again = number(error) == DEADLOCK or isinstance(error, Undecodable)
                again = again or (waits and failure(error) == "locked")
                if not again or time.monotonic() > until:
                    raise
            await asyncio.sleep(random.uniform(0.001, 0.02))

    async def read(self, work: Work[T]) -> T:
        """See `Database.read`."""
        return await self._repeated(self.shared, work, writes=False)

    async def write(self, work: Work[T]) -> T:
        """See `Database.write`."""
        return await self._repeated(self.shared, work)

    async def settle(self, work: Work[T]) -> T:
        """See `Database.settle`."""
        return await self._repeated(self.shared, work, waits=False)

    def serve(self, term: float) -> None:
        """See `Database.serve`. The server soon ends the renewing session of a process that has vanished."""
        self.reaper.term = max(self.reaper.term, term)
        self._renewing.pace.serve(term)
        self._renewing.shorten_idle(max(_LEAST_IDLE, math.ceil(term / 2)))

    async def reserve(self, work: Work[T]) -> T:
        """See `Database.reserve`."""
        return await self._repeated(self._renewing, work)

    async def renew(self, work: Work[T], meanwhile: Work[T]) -> T:
        """See `Database.renew`."""
        return await self._repeated(self._renewing, work, waits=False)

    def transaction(self, terms: Terms) -> HandlerTransaction:
        """See `Database.transaction`."""
        if self._untold is not None:
            text = "%s; without XA, a handler that commits by itself writes again at each retry"
            self.log.warning(text, self._untold)
            self._untold = None
        self.serve(self.reaper.term)
        self.reaper.watches |= not terms.internal
        return HandlerTransaction(self.handlers, terms.lender, terms.internal)

    def failure(self, error: BrokerError) -> Failure | None:
        """See `Database.failure`."""
        return failure(error)

    async def close(self) -> None:
        """See `Database.close`."""
        try:
            await self.handlers.silence.close()
            await self.reaper.close()
        finally:
            for pool in (self.shared, self._renewing, self.claims, self.handlers.pool):
                pool.close()
        await asyncio.sleep(0)  # transports close their sockets in the next turn

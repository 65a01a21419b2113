"""The sessions through which the members of a `PostgresConnection` reach the database."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from streamfw.contracts.store.few_connections import Purpose
from streamfw.contracts.supervisor import Supervisor

from .consume.statements import Statements
from .limits import QUICK, SLOW
from .schema.migrate import require
from .schema.migrations import Part
from .sessions.database import Database
from .sessions.dedicated import DedicatedConnection
from .sessions.shared import SessionPool, SharedConnection
from .settings import Settings

PATIENT: Final = 120.0
"""The timeout, in seconds, of statements that read whole queues."""


class Access:
    """The sessions of one connection to the broker. Each session is opened when it is first used.

    A *role* runs the statements of one purpose, one after another. A dedicated role has a session of its own, and a
    shared role borrows a session from a pool for each call.

    - `check_open` raises `BrokerClosed` after the connection was closed. `tasks` is its supervisor.
    - `publishing` is the role that publishes, and `patient` is the role for commands and other slow work.
    - `purpose` says what the connection is for in an app without handlers, which uses few sessions. In other apps it is
      None.
    """

    def __init__(
        self, database: Database, settings: Settings, check_open: Callable[[], None], tasks: Supervisor
    ) -> None:
        self.database = database
        self.settings = settings
        self.check_open = check_open
        self.tasks = tasks
        self.statements = Statements(settings.schema)
        timeout = settings.command_timeout
        self.quick = SessionPool("claiming and settling", database.connect, QUICK, timeout)
        self._slow = SessionPool("slow work", database.connect, SLOW, timeout)
        self.renewing = SessionPool("renewing", database.connect, 1, timeout)
        self.pools = self.quick, self._slow, self.renewing
        self.publishing = DedicatedConnection("publishing", database.connect, timeout)
        self.patient = self.shared("administration", PATIENT)
        self.purpose: Purpose | None = None
        self._dedicated = [self.publishing]
        self._checked: set[str] = set()
        self._checking = asyncio.Lock()  # one check at a time, because each migration opens a further session
        database.watch.listeners.append(self._forget_checks)

    def _forget_checks(self, is_another: bool) -> None:
        if is_another:  # it may lack the last migrations
            self._checked.clear()

    def use_few_sessions(self, purpose: Purpose) -> None:
        """Let all pools share one session. A relay also publishes on that session, so `publishing` is replaced."""
        self.purpose = purpose
        self.quick.share_one_session(self._slow, self.renewing)
        if purpose == "relaying":
            self.publishing.terminate()
            self.publishing = self.shared("publishing", self.settings.command_timeout)

    def dedicated(
        self,
        name: str,
        timeout: float | None = None,
        session: dict[str, str] | None = None,
        database: Database | None = None,
    ) -> DedicatedConnection:
        """Return a new role whose statements all run in the same server process.

        Behind a pooler, that needs `direct_url`.

        `session` has the settings of the session. `database` names another server than the primary.
        """
        connect = (database or self.database).connect_direct
        role = DedicatedConnection(name, connect, timeout or self.settings.command_timeout, session)
        self._dedicated.append(role)
        return role

    def shared(self, name: str, timeout: float | None = None) -> SharedConnection:
        """Return a new role that borrows a session for each call. With a `timeout`, in seconds, the role borrows from
        the pool for slow work, so that it does not delay claims and settlements."""
        return SharedConnection(name, self.quick if timeout is None else self._slow, timeout)

    async def leave(self, role: DedicatedConnection) -> None:
        """Close a dedicated role that is no longer needed."""
        self._dedicated.remove(role)
        await role.close()

    async def require(self, part: Part) -> None:
        """Check that the tables of a feature are up to date, or migrate them if the settings allow that. Only the first
        successful call for a `part` asks the server."""
        self.check_open()
        if part.name in self._checked:
            return
        async with self._checking:
            if part.name not in self._checked:
                await require(self.patient, self.database.connect, self.settings.schema, part, self.settings.migrates)
                self._checked.add(part.name)

    @property
    def sent(self) -> int:
        """The number of statements that these sessions have sent."""
        return sum(role.statements for role in self._dedicated) + sum(pool.statements for pool in self.pools)

    async def close(self) -> None:
        """Close all sessions."""
        for pool in self.pools:
            pool.close()
        await asyncio.gather(*(role.close() for role in self._dedicated))

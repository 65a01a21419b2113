"""Administration of a Postgres broker, for operators and the command line."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from typing import TYPE_CHECKING

from streamfw.broker import Connection, DeadLetters, QueueStatus, Subscription
from streamfw.message import Message
from streamfw_postgres.schema.history import HISTORY
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.schema.inbox import INBOX
from streamfw_postgres.schema.migrate import require
from streamfw_postgres.schema.migrations import Part
from streamfw_postgres.schema.table_copies import COPIES, REPEAT_SQL
from streamfw_postgres.sessions.database import Database
from streamfw_postgres.sessions.dedicated import DedicatedConnection
from streamfw_postgres.wal.change import LogSource
from streamfw_postgres.wal.setup import DROP_SLOT_SQL, SlotStatus, create, needs_of, plans_of, read_slots

from .dead_letters import PostgresDeadLetters
from .explain import Explained, explain
from .history import Finished, read_history
from .inbox import InboxStatus, read_inbox
from .queues import pause_groups, read_queues, read_waiting
from .status import Status, read_status

if TYPE_CHECKING:
    from streamfw_postgres.consume.statements import Statements
    from streamfw_postgres.settings import Settings
    from streamfw_postgres.wal.readers import LogReaders

__all__ = ["Administration"]

_STEP = 2_000  # marks that one statement removes
_PATIENT = 120.0  # seconds, because these statements read whole queues


class Administration(Connection):
    """The administrative part of a `PostgresConnection`. It has a connection of its own, which opens when it is first
    used."""

    settings: Settings
    statements: Statements
    _log: LogReaders

    def __init__(self, database: Database) -> None:
        self._database = database
        self._admin: DedicatedConnection | None = None
        self._parts: set[str] = set()

    @abstractmethod
    def dedicated(
        self,
        name: str,
        timeout: float | None = None,
        session: dict[str, str] | None = None,
        database: Database | None = None,
    ) -> DedicatedConnection:
        """Return a new connection for one purpose."""

    @abstractmethod
    def check_open(self) -> None:
        """Raise `BrokerClosed` after `close`."""

    @abstractmethod
    def available(self, queue: str) -> None:
        """Wake the subscribers of a queue."""

    async def dead_letters(self, name: str) -> DeadLetters:
        """See `Connection.dead_letters`."""
        self.check_open()
        return PostgresDeadLetters(self._patient(), self.settings.schema, name, self.available)

    async def require(self, part: Part) -> None:
        """Check the tables of a feature, once per connection."""
        self.check_open()
        if part.name not in self._parts:
            settings = self.settings
            await require(self._patient(), self._database.connect, settings.schema, part, settings.migrates)
            self._parts.add(part.name)

    async def queues(self, subscriptions: Sequence[Subscription] = ()) -> Sequence[QueueStatus]:
        """See `Connection.queues`. Rows that a claim has locked count as waiting."""
        self.check_open()
        return await read_queues(self._patient(), self.settings.schema)

    async def peek(self, subscription: Subscription, limit: int = 100) -> Sequence[Message]:
        """See `Connection.peek`. The messages that wait for their time come last."""
        self.check_open()
        return await read_waiting(self._patient(), self.settings.schema, subscription.name, subscription.group, limit)

    async def history(
        self, name: str, *, message_id: str | None = None, key: str | None = None, limit: int = 100
    ) -> Sequence[Finished]:
        """Return the latest finished messages of a queue with ``history=``."""
        await self.require(HISTORY)
        return await read_history(self._patient(), self.settings.schema, name, message_id, key, limit)

    async def pause(self, name: str, group: str | None = None) -> Sequence[str]:
        """Pause a group of a queue, or all groups, in every process. Return the paused groups.

        Running handlers and messages that were already claimed are finished. Publishing continues. The pause lasts
        until `resume`, also beyond a restart. Raises `BrokerError`.
        """
        return await self._pause(name, group, True)

    async def resume(self, name: str, group: str | None = None) -> Sequence[str]:
        """Let paused groups continue, in every process. Return their names. Raises `BrokerError`."""
        return await self._pause(name, group, False)

    async def _pause(self, name: str, group: str | None, paused: bool) -> Sequence[str]:
        self.check_open()
        groups = await pause_groups(self._patient(), self.settings.schema, name, group, paused)
        self.available(name)
        return groups

    async def explain(self, name: str, group: str) -> Sequence[Explained]:
        """Execute the statements of a subscriber for up to 100 messages, undo everything, and return their plans.
        Raises `BrokerError`."""
        self.check_open()
        return await explain(self._patient(), self.statements, self.settings.schema, name, group)

    async def slots(self) -> Sequence[SlotStatus]:
        """Return the replication slots of the server, also those of other programs. Raises `BrokerError`."""
        self.check_open()
        return await read_slots(self._log.server(self._patient()).reader)

    async def drop_slot(self, name: str) -> None:
        """Drop a replication slot that nobody reads. Its reader misses all changes until it has a new one. Raises
        `BrokerError`."""
        self.check_open()
        await self._log.server(self._patient()).reader.fetch(DROP_SLOT_SQL, name)

    async def prepare_log(self, subscriptions: Sequence[Subscription], plan: bool = False) -> Sequence[str]:
        """Create the slots and publications that these subscriptions to `Wal` need, and return the SQL. With `plan`,
        only return it. Raises `BrokerError`."""
        self.check_open()
        sources = [(one.source, one.group) for one in subscriptions if isinstance(one.source, LogSource)]
        server = self._log.server(self._patient())
        needs = await needs_of(server, plans_of(sources))
        for one in () if plan else needs:
            await create(server, one)
        return [statement for one in needs for statement in one.statements]

    async def copy_again(self, table: str) -> Sequence[str]:
        """Deliver the existing rows of a table again, to all subscribers with ``Wal(.., snapshot=True)``. Return their
        slots. Raises `BrokerError`."""
        await self.require(COPIES)
        return [row[0] for row in await self._patient().fetch(placed(REPEAT_SQL, self.settings.schema), None, table)]

    async def inbox(self) -> Sequence[InboxStatus]:
        """Return what the inbox knows of each subscriber. Reads the whole table. Raises `BrokerError`."""
        await self.require(INBOX)
        return await read_inbox(self._patient(), self.settings.schema)

    async def prune_inbox(self, age: float) -> int:
        """Remove the marks that are older than `age` seconds, in small steps. Return their number. Messages that come
        again later count as new. Raises `BrokerError`."""
        removed, marks = 0, self.marks()
        while count := await marks.prune(age, _STEP):
            removed += count
        return removed

    async def status(self) -> Status:
        """Return depth, age and health of every queue. Reads the index entries of all messages, so do not call it
        often."""
        self.check_open()
        return await read_status(self._patient(), self.settings.schema)

    def _patient(self) -> DedicatedConnection:
        if self._admin is None:
            self._admin = self.dedicated("administration", _PATIENT)
        return self._admin

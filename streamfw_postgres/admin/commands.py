"""The statements that `DatabaseAdministration` needs, for Postgres."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Sequence

from streamfw.broker import REPLY_PREFIX, DeadLetters, QueueStatus, Subscription
from streamfw.brokerkit.own_tables.administration import StandardQueues, TableQueues
from streamfw.brokerkit.own_tables.routes import Reader, TableRoutes
from streamfw.contracts.administration import Portion, Removal, RetryingMessage
from streamfw.errors import BrokerRefused
from streamfw.message import Message
from streamfw_postgres.access import PATIENT, Access
from streamfw_postgres.own.opening import OwnTables
from streamfw_postgres.publish.notifications import address_of
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.sessions.dedicated import DedicatedConnection
from streamfw_postgres.sessions.shared import SharedConnection

from .dead_letters import PostgresDeadLetters
from .discarding import StandardRemoval
from .own_discarding import remove_rows
from .own_tables import DeadRows, end_row_pauses, read_retried_rows, read_rows, read_tables
from .queues import end_orphaned_pauses, read_queues, read_waiting
from .retries import end_pauses, read_retries


def table_refusal(reader: Reader, doing: str, instead: str) -> BrokerRefused:
    """Return the error for a command that works only on the standard table, and was given a table of the service."""
    return BrokerRefused(
        f"Postgres: {reader.name!r} is the service's own table {reader.table.table!r}, so streamfw cannot {doing}: "
        f"{instead}"
    )


class PostgresStandardQueues(StandardQueues):
    """See `StandardQueues`. `table_role` is `PostgresTableQueues.role`, and `available` wakes subscribers."""

    def __init__(
        self, access: Access, routes: TableRoutes, table_role: DedicatedConnection, available: Callable[[str], None]
    ) -> None:
        self._role = access.patient
        self._schema = access.settings.schema
        self._statements = access.statements
        self._routes = routes
        self._table_role = table_role
        self._available = available
        self._estimates = False

    def allow_estimates(self) -> None:
        """See `Administration.allow_estimates`."""
        self._estimates = True

    async def statuses(self) -> Sequence[QueueStatus]:
        """See `StandardQueues.statuses`. Rows that a claim has locked count as waiting."""
        return await read_queues(self._role, self._schema, self._estimates)

    async def registered_groups(self) -> Sequence[tuple[str, str]]:
        """See `StandardQueues.registered_groups`."""
        rows = await self._role.fetch(placed("select queue, grp from {schema}.consumer", self._schema))
        return [(name, group) for name, group in rows]

    async def peek(self, name: str, group: str, limit: int) -> Sequence[Message]:
        """See `StandardQueues.peek`."""
        return await read_waiting(self._role, self._schema, name, group, limit)

    async def retries(self, name: str, group: str, limit: int) -> Sequence[RetryingMessage]:
        """See `StandardQueues.retries`."""
        return await read_retries(self._role, self._schema, name, group, limit)

    async def retry_now(self, name: str, group: str, message_ids: Sequence[str]) -> int:
        """See `StandardQueues.retry_now`."""
        return await end_pauses(self._role, self._schema, name, group, message_ids)

    def remove(self, subscription: Subscription, group: str, removal: Removal) -> AsyncIterator[Portion]:
        """See `StandardQueues.remove`."""
        return StandardRemoval(self._role, self._schema, subscription, removal).portions(group)

    def dead_letters(self, name: str) -> DeadLetters:
        """See `StandardQueues.dead_letters`.

        If some names are routed to tables of the service, requeueing a letter may write to such a table, and therefore
        needs `table_role`.
        """
        role = self._table_role if self._routes else self._role
        return PostgresDeadLetters(role, self._schema, name, self._available, self._routes)

    async def withdraw(self, name: str, group: str) -> int:
        """See `StandardQueues.withdraw`."""
        removed: int = await self._role.value(self._statements.remove_group, name, group)
        await end_orphaned_pauses(self._role, self._schema, name)
        if name.startswith(REPLY_PREFIX):
            await self._role.fetch(self._statements.sweep_replies, REPLY_PREFIX, name)
        await self._role.fetch(self._statements.orphans)
        return removed


class PostgresTableQueues(TableQueues):
    """See `TableQueues`. `role` runs the statements, in sessions that keep the ``search_path`` of the service."""

    def __init__(self, own_tables: OwnTables, routes: TableRoutes, available: Callable[[str], None]) -> None:
        self._own_tables = own_tables
        self._routes = routes
        self._available = available
        self.role = SharedConnection("administration of own tables", own_tables.sessions, PATIENT)

    async def statuses(self, readers: Sequence[Reader]) -> Sequence[QueueStatus]:
        """See `TableQueues.statuses`."""
        return await read_tables(self.role, self._routes, readers)

    async def peek(self, reader: Reader, limit: int) -> Sequence[Message]:
        """See `TableQueues.peek`."""
        return await read_rows(self.role, reader, limit)

    async def retries(self, reader: Reader, limit: int, hold_keys: bool) -> Sequence[RetryingMessage]:
        """See `TableQueues.retries`."""
        return await read_retried_rows(self.role, reader, limit, hold_keys)

    async def retry_now(self, reader: Reader, message_ids: Sequence[str]) -> int:
        """See `TableQueues.retry_now`."""
        return await end_row_pauses(self.role, reader, message_ids)

    async def remove(self, subscription: Subscription, reader: Reader, removal: Removal) -> AsyncIterator[Portion]:
        """See `TableQueues.remove`."""
        rows = await self._own_tables.rows(subscription, reader.table)
        async for portion in remove_rows(self.role, rows, removal):
            yield portion

    def dead_rows(self, reader: Reader) -> DeadLetters:
        """See `TableQueues.dead_rows`."""
        return DeadRows(self.role, self._available, reader)

    def address_of(self, reader: Reader) -> str:
        """See `TableQueues.address_of`."""
        return address_of(reader.table, reader.name)

    def check_withdrawal(self, reader: Reader) -> None:
        """See `TableQueues.check_withdrawal`."""
        raise table_refusal(reader, "forget a group of it", "it has none; empty it with `streamfw purge`")

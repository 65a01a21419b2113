"""Opens subscriptions to a service's tables, after checking them against the server."""

from __future__ import annotations

import logging
import re
from collections.abc import Awaitable, Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Final, TypeVar

import asyncpg

from streamfw.broker import Subscription
from streamfw.brokerkit.leases.rows import Claim
from streamfw.brokerkit.leases.table import DEAD, DONE, RETRY, Ending
from streamfw.brokerkit.leases.term import term_of
from streamfw.brokerkit.own_tables import QueueTable
from streamfw.brokerkit.own_tables.rows import TableRow
from streamfw.brokerkit.own_tables.rules import body_columns, check_lost_columns, warn_of_index
from streamfw.errors import BrokerRefused
from streamfw.outcome import DeadLetter
from streamfw_postgres.consume.host import Host
from streamfw_postgres.consume.settling import LOCK_TIMEOUT
from streamfw_postgres.sessions.database import Database
from streamfw_postgres.sessions.shared import SessionPool, SharedConnection

from .catalog import Shape, read_shape
from .checks import check_subscriber, index_of, refuse
from .sql import TableSql, statement_of

if TYPE_CHECKING:
    from streamfw.brokerkit.own_tables.source import RowSource

    from .rows import OwnRows


log = logging.getLogger("streamfw.postgres")
T = TypeVar("T")
SESSIONS: Final = 2
"""Shared sessions for claims and settlements. One more renews."""
# The condition of an index may have neither the time nor a subquery, and its advice is one line.
_CHANGING: Final = re.compile(
    r"\b(?!(?:in|and|or|not|any)\b)\w+\s*\(|\b(?:select\b|current_|localtime)|--", re.IGNORECASE
)


def claims_of(subscription: Subscription, pool_size: int) -> int:
    """Return how many connections may hold the locked rows of a subscription. Without leases, a slow row keeps its
    claim, and the other workers need further ones."""
    assert isinstance(subscription.source, QueueTable)
    if subscription.transactional:
        return subscription.workers
    return 2 if subscription.source.leased_until else max(2, min(subscription.workers + 1, pool_size))


class OwnTables:
    """The tables of one connection. Their sessions keep the user's ``search_path``, for triggers and for SQL of the
    service. `decoders`: by name and group. `oids`: of the subscribers' tables, by the name that they were given."""

    def __init__(self, host: Host, database: Database, decoders: Mapping[tuple[str, str], object]) -> None:
        self._host = host
        self._database = database
        self._decoders = decoders
        self.oids: dict[str, int] = {}
        timeout = host.settings.command_timeout
        self.sessions = SessionPool("own tables", database.connect, SESSIONS, timeout, for_users=True)
        self.renewing = SessionPool("renewing own tables", database.connect, 1, timeout, for_users=True)

    async def shape(self, table: QueueTable) -> Shape:
        """Read the catalog. Raises `BrokerError`."""
        role = SharedConnection(f"reading the shape of {table.table!r}", self.sessions)
        return await read_shape(lambda sql, values: role.value(sql, *values), table.table)

    async def rows(self, subscription: Subscription, table: QueueTable) -> OwnRows:
        """Return the statements for a subscription. Raises `BrokerRefused` with all that is wrong with the table."""
        from .unseen import LeasedOwnRows

        shape = await self.shape(table)
        host = self._host
        check_subscriber(table, shape, subscription)
        self.oids[table.table] = shape.oid
        sql = TableSql(table, shape)
        name = f"table {table.table!r}"
        reading = SharedConnection(f"claiming from {name}", self.sessions)
        roles = (
            SharedConnection(f"settling in {name}", self.sessions, patience=LOCK_TIMEOUT),
            reading,
            SharedConnection(f"renewing in {name}", self.renewing),
        )
        decoder = self._decoders.get((subscription.name, subscription.group))
        columns = await self._columns(reading, sql, decoder)

        async def read_columns() -> Mapping[str, str]:
            changed = await self.shape(table)
            check_subscriber(table, changed, subscription)
            found = await self._columns(reading, TableSql(table, changed), decoder)
            check_lost_columns(table, own.claims.columns.keys() - found.keys(), decoder, log)
            return found

        lease = term_of(table.lease or host.settings.lease)
        schema = host.settings.schema
        roles[-1].serve(lease)
        own = LeasedOwnRows(
            sql,
            columns,
            read_columns,
            subscription,
            roles,
            schema,
            host.statements.ensure_queue,
            lease,
            host.settings.poll,
        )
        await _try_statements(reading, own, subscription)
        return own

    async def source(self, subscription: Subscription, table: QueueTable) -> RowSource:
        """Return a source that has not begun. Raises `BrokerError`."""
        from streamfw_postgres.advisory.locks import AdvisoryLocks
        from streamfw_postgres.rowlock.source import IDLE

        from .sources import OwnAdvisorySource, OwnLeaseSource, OwnLockSource

        own = await self.rows(subscription, table)
        host = self._host
        settings = self._host.settings
        lease = float(table.lease or settings.lease)
        term = term_of(lease)
        idle = max(lease, IDLE)
        if table.form == "lease":
            return OwnLeaseSource(host, subscription, own, term)
        if table.form == "rowlock":
            most = claims_of(subscription, settings.pool_size)
            return OwnLockSource(host, subscription, own, term, idle, self.sessions, most)
        locks = AdvisoryLocks(subscription, self._database.connect_direct, self.sessions, idle)
        return OwnAdvisorySource(host, subscription, own, term, locks)

    async def _columns(self, role: SharedConnection, sql: TableSql, decoder: object) -> dict[str, str]:
        """Return the columns of the body, with their types. Those that the handler ignores are not read."""
        table = sql.table
        found = [(one.name, one.base) for one in sql.shape.columns.values()]
        if table.query is not None:
            query = f"with claimed as (select * from {sql.name}) select * from ({statement_of(table.query)}) q"
            described = await _tried(role, table, "query=", lambda connection: connection.prepare(query))
            found = [(one.name, one.type.name) for one in described.get_attributes()]
        taken, mistakes = body_columns(table, [name for name, _ in found], decoder)
        refuse(table, mistakes)
        return {name: base for name, base in found if name in taken}


async def _tried(
    role: SharedConnection, table: QueueTable, what: str, work: Callable[[asyncpg.Connection], Awaitable[T]]
) -> T:
    try:
        return await role.atomically(work)
    except BrokerRefused as error:
        if not isinstance(cause := error.__cause__, asyncpg.PostgresError):
            raise
        said = str(cause).partition("\n")[0]
        raise BrokerRefused(f"Postgres: table {table.table!r}: {what} is refused: {said}") from cause


async def _try_statements(role: SharedConnection, own: OwnRows, subscription: Subscription) -> None:
    """Let the server plan the service's SQL, which also checks its rights. Warn if claims have no index."""
    sql = own.sql
    table = own.sql.table

    async def plan(what: str, statement: str) -> str:
        lines = await _tried(role, table, what, lambda connection: connection.fetch(f"explain {statement}"))
        return "\n".join([line[0] for line in lines])

    compared = {"id=": sql.ids, "key=": [sql["key"]] if subscription.ordered_by else []}
    for option, columns in compared.items():  # a domain over an enum has an index, but no operators
        if columns:
            await plan(option, f"select {', '.join(f'{one} = {one}' for one in columns)} from {sql.name}")
    ordered = subscription.ordered_by is not None
    order = sql.order("key") if ordered else sql.order("priority", "due")
    claim = await plan(
        "where=" if table.where else "its claim", f"select from {sql.name} where {sql.ready} order by {order} limit 1"
    )
    if table.query is not None:
        await plan(
            "query=", f"with claimed as (select * from {sql.name}) select * from ({statement_of(table.query)}) q"
        )
    for option, statement in _hooks(own):
        await plan(option, statement)
    keeps_rows = table.done or table.dead or table.status or table.where or table.queue
    narrowed = "Index Cond" in claim or any(index.partial for index in sql.shape.indexes)
    if ("Sort" in claim and "Presorted Key" not in claim and "Merge Append" not in claim) or (
        keeps_rows and not narrowed
    ):
        _advise(sql, ordered)


def _advise(sql: TableSql, ordered: bool) -> None:
    table = sql.table
    changing = _CHANGING.search(table.where or "")
    open_rows = (sql.waiting if table.queue or changing else sql.pending).removeprefix("true and ").removeprefix("true")
    index = re.sub(r"\s*\n\s*", " ", index_of(table, sql.name, ordered, open_rows))
    warn_of_index(
        table, log, index, " (add the constant parts of where= to the condition of this one)" * bool(changing)
    )


def _hooks(own: OwnRows) -> Iterator[tuple[str, str]]:
    row = TableRow(name="", body=b"", id=None, claim=Claim(0, 0.0))
    for option, kind in (("on_done=", DONE), ("on_retry=", RETRY), ("on_dead=", DEAD)):
        if own.ends.hook(kind):
            yield option, own.ends.hooks([Ending(row, kind, 0.0, DeadLetter(""))])[0]

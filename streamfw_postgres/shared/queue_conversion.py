"""Turns a shared group of a log table into an ordinary queue, when its subscribers no longer use `Shared`.

A log table stores each message once, and a shared group keeps its progress in a *journal*. A queue has its own copy of
each message. So the conversion copies the group's unfinished messages from the log into the new queue, and drops the
journal.

No concurrent publish may be lost. A publish that does not see the new queue yet reaches only the log's *intake*, the
queue from which messages move into the log. So the intake is copied last, under a table lock that waits for open
publishes and holds back new ones. That lock stops all queues, so it is tried only briefly.
"""

from __future__ import annotations

import asyncio
import logging
import time

import asyncpg

from streamfw.contracts.logs import ONLY_FOR, is_for
from streamfw.contracts.store.journals import JournalStore
from streamfw.errors import BrokerUnavailable
from streamfw.features.shared.handover import FORGOTTEN_SUFFIX
from streamfw.features.shared.replica import Replica
from streamfw.message import Message
from streamfw_postgres.access import ADMIN_TIMEOUT_SECONDS
from streamfw_postgres.log.log_table import LogTable, cached_with_schema
from streamfw_postgres.log.open_log import OpenLog
from streamfw_postgres.schema.content import insert_sql
from streamfw_postgres.schema.headers import decode_or_empty
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .journal import DROP_JOURNALS

log = logging.getLogger("streamfw.postgres")

_WRITER_WAIT_SECONDS = 20.0  # for open transactions, without a lock
_OPEN_WRITERS = """
select virtualtransaction from pg_locks where mode = 'RowExclusiveLock' and relation = '{schema}.message'::regclass
and database = (select oid from pg_database where datname = current_database())"""
_CONVERSION_LOCK = "select pg_advisory_xact_lock(7377, 22434)"  # two conversions would wait for each other's writes
_STOP_PUBLISHES = "savepoint unlocked; set local lock_timeout = '500ms'; lock table {schema}.message in share mode"
_LOCK_LOG = "select from {schema}.log_locked($1)"
_GROUP_EXISTS = "select true from {schema}.consumer where queue = $1 and grp = $2"
_REGISTER_GROUP = "select {schema}.register_group($1, $2)"
# Selects the group's unfinished records in the log $1. A record is unfinished in three cases:
# - The journal lists its address ($2).
# - Its key is *parked*, so the journal does not list the key's records ($4 has the key hashes, and $5 the first address
#   of each).
# - The group has not scanned that far ($3 has an address per partition). The partition of an address is in the bits
#   from 48 on.
_FROM_UNFINISHED = """
from {schema}.log_record r left join unnest($4::bigint[], $5::bigint[]) parked (key_hash, first) using (key_hash)
where r.log = $1 and (r.address in (select unnest($2::bigint[])) or r.address >= parked.first
  or r.address >= ($3::bigint[])[(r.address >> 48) + 1])"""
# A requeued dead letter has a header that names the only group that it is for.
_REQUEUED_DEAD_LETTERS = (
    f"select r.address, r.headers {_FROM_UNFINISHED} and position('{ONLY_FOR}'::bytea in r.headers) > 0"
)
_LOG_COLUMNS = {column: column for column in ("message_id", "key", "headers", "body")}  # all that a log keeps
# $6 the requeued dead letters of other groups, $7 the queue's consumer.
_COPY_LOG = f"""
{insert_sql(None, consumer="$7", created_at="published_at", **_LOG_COLUMNS)}
{_FROM_UNFINISHED} and r.address <> all($6::bigint[]) order by r.address"""
# $1 the queue's consumer, $2 the intake. The condition on `run_at` is always true, and lets the planner use the two
# partial indexes.
_COPY_INTAKE = f"""
{insert_sql(None, consumer="$1", created_at="created_at", run_at="run_at", **_LOG_COLUMNS)}
from {{schema}}.message where consumer = $2 and (run_at is null or run_at is not null) order by id"""


async def _wait_for_writers(shared_connection: DedicatedConnection, schema: str) -> None:
    """Wait at most `_WRITER_WAIT_SECONDS` for the transactions that have written to any queue until now."""
    deadline = time.monotonic() + _WRITER_WAIT_SECONDS
    writers = set(await shared_connection.fetch(cached_with_schema(_OPEN_WRITERS, schema)))
    while writers and time.monotonic() < deadline:
        await asyncio.sleep(0.1)
        writers &= set(await shared_connection.fetch(cached_with_schema(_OPEN_WRITERS, schema)))


async def _stop_publishes(connection: asyncpg.Connection, schema: str, subject: str) -> None:
    """Hold back publishes until the commit, or warn. A database that is never quiet must not prevent the start."""
    try:
        await connection.execute(cached_with_schema(_STOP_PUBLISHES, schema))
    except (asyncpg.LockNotAvailableError, asyncpg.DeadlockDetectedError):
        await connection.execute("rollback to unlocked")
        log.warning(
            "%s becomes a queue while a long transaction or a vacuum uses the table of the queues. If a transaction "
            "that is open now has published to this queue, its messages reach only the log: publish them again",
            subject,
        )


async def convert_to_queue(table: LogTable, store: JournalStore, group: str, is_forgotten: bool) -> None:
    """Register the queue with the group's unfinished messages, and remove the journal, in one transaction.

    If `is_forgotten`, the group was removed earlier, and its last position is read from the journal that was kept for
    that case. Raises `Removed` for an unknown group, and `BrokerUnavailable` while shared subscribers run.
    """
    subject = f"group {group!r} of {table.name!r}"
    schema = table.host.settings.schema
    # A `Replica` rebuilds the group's state from its journal.
    replica = Replica(await store.open_journal(table.identity + FORGOTTEN_SUFFIX * is_forgotten, group, False), subject)
    shared_connection = table.host.shared("turning a shared group into a queue", ADMIN_TIMEOUT_SECONDS)
    await _wait_for_writers(shared_connection, schema)
    if (await replica.journal.attendance())[0]:  # the number of present subscribers
        raise BrokerUnavailable(f"Postgres: {subject} becomes a queue when its shared subscribers have stopped")
    await replica.load()
    await OpenLog(table).locate("latest")  # empties the intake
    backlog = replica.machine.backlog
    scanned = [backlog.scan_position(partition) for partition in range(table.partitions)]
    parked_starts = [parked.first for parked in backlog.parked.values()]
    # The parameters of `_FROM_UNFINISHED`.
    unfinished_values = (
        table.id,
        list(replica.machine.unfinished_addresses()),
        scanned,
        list(backlog.parked),
        parked_starts,
    )

    async def copy_messages(connection: asyncpg.Connection) -> int | None:
        await connection.execute(_CONVERSION_LOCK)
        await connection.execute(cached_with_schema(_LOCK_LOG, schema), table.id)
        # Another process was faster.
        if await connection.fetchval(cached_with_schema(_GROUP_EXISTS, schema), table.name, group):
            return None
        consumer = await connection.fetchval(cached_with_schema(_REGISTER_GROUP, schema), table.name, group)
        for_other_groups = [
            address
            for address, headers in await connection.fetch(
                cached_with_schema(_REQUEUED_DEAD_LETTERS, schema), *unfinished_values
            )
            if not is_for(Message(name=table.name, body=b"", raw_headers=decode_or_empty(headers)), group)
        ]
        await connection.execute(cached_with_schema(DROP_JOURNALS, schema), table.identity, group)
        from_log = await connection.execute(
            cached_with_schema(_COPY_LOG, schema), *unfinished_values, for_other_groups, consumer
        )
        await _stop_publishes(connection, schema, subject)
        from_intake = await connection.execute(cached_with_schema(_COPY_INTAKE, schema), consumer, table.intake)
        # A command tag ends with its number of rows.
        return sum(int(status.split()[-1]) for status in (from_log, from_intake))

    if (copied := await shared_connection.atomically(copy_messages)) is not None:
        text = "%s is a queue now, with %s messages from the log; the log keeps new ones too, until it is forgotten"
        log.warning(text, subject, copied)

"""Turns a shared group of a log table into a queue.

A publish that does not see the new queue yet reaches only the log's intake. So the intake is copied last, under a lock
that waits for open publishes and holds back new ones. That lock stops all queues, so it is tried only briefly.
"""

from __future__ import annotations

import asyncio
import logging
import time

import asyncpg

from streamfw.contracts.logs import ONLY_FOR, is_for
from streamfw.contracts.store.journals import JournalStore
from streamfw.errors import BrokerUnavailable
from streamfw.features.shared.handover import FORGOTTEN
from streamfw.features.shared.replica import Replica
from streamfw.message import Message
from streamfw_postgres.access import PATIENT
from streamfw_postgres.log.reading import OpenLog
from streamfw_postgres.log.table import LogTable, statement
from streamfw_postgres.schema.content import inserting
from streamfw_postgres.schema.headers import readable
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .journal import DROP_JOURNALS

log = logging.getLogger("streamfw.postgres")

_PATIENCE = 20.0  # seconds of waiting for open transactions, without a lock
_WRITERS = """
select virtualtransaction from pg_locks where mode = 'RowExclusiveLock' and relation = '{schema}.message'::regclass
and database = (select oid from pg_database where datname = current_database())"""
_ONE_AT_A_TIME = "select pg_advisory_xact_lock(7377, 22434)"  # two changes would wait for each other's writes
_STOP_PUBLISHES = "savepoint unlocked; set local lock_timeout = '500ms'; lock table {schema}.message in share mode"
_LOCK = "select from {schema}.log_locked($1)"
_EXISTS = "select true from {schema}.consumer where queue = $1 and grp = $2"
_REGISTER = "select {schema}.register_group($1, $2)"
# $1 log, $2 listed addresses, $3 where the scan of each partition continues, $4 parked keys and $5 where they continue.
_UNFINISHED = """
from {schema}.log_record r left join unnest($4::bigint[], $5::bigint[]) parked (key_hash, first) using (key_hash)
where r.log = $1 and (r.address in (select unnest($2::bigint[])) or r.address >= parked.first
  or r.address >= ($3::bigint[])[(r.address >> 48) + 1])"""
_REQUEUED = f"select r.address, r.headers {_UNFINISHED} and position('{ONLY_FOR}'::bytea in r.headers) > 0"
_OF_LOG = {column: column for column in ("message_id", "key", "headers", "body")}  # all that a log keeps
# $6 the letters of other groups, $7 the queue's consumer.
_COPY_LOG = f"""
{inserting(None, consumer="$7", created_at="published_at", **_OF_LOG)}
{_UNFINISHED} and r.address <> all($6::bigint[]) order by r.address"""
# $1 the queue's consumer, $2 the intake.
_COPY_INTAKE = f"""
{inserting(None, consumer="$1", created_at="created_at", run_at="run_at", **_OF_LOG)}
from {{schema}}.message where consumer = $2 and (run_at is null or run_at is not null) order by id"""


async def _wait_for_writers(role: DedicatedConnection, schema: str) -> None:
    """Wait at most `_PATIENCE` for the transactions that have written to any queue until now."""
    deadline = time.monotonic() + _PATIENCE
    writers = set(await role.fetch(statement(_WRITERS, schema)))
    while writers and time.monotonic() < deadline:
        await asyncio.sleep(0.1)
        writers &= set(await role.fetch(statement(_WRITERS, schema)))


async def _stop_publishes(connection: asyncpg.Connection, schema: str, what: str) -> None:
    """Hold back publishes until the commit, or warn. A database that is never quiet must not prevent the start."""
    try:
        await connection.execute(statement(_STOP_PUBLISHES, schema))
    except (asyncpg.LockNotAvailableError, asyncpg.DeadlockDetectedError):
        await connection.execute("rollback to unlocked")
        log.warning(
            "%s becomes a queue while a long transaction or a vacuum uses the table of the queues. If a transaction "
            "that is open now has published to this name, its messages reach only the log: publish them again",
            what,
        )


async def into_queue(table: LogTable, store: JournalStore, group: str, forgotten: bool) -> None:
    """Register the queue with the group's unfinished messages, and remove the journal, in one transaction.

    Raises `Removed` for an unknown group, and `BrokerUnavailable` while shared subscribers run.
    """
    what = f"group {group!r} of {table.name!r}"
    schema = table.host.settings.schema
    replica = Replica(await store.open_journal(table.identity + FORGOTTEN * forgotten, group, False), what)
    role = table.host.shared("turning a shared group into a queue", PATIENT)
    await _wait_for_writers(role, schema)
    if (await replica.journal.attendance())[0]:
        raise BrokerUnavailable(f"Postgres: {what} becomes a queue when its shared subscribers have stopped")
    await replica.load()
    await OpenLog(table).locate("latest")  # empties the intake
    backlog = replica.machine.backlog
    scanned = [backlog.position(partition) for partition in range(table.partitions)]
    firsts = [one.first for one in backlog.parked.values()]
    unfinished = table.id, list(replica.machine.unfinished()), scanned, list(backlog.parked), firsts

    async def move(connection: asyncpg.Connection) -> int | None:
        await connection.execute(_ONE_AT_A_TIME)
        await connection.execute(statement(_LOCK, schema), table.id)
        if await connection.fetchval(statement(_EXISTS, schema), table.name, group):  # another process was faster
            return None
        consumer = await connection.fetchval(statement(_REGISTER, schema), table.name, group)
        foreign = [
            address
            for address, headers in await connection.fetch(statement(_REQUEUED, schema), *unfinished)
            if not is_for(Message(name=table.name, body=b"", raw_headers=readable(headers)), group)
        ]
        await connection.execute(statement(DROP_JOURNALS, schema), table.identity, group)
        from_log = await connection.execute(statement(_COPY_LOG, schema), *unfinished, foreign, consumer)
        await _stop_publishes(connection, schema, what)
        from_intake = await connection.execute(statement(_COPY_INTAKE, schema), consumer, table.intake)
        return sum(int(status.split()[-1]) for status in (from_log, from_intake))

    if (copied := await role.atomically(move)) is not None:
        text = "%s is a queue now, with %s messages from the log; the log keeps new ones too, until it is forgotten"
        log.warning(text, what, copied)

"""A Postgres queue to drain: the server, the rows, and what a person would write by hand with the same statements."""

import asyncio
import os
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any

import asyncpg
import msgspec

from benchmarks.harness import ROOT
from streamfw.message import NO_HEADERS, Outgoing
from streamfw_postgres import PostgresBroker, migrate
from streamfw_postgres.consume.statements import Statements
from streamfw_postgres.embedded.binaries import Account, can_run
from streamfw_postgres.sessions.settings import OWN_SESSION_SETTINGS, initialize_session
from tests.services.postgres import OLDEST, Kind, OwnPostgres, cheap_verifier, own, run_directory

__all__ = [
    "GROUP",
    "NAME",
    "Job",
    "Queue",
    "ask",
    "publish_by_hand",
    "server",
    "settings_of",
]

NAME, GROUP = "emails", "bench"
SQL = Statements()
UNNEST = """
insert into streamfw.message (consumer, priority, message_id, key, headers, body)
select c.id, coalesce(nullif(u.priority, 0), c.usual_priority), u.message_id, u.key, u.headers, u.body
from unnest($2::text[], $3::text[], $4::bytea[], $5::bytea[], $6::int[])
  with ordinality u (message_id, key, headers, body, priority, n)
cross join streamfw.consumer c where c.queue = $1 order by u.n"""
LEASE, MAX_BODY = 30.0, 16 * 1024 * 1024
SETTINGS = {
    "wal_level": "replica",
    "shared_buffers": "256MB",
    "max_wal_size": "4GB",  # and a checkpoint before each load: none falls into a window
    "min_wal_size": "1GB",  # files of the log are reused, because creating one waits for the disk
    "checkpoint_timeout": "1h",
    "autovacuum": "off",  # each load vacuums; a worker of it in one window of two would be chance
    "default_toast_compression": "lz4",  # for the peers and the loops: our migrations choose it for our tables
    "jit": "off",  # as in our own sessions
}
CONDA_PROGRAMS = ROOT / ".cache" / "conda-postgres18" / "bin"  # `scripts/setup bench` installs them
# 105 bytes on average, with ids from 1.
BODY = """convert_to('{"id":' || g || ',"customer":"customer-' || g % 1000 || '","quantity":' || g % 10
  || ',"note":"' || repeat('x', 46) || '"}', 'UTF8')"""


class Job(msgspec.Struct, gc=False):
    """What the bodies hold."""

    id: int
    customer: str
    quantity: int
    note: str


def _programs_with_lz4(account: Account) -> Path:
    """Return the programs of conda-forge's Postgres, or else of the system's. The wheel's server has no lz4."""
    if can_run(account, CONDA_PROGRAMS / "postgres"):
        return CONDA_PROGRAMS
    return OLDEST.binaries(account)


WITH_LZ4 = Kind("postgres", _programs_with_lz4)


@contextmanager
def server(**settings: str) -> Iterator[OwnPostgres]:
    """A Postgres with lz4 and with fsync on, with our schema in it."""
    directory = run_directory(f"bench-{os.getpid()}")
    with own(WITH_LZ4, directory, fsync=True, settings=SETTINGS | settings) as running:
        asyncio.run(migrate(PostgresBroker(running.facts.dsn)))
        # Hashing the password with 4,096 iterations would put each new connection's cost into a window.
        cheap = f"alter role current_user password '{cheap_verifier(running.facts.password)}'"
        asyncio.run(running.facts.administer(cheap))
        yield running


async def settings_of(dsn: str) -> dict[str, str]:
    """Return the version of the server."""
    sql = await asyncpg.connect(dsn)
    try:
        return {"Postgres": str(await sql.fetchval("show server_version"))}
    finally:
        await sql.close()


async def ask(dsn: str, statement: str) -> int:
    """Run a statement on a new connection, and return its number, or 0."""
    sql = await asyncpg.connect(dsn)
    try:
        return int(await sql.fetchval(statement) or 0)
    finally:
        await sql.close()


class Queue:
    """The table, over a connection of its own beside those that are measured."""

    def __init__(self, dsn: str, sql: asyncpg.Connection) -> None:
        self.dsn, self._sql = dsn, sql
        self.consumer = 0

    @classmethod
    @asynccontextmanager
    async def opened(cls, dsn: str) -> AsyncIterator[Queue]:
        sql = await asyncpg.connect(dsn)
        try:
            yield cls(dsn, sql)
        finally:
            await sql.close()

    async def load(self, rows: int) -> None:
        """Exactly `rows` messages, in a fresh table without dead rows."""
        self.consumer = await self._sql.fetchval(SQL.register_group, NAME, GROUP)
        await self._sql.execute("truncate streamfw.message")
        await self._sql.execute("checkpoint")
        await self._sql.execute(
            "insert into streamfw.message (consumer, message_id, body) "
            f"select $1, gen_random_uuid()::text, {BODY} from generate_series(1, $2::int) g",
            self.consumer,
            rows,
        )
        await self._sql.execute("vacuum analyze streamfw.message")

    async def count(self) -> int:
        found: int = await self._sql.fetchval("select count(*) from streamfw.message")
        return found

    @asynccontextmanager
    async def connection(self) -> AsyncIterator[asyncpg.Connection]:
        """A connection with the session settings that the broker uses."""
        made = await asyncpg.connect(self.dsn)
        try:
            await initialize_session(made, OWN_SESSION_SETTINGS)
            yield made
        finally:
            await made.close()


async def publish_by_hand(connection: asyncpg.Connection, messages: list[Outgoing], batch: int) -> None:
    """One connection: a statement for each `batch` messages."""
    for start in range(0, len(messages), batch):
        group = messages[start : start + batch]
        columns: tuple[list[Any], ...] = (
            [m.message_id for m in group],
            [m.key for m in group],
            [None if m.headers is NO_HEADERS else b"" for m in group],
            [m.body for m in group],
            [m.priority for m in group],
        )
        await connection.fetch(UNNEST, NAME, *columns)

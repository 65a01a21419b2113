"""The versions of the database schema, one series for each feature that has tables.

A feature's tables are a `Part`. Each part counts its own versions, so a new table of one feature never stops a service
that does not use that feature.

The migrations of a part are the files in its folder of ``streamfw_postgres/migrations``.

A released migration is never edited. Every change is a new one. `compatible_from` is the lowest schema version that a
release must know to work with the result. For example, a release that knows version 3 accepts a database at version 5
whose last migration says ``compatible_from=3``. So one release adds something (expand), and a later one removes what no
running release uses any more (contract).
"""

from __future__ import annotations

import asyncio
import logging
from functools import cache
from importlib.resources import files

import asyncpg
import msgspec

from streamfw.brokerkit.migration_files import Migration, read_migrations
from streamfw.errors import BrokerRefused, BrokerUnavailable

from .identifiers import placed, quoted

__all__ = [
    "Migration",
    "Part",
    "apply",
    "check_version",
    "current_version",
    "part_names",
    "pending",
    "plan",
    "refuse_read_only",
    "sql_of",
]

_FOLDER = files("streamfw_postgres") / "migrations"


class Part(msgspec.Struct, frozen=True):
    """The tables of one feature, and their versions."""

    name: str
    migrations: tuple[Migration, ...]

    @classmethod
    def read(cls, name: str) -> Part:
        """Return the part whose files are in ``streamfw_postgres/migrations/<name>``."""
        return cls(name, read_migrations(_FOLDER / name))

    @property
    def newest(self) -> int:
        """The version that this release knows."""
        return self.migrations[-1].version

    @property
    def book(self) -> str:
        """The table that records which migrations were applied. Each part has one, because an older release must not
        see the versions of parts that it does not know."""
        return "migration" if self.name == "queues" else f"{self.name}_migration"


def part_names() -> list[str]:
    """Return the names of all parts, in alphabetical order."""
    return sorted(folder.name for folder in _FOLDER.iterdir() if folder.is_dir())


_SCHEMA = "create schema {schema};\n"
_SCHEMA_EXISTS = "select exists (select from pg_catalog.pg_namespace where nspname = $1)"
_BOOK = """create table if not exists {schema}.%s (
  version int primary key,
  title text not null,
  compatible_from int not null,
  applied_at timestamptz not null default clock_timestamp()
);"""
_EXISTS = """select exists (select from pg_catalog.pg_class c join pg_catalog.pg_namespace n on n.oid = c.relnamespace
  where n.nspname = $1 and c.relname = $2)"""
_NOTE = "insert into {schema}.%s (version, title, compatible_from) values (%d, '%s', %d);"
# Sessions that have locked a table of the schema. State and time are null for those of other roles.
_HOLDERS = """
select distinct a.pid, a.application_name, a.state, a.usename, extract(epoch from now() - a.xact_start)::float8
from pg_catalog.pg_locks l join pg_catalog.pg_class c on c.oid = l.relation
join pg_catalog.pg_namespace n on n.oid = c.relnamespace join pg_catalog.pg_stat_activity a on a.pid = l.pid
where l.granted and a.datname = current_database() and n.nspname = $1
and a.pid <> pg_backend_pid() order by 5 desc nulls last"""
# One number for all schemas of a database, because migrations are rare and may wait for each other.
_LOCK = "select pg_advisory_xact_lock(7377, 1);"
# All later statements wait behind a migration that waits for a table's lock. So it gives up soon and tries again.
_PATIENCE = "set local lock_timeout = '3s';"

# The versions that this release can do without, by part, and what is wrong until they are applied.
_OPTIONAL = {
    ("queues", 10): "a message's age counts from the beginning of its transaction, so max_age= may drop it too early",
    ("queues", 11): "processes get even shares of a limit, so a part of it may stay unused",
    ("slots", 2): "a gap in the changes of a slot is only logged, and pg_upgrade counts as one",
    ("sqs", 2): "delayed and published messages do not age while nobody sends or receives",
    ("unique", 7): "a replacement keeps the age of the replaced message, and a replaced retry goes on holding its key",
    ("unique", 8): "the database cannot read the deadline of a message",
    ("unique", 9): "publish_unique can give way to a message that has expired, so that neither is handled",
}


def sql_of(migration: Migration, part: Part, schema: str) -> str:
    """Return the SQL of one migration, including its entry in the table of migrations."""
    body = placed(migration.sql, schema)
    note = _NOTE % (part.book, migration.version, migration.title.replace("'", "''"), migration.compatible_from)
    return f"{body}\n{placed(note, schema)}"


async def book_of(connection: asyncpg.Connection, schema: str, part: Part, later: bool = False) -> str:
    """Return the SQL that creates a missing schema and its table of migrations. `later`: other SQL before it creates
    the schema.

    ``create schema if not exists`` would need the right to create schemas even if nothing has to be done.
    """
    exists = later or await connection.fetchval(_SCHEMA_EXISTS, schema)
    return placed((_BOOK if exists else _SCHEMA + _BOOK) % part.book, schema)


async def current_version(connection: asyncpg.Connection, schema: str, part: Part) -> tuple[int, int]:
    """Return the part's version in this database, and the lowest version that works with it. ``(0, 0)`` if the part was
    never created."""
    # Not with to_regclass, which may return a cached "no such schema" from before a lock was granted.
    if not await connection.fetchval(_EXISTS, schema, part.book):
        return 0, 0
    row = await connection.fetchrow(
        f"select coalesce(max(version), 0), coalesce(max(compatible_from), 0) from {quoted(schema)}.{part.book}"
    )
    return (int(row[0]), int(row[1])) if row else (0, 0)


async def refuse_read_only(connection: asyncpg.Connection) -> None:
    """Raise `BrokerRefused` if a setting of the user or the database forbids writing."""
    role = await connection.fetchval(
        "select current_user where current_setting('default_transaction_read_only') = 'on' and not pg_is_in_recovery()"
    )
    if role is not None:
        raise BrokerRefused(
            f"Postgres: default_transaction_read_only=on is set for the role {role!r}, its database or the server, so "
            f"nothing can be published or consumed: connect as a role that may write, or reset it for this one"
        )


def check_version(version: int, compatible_from: int, schema: str, known: int, part: str = "queues") -> None:
    """Raise `BrokerRefused` unless a release that knows schema version `known` of this part can work with the
    database. Warn if it works, but lacks a correction."""
    what = f"schema {schema!r}" if part == "queues" else f"the part {part!r} of schema {schema!r}"
    missing = [(part, number) for number in range(version + 1, known + 1)]
    if missing and all(one in _OPTIONAL for one in missing):
        _warn_once(what, version, "; ".join(_OPTIONAL[one] for one in missing))
    elif missing:
        have = f"is at version {version}" if version else "does not exist"
        raise BrokerRefused(
            f"{what} {have}, this release needs version {known}: run `streamfw postgres migrate`, "
            "or set auto_migrate=true"
        )
    if compatible_from > known:
        raise BrokerRefused(
            f"{what} is at version {version}, which works from version {compatible_from} on, and this "
            f"release knows {known}: upgrade streamfw"
        )


@cache
def _warn_once(what: str, version: int, faults: str) -> None:
    text = "%s is at version %d: run `streamfw postgres migrate`, and restart. Until then, %s"
    logging.getLogger("streamfw.postgres").warning(text, what, version, faults)


async def pending(connection: asyncpg.Connection, schema: str, part: Part) -> list[Migration]:
    """Return the migrations of this part that the database lacks."""
    version, _ = await current_version(connection, schema, part)
    return [m for m in part.migrations if m.version > version]


async def plan(connection: asyncpg.Connection, schema: str, part: Part, later: bool = False) -> list[str]:
    """Return the SQL that `apply` would run. `later`: after that of another part."""
    todo = await pending(connection, schema, part)
    book = [await book_of(connection, schema, part, later)] if todo and todo[0].version == 1 else []
    return book + [sql_of(m, part, schema) for m in todo]


async def apply(connection: asyncpg.Connection, schema: str, part: Part, tries: int = 10) -> list[Migration]:
    """Apply the missing migrations and return them. Each is one transaction.

    Several processes may do this at the same time. Waits up to 3 s for a lock, `tries` times per migration.
    """
    applied: list[Migration] = []
    left = tries
    while True:
        try:
            step = await _step(connection, schema, part)
        except asyncpg.LockNotAvailableError:
            left -= 1
            if not left:
                raise BrokerUnavailable(await _who_holds(connection, schema)) from None
            await asyncio.sleep(0.5)  # let the sessions that waited behind us go first
            continue
        if step is None:
            return applied
        applied.append(step)
        left = tries


async def _who_holds(connection: asyncpg.Connection, schema: str) -> str:
    """Return why a migration had to give up."""
    holders = await connection.fetch(_HOLDERS, schema)
    named = "; ".join(
        f"pid {pid} ({name or 'unnamed'}, "
        + (f"role {role!r})" if seconds is None else f"{state}, in its transaction for {seconds:.0f} s)")
        for pid, name, state, role, seconds in holders[:5]
    )
    who = f"held by {named}" if named else "held by a transaction that has ended since"
    return f"Postgres: migrating schema {schema!r} waits for a lock on its tables, {who}: end it, or try again later"


async def _step(connection: asyncpg.Connection, schema: str, part: Part) -> Migration | None:
    async with connection.transaction(isolation="read_committed"):
        await connection.execute(_LOCK)
        todo = await pending(connection, schema, part)
        if not todo:
            return None
        await connection.execute(_PATIENCE)
        if todo[0].version == 1:
            await connection.execute(await book_of(connection, schema, part))
        await connection.execute(sql_of(todo[0], part, schema))
        return todo[0]

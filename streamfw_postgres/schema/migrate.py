"""Brings the tables of one part up to date, on a connection of its own."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager

import asyncpg

from streamfw.errors import BrokerRefused
from streamfw_postgres.errors import DRIVER_ERRORS, translated
from streamfw_postgres.sessions.dedicated import Connector, DedicatedConnection
from streamfw_postgres.sessions.settings import OURS

from . import migrations
from .identifiers import quoted
from .migrations import Part, check_version, current_version
from .sequences import sequence_warnings


async def planned(connect: Connector, schema: str, parts: Sequence[Part]) -> list[str]:
    """Return the SQL that `migrated` would run for these parts. Raises `BrokerError`."""
    steps: list[str] = []
    async with _session(connect, schema) as connection:
        for part in parts:
            steps += await migrations.plan(connection, schema, part, later=bool(steps))
    return steps


async def migrated(connect: Connector, schema: str, part: Part, tries: int = 10) -> list[str]:
    """Apply the missing migrations of a part and return their numbers and titles. Raises `BrokerError`."""
    async with _session(connect, schema) as connection:
        await migrations.refuse_read_only(connection)
        if not await migrations.pending(connection, schema, part):
            return []
        applied = await migrations.apply(connection, schema, part, tries)
        return [f"{part.name} {m.version}: {m.title}" for m in applied]


async def check_sequences(connect: Connector, schema: str) -> list[str]:
    """Return a warning for each identity sequence that is behind its table. Raises `BrokerError`."""
    async with _session(connect, schema) as connection:
        return await sequence_warnings(connection, schema)


async def require(role: DedicatedConnection, connect: Connector, schema: str, part: Part, migrates: bool) -> None:
    """Check that the tables of a feature exist, when it is first used. With `migrates`, create or update them. Raises
    `BrokerError`."""
    version, compatible = await role.run(lambda connection: current_version(connection, schema, part))
    if migrates and version < part.newest:
        await migrated(connect, schema, part, tries=1)
    else:
        check_version(version, compatible, schema, part.newest, part.name)


@asynccontextmanager
async def _session(connect: Connector, schema: str) -> AsyncIterator[asyncpg.Connection]:
    connection = await connect("migrating", {**OURS, "statement_timeout": "0"})
    try:
        yield connection
    except asyncpg.InsufficientPrivilegeError as error:
        raise BrokerRefused(
            f"Postgres: migrating schema {schema!r}: {error}: the role has to own the schema and its tables. Where "
            "there is no schema yet, it needs CREATE on the database, or a role that has it runs: "
            f"create schema {quoted(schema)} authorization <role>"
        ) from error
    except DRIVER_ERRORS as error:
        raise translated(error, f"migrating schema {schema!r}") from error
    finally:
        connection.terminate()

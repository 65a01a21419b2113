"""Tells one server from another, so that a failover behind one address is noticed."""

from __future__ import annotations

import re
from typing import Final

import asyncpg

from streamfw_postgres.errors import cannot_run

# The path of a catalog has the oid of the database, and costs less than a look into pg_database.
_IDENTITY: Final = (
    "pg_catalog.concat(extract(epoch from pg_catalog.pg_postmaster_start_time()), '@', "
    "pg_catalog.pg_relation_filepath('pg_catalog.pg_class'))"
)
_MARK: Final = "streamfw: the server is now "
_FOUND: Final = re.compile(rf"{_MARK}([\d.]+@[\w/]*)", re.ASCII)


async def identity_of(session: asyncpg.Connection) -> str | None:
    """Return the identity of a session's server and database, or None if the server refuses to tell it."""
    try:
        identity: str = await session.fetchval(f"select {_IDENTITY}")
    except asyncpg.PostgresError as error:
        if not cannot_run(error):
            raise
        return None
    return identity if _FOUND.fullmatch(_MARK + identity) else None


def is_other_server(earlier: str | None, later: str | None) -> bool:
    """Compare only the start times in two identities, because ``vacuum full`` changes the catalog's path."""
    if earlier is None or later is None:
        return False
    return earlier.partition("@")[0] != later.partition("@")[0]


def guard_of(identity: str) -> str:
    """Return an expression of type text that fails on any other server. `identity_in` reads its error."""
    return f"(case when {_IDENTITY} = '{identity}' then '0' else '{_MARK}' || {_IDENTITY} end)::int::text"


def identity_in(error: BaseException) -> str | None:
    """Return the identity of the server on which a guard has failed, or None for any other error."""
    found = _FOUND.search(str(error)) if isinstance(error, asyncpg.InvalidTextRepresentationError) else None
    return found[1] if found else None

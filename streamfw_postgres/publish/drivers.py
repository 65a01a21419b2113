"""Executes statements on a connection of asyncpg, psycopg 3, Django or SQLAlchemy, sync or async.

The libraries are recognised by their methods. One is imported only when the caller has passed an object of it.
"""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Sequence
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple, TypeAlias

from streamfw.brokerkit.store.callers import Caller, Drivers, callers_of, needs_transaction, no_transaction, value_of
from streamfw.errors import Unsupported

from .storing import Fetch

Place: TypeAlias = tuple[str, int, str]
"""A host, a port and a database."""
_PARAMETER = re.compile(r""""[^"]*"|'[^']*'|\$(\d+)""")  # quoted names and literals stay as they are
_DRIVERS: Final = Drivers(
    dialects=("asyncpg", "psycopg"),
    accepts=lambda driver: hasattr(driver, "pgconn"),  # psycopg 3; `connections_of` has recognised asyncpg before
    given="{driver.__name__} of {driver.__module__}",
    libraries="asyncpg, psycopg 3 or Django with psycopg 3",
)


class Candidate(NamedTuple):
    """A connection of the caller. `place` is None if it is not known yet, or the driver does not tell.

    `find_place` is for an engine whose URL names several hosts, or none. It asks the driver, and sends no statement.
    `execute` returns the status of an insert, which costs the server less than a row. Only asyncpg has it.
    """

    fetch: Fetch
    place: Place | None
    execute: Callable[..., Awaitable[str]] | None = None
    find_place: Callable[[], Awaitable[Place | None]] | None = None


def connections_of(using: Any) -> list[Candidate]:
    """Return the connection, or one for each engine of a session. Raises `Unsupported` for an unknown kind, and
    `ValueError` without an open transaction."""
    if hasattr(using, "is_in_transaction"):  # asyncpg comes first, because a missing name is slow on its pool's proxy
        if not using.is_in_transaction() and needs_transaction():
            raise no_transaction()
        return [_of_asyncpg(using)]
    callers = callers_of(using, _DRIVERS)
    return [_of_psycopg(one.plain) if one.bind is None else _of_sqlalchemy(one) for one in callers]


@lru_cache(maxsize=64)
def _template(sql: str) -> tuple[str, list[int]]:
    text = _PARAMETER.sub(lambda found: "%s" if found[1] else found[0], sql.replace("%", "%%"))
    return text, [int(number) - 1 for number in _PARAMETER.findall(sql) if number]


def _for_psycopg(sql: str, values: Sequence[object]) -> tuple[str, tuple[object, ...]]:
    """Return a statement with ``%s`` for ``$1``, and one value for each use of a parameter."""
    text, places = _template(sql)
    return text, tuple(values[place] for place in places)


def _of_asyncpg(connection: Any) -> Candidate:
    def fetch(sql: str, values: Sequence[object]) -> Any:
        return connection.fetchval(sql, *values)

    try:  # asyncpg has no public way to these
        server = connection._addr
        database = connection._params.database
        host, port = server.rsplit("/.s.PGSQL.", 1) if isinstance(server, str) else server
        return Candidate(fetch, (host, int(port), database), connection.execute)
    except (AttributeError, ValueError):
        return Candidate(fetch, None)


def _place_of_psycopg(connection: Any) -> Place:
    info = connection.info
    return info.host, info.port, info.dbname


def _of_psycopg(connection: Any) -> Candidate:
    import psycopg.rows

    if not hasattr(connection, "cursor"):
        raise Unsupported(f"using={type(connection).__name__}: pass its connection")
    if connection.autocommit and connection.info.transaction_status.name == "IDLE" and needs_transaction():
        raise no_transaction()
    raw = any("RawCursor" in kind.__name__ for kind in connection.cursor_factory.__mro__)  # from psycopg 3.2 on

    async def fetch(sql: str, values: Sequence[object]) -> object:
        cursor = connection.cursor(row_factory=psycopg.rows.tuple_row)
        await value_of(cursor.execute(*((sql, values) if raw else _for_psycopg(sql, values))))
        row = await value_of(cursor.fetchone())
        return None if row is None else row[0]

    return Candidate(fetch, _place_of_psycopg(connection))


def _of_sqlalchemy(caller: Caller) -> Candidate:
    driver = caller.bind.dialect.driver
    url = caller.bind.engine.url

    async def fetch(sql: str, values: Sequence[object]) -> object:
        return (await caller.run(partial(result_on, sql, values))).scalar()

    async def insert(sql: str, *values: object) -> str:
        result = await caller.run(partial(result_on, sql, values))
        return f"INSERT 0 {result.rowcount}"

    async def result_on(sql: str, values: Sequence[object], connection: Any) -> Any:
        commits_each = getattr(connection, "sync_connection", connection).connection.dbapi_connection.autocommit
        if commits_each and needs_transaction():
            raise no_transaction("use an isolation_level other than AUTOCOMMIT")
        statement = _for_psycopg(sql, values) if driver == "psycopg" else (sql, tuple(values))
        return await value_of(connection.exec_driver_sql(*statement))

    async def place_of(connection: object) -> Place | None:
        return _of_asyncpg(connection).place if driver == "asyncpg" else _place_of_psycopg(connection)

    host = url.host or url.query.get("host")
    port = url.port or url.query.get("port", 5432)
    execute = insert if driver == "asyncpg" else None
    if isinstance(host, str) and str(port).isdigit() and url.database:
        return Candidate(fetch, (host, int(port), url.database), execute)
    return Candidate(fetch, None, execute, partial(caller.run_on_driver, place_of))

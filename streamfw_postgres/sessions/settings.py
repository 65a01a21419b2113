"""Session settings for our own connections and for handlers' transactions.

Our statements need settings that a database administrator may have changed: plans that use an index despite old
statistics, a safe ``search_path``, and time limits below the client's. Connections with only our statements have these
settings for the whole session. On a handler's connection they apply from ``BEGIN`` to the end of our first statement,
which restores the database user's own values. That costs no round trip, because a statement is planned before it runs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import nullcontext
from typing import Any, Final, Literal, TypeAlias

import asyncpg
from asyncpg.transaction import Transaction

from streamfw.brokerkit.failover import State
from streamfw.contracts.store.watch import StatementWatch
from streamfw.deprecated.imports import keep_names
from streamfw.errors import BrokerUnavailable
from streamfw_postgres.private import pending_answer

from .older_asyncpg import LEAKS_CANCELLATIONS, outlast_cancellation

__all__ = [
    "LEASE_LOST",
    "NOT_YOURS",
    "OURS",
    "PLANS",
    "Isolation",
    "Pooled",
    "Session",
    "begin",
    "handler_cut",
    "limits_of",
    "open_session",
    "own_settings",
    "statement_settings",
]

# Set after connecting, because poolers refuse unknown parameters in the startup packet. With TCP's default keepalives,
# a session could hold its rows for two hours after its client has gone.
EVERYWHERE: Final = {
    "tcp_keepalives_idle": "30",
    "tcp_keepalives_interval": "10",
    "tcp_keepalives_count": "3",
    "tcp_user_timeout": "60000",
}
# A server process that waits for a lock does not notice that its client has gone, unless this check is on. Not every
# platform supports it (PostgreSQL 18 documentation, 19.3.2).
CONNECTION_CHECK: Final = "client_connection_check_interval = '2s'"

# All statements have an index. A plan from a time when the table was empty would scan the whole table.
PLANS: Final = {"enable_seqscan": "off", "enable_bitmapscan": "off", "jit": "off"}
STATEMENT: Final = {"search_path": "pg_catalog", **PLANS}
OURS: Final = {
    **STATEMENT,
    "default_transaction_isolation": "read committed",
    "idle_in_transaction_session_timeout": "0",
}
NO_TRANSACTION_TIMEOUT: Final = "transaction_timeout = '0'"  # PostgreSQL 17 and later
LEASE_LOST: Final = "streamfw: a lease was lost"
NOT_YOURS: Final = "streamfw: a handler must not commit the transaction of its message"

_LIMITS: Final = ("transaction_timeout", "idle_in_transaction_session_timeout")
_ASK: Final = f"""
select array(select pg_catalog.current_setting(n) from pg_catalog.unnest($1::text[]) n),
  array(select (select s.setting::int8 from pg_catalog.pg_settings s where s.name = n)
    from pg_catalog.unnest(array{list(_LIMITS)!r}) n)"""
_ASK_LIMITS: Final = f"select name, setting::int8 from pg_catalog.pg_settings where name in {_LIMITS!r}"


def own_settings(timeout: float) -> dict[str, str]:
    """Return the settings of a connection with only our statements, which have `timeout` seconds each.

    The server gives up before the client. So the connection survives, and no server process keeps waiting for a lock.
    Otherwise, reconnecting every few seconds would use up ``max_connections``.
    """
    return {**OURS, "lock_timeout": _ms(0.8 * timeout), "statement_timeout": _ms(0.9 * timeout)}


def statement_settings() -> str:
    """Return SQL that applies our settings to the rest of a handler's transaction."""
    return "; ".join(f"set local {name} = '{value}'" for name, value in STATEMENT.items())


Isolation = Literal["read_committed", "repeatable_read", "serializable"]


class Session(asyncpg.Connection):
    """A connection that remembers the answer to its last command. If a statement of a transaction has failed, the
    server answers a commit with ROLLBACK, which asyncpg does not report.

    `of_role`: the database user's own values of the changed settings. `limits`: the user's time limits for
    transactions, in seconds by name.
    """

    answered = ""
    pooled = False  # behind a pooler of transactions
    of_role: tuple[list[str], list[str]] = ([], [])
    limits: Mapping[str, float] = {}
    on_terminate: Callable[[int], None] | None = None  # gets the id of the server process
    _transport: asyncio.Transport
    _along = ""
    _is_given_up = False
    prepared: set[str] | None = None  # statements known by SQL's PREPARE; None where that would leak
    watch: StatementWatch | None = None  # while a handler has it

    async def execute(self, query: str, *args: Any, timeout: float | None = None) -> str:
        """See `asyncpg.Connection.execute`."""
        if LEAKS_CANCELLATIONS:
            await outlast_cancellation(self)
        if self._along and not args:
            query = f"{query.rstrip('; ')}; {self._along}"
            self._along = ""
        if self.watch is None or args:
            self.answered = await super().execute(query, *args, timeout=timeout)
            return self.answered
        query = self.watch.cleaned(query, scripts=True)
        try:
            with self.watch.statement(query):
                self.answered = await super().execute(query, timeout=timeout)
        except asyncpg.InvalidTextRepresentationError as error:
            if NOT_YOURS not in str(error):
                raise
            self.answered = "ROLLBACK"  # as for any commit that cannot succeed; the next use is refused
        return self.answered

    async def _do_execute(self, *args: object, **options: object) -> object:
        """Every statement with arguments passes here. If the connection is terminated between preparing and executing
        it, asyncpg uses the protocol that it has just dropped."""
        if LEAKS_CANCELLATIONS:
            await outlast_cancellation(self)
        try:
            with nullcontext() if self.watch is None else self.watch.statement():
                return await super()._do_execute(*args, **options)  # type: ignore[misc]
        except AttributeError as error:
            if not self.is_closed():
                raise
            raise asyncpg.InterfaceError("connection is closed") from error

    async def _prepare(self, *args: object, **options: object) -> object:
        """Prepared statements and copies of records pass only here."""
        if self.watch is not None:
            self.watch.use()
        return await super()._prepare(*args, **options)  # type: ignore[misc]

    async def _copy_in(self, *args: object) -> object:
        if self.watch is not None:
            self.watch.use()
        return await super()._copy_in(*args)  # type: ignore[misc]

    def terminate(self) -> None:
        """See `asyncpg.Connection.terminate`."""
        if not self.is_closed():
            self._is_given_up = True
            if self.on_terminate is not None:
                self.on_terminate(self.get_server_pid())
        super().terminate()

    async def close(self, *, timeout: float | None = None) -> None:
        """See `asyncpg.Connection.close`."""
        if not self.is_closed():
            self._is_given_up = True
        # While a cancellation has no answer, asyncpg 0.31 ignores the timeout, and later leaves its socket open.
        try:
            async with asyncio.timeout(timeout):
                await super().close(timeout=timeout)
        except BaseException:
            if not self._transport.is_closing():
                self._transport.abort()
            raise

    @property
    def state(self) -> State:
        """See `ServerWatch`."""
        if not self.is_closed():
            return "open"
        return "closed" if self._is_given_up else "lost"

    def current_wait(self) -> object:
        """Return what identifies the statement that waits for the server, or None. `SilenceCheck` compares it."""
        return pending_answer(self)

    def send_along(self, sql: str) -> None:
        """Send `sql` together with the next command that has no arguments, in the same round trip."""
        self._along = sql

    def restoring(self) -> str:
        """Return SQL that restores the user's settings for the rest of the transaction."""
        values = (f"set_config('{n}', '{_escaped(v)}', true)" for n, v in zip(*self.of_role, strict=True))
        return f"select {', '.join(values)}"

    async def learn_role(self) -> None:
        """Read the user's own settings."""
        names = list(STATEMENT)
        ((values, limits),) = await self.fetch(_ASK, names)
        self.of_role = names, values
        self.limits = {name: ms / 1000 for name, ms in zip(_LIMITS, limits, strict=True) if ms}


async def limits_of(link: Pooled) -> dict[str, float]:
    """Return the time limits of an ORM's session, in seconds by name. A pooler needs a transaction for the query."""
    is_idle = not link.is_in_transaction()
    if is_idle:
        await link.execute("begin")
    rows = await link.fetch(_ASK_LIMITS)
    if is_idle:
        await link.execute("rollback")
    return {name: ms / 1000 for name, ms in rows if ms}


def handler_cut(error: object) -> BrokerUnavailable:
    """Return the error for a handler whose connection was lost during one of its statements."""
    return BrokerUnavailable(f"Postgres: the connection of a handler's transaction was lost: {error}")


Pooled: TypeAlias = Session
"""A connection from the handlers' pool. The pool lends a proxy that behaves like the connection."""


async def open_session(connection: asyncpg.Connection, settings: Mapping[str, str]) -> None:
    """Set parameters of a new session, in one round trip. Names and values must be trusted."""
    both = {**EVERYWHERE, **settings}
    optional = [CONNECTION_CHECK] + ([NO_TRANSACTION_TIMEOUT] if "enable_seqscan" in settings else [])
    known = [f"set {name} = '{value}'" for name, value in both.items()]
    await connection.execute("; ".join([*map(_if_known, optional), *known]))


async def begin(connection: Pooled, isolation: Isolation, settings: str = "") -> Transaction:
    """Begin a handler's transaction, with our settings or with the SQL `settings`. The user's have to be restored."""
    transaction = connection.transaction(isolation=isolation)
    connection.send_along(settings or statement_settings())
    await transaction.start()
    return transaction


def _if_known(setting: str) -> str:
    return (
        f"do $$ begin set {setting}; "
        "exception when undefined_object or invalid_parameter_value or feature_not_supported then null; end $$"
    )


def _ms(seconds: float) -> str:
    return str(max(1, round(seconds * 1000)))


def _escaped(value: str) -> str:
    return value.replace("'", "''")


keep_names(__name__)

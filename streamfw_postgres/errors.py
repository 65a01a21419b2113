"""Translates errors of asyncpg, the socket and the server into errors of streamfw.

SQLSTATE classes and codes: PostgreSQL documentation, appendix A.
"""

from __future__ import annotations

import re
import ssl

import asyncpg

from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable, UnknownRefusal

# What asyncpg's calls raise when the server, the network or the statement is at fault. InterfaceError means a closed
# connection, and InternalClientError an invalid message from the server.
DRIVER_ERRORS = (asyncpg.PostgresError, asyncpg.InterfaceError, asyncpg.InternalClientError, OSError, TimeoutError)

MIGRATE = "run `streamfw postgres migrate`"
# Missing tables, schemas, functions or columns: a code or class, and what to do.
_REFUSED = {
    "28": "the server refuses these credentials: check user and password, and pg_hba.conf",
    "3D000": "there is no such database: create it first",
    "42P01": MIGRATE,
    "3F000": MIGRATE,
    "42883": MIGRATE,
    "42703": MIGRATE,
    "42501": "the user lacks a right: grant it on the schema, its tables and functions",
}
_TRANSIENT = (
    "08",  # connection
    "53",  # no disk space, memory or connections left
    "57",  # shutting down, starting up, cancelled
    "58",  # input or output error
    "40",  # rolled back: deadlock, serialization
    "55P03",  # a lock timeout
    "25006",  # read-only: a standby, during a failover
    *("25P03", "25P04"),  # the server has ended a transaction that was idle or long
    "0A000",  # "cached plan must not change result type", during a migration
    "XX000",
)
_PERMANENT = (
    *("21", "22", "23", "27", "44", "54"),  # values, constraints and limits
    *("25", "2B", "2D", "3B", "42"),  # wrong SQL, or the wrong place for it
    "55000",  # not set up for it, or a replication slot that is lost
)
# A server that shuts down ends the wait for a standby with a permanent SQLSTATE. Each language names the setting.
_AWAITS_STANDBY = "synchronized_standby_slots"
_OF_DATA = ("21", "22", "23", "27", "44")
_BREAKS = ("08", "25P03", "25P04", "57P", "58")
_NOT_OF_STATEMENT = ("08", "25P", "28", "3D", "40", "53", "55P03", "57", "58030")
# asyncpg's messages for a connection that has ended.
_LOST = re.compile("closed|released back to the pool")


def translated(error: BaseException, doing: str) -> BrokerError:
    """Return the streamfw error for an error that occurred while `doing`. Raise it ``from error``."""
    if isinstance(error, BrokerError):
        return error
    if isinstance(error, asyncpg.PostgresError):
        return _by_sqlstate(error, doing)
    text = f"Postgres: {doing}: {said(error)}"
    if isinstance(error, ssl.SSLCertVerificationError):
        return BrokerRefused(f"{text}; check sslmode and sslrootcert in the URL")
    if isinstance(error, asyncpg.ClientConfigurationError) or refuses_tls(error):
        return BrokerRefused(f"{text}; check the URL")
    return BrokerUnavailable(text)


def refuses_login(error: BaseException | None) -> bool:
    """Return whether the credentials were refused. PgBouncer reports that as a violation of the protocol."""
    state = error.sqlstate or "" if isinstance(error, asyncpg.PostgresError) else ""
    return state.startswith("28") or (state == "08P01" and "authentication failed" in str(error))


def refuses_tls(error: BaseException) -> bool:
    """Return whether the server did not agree to TLS. asyncpg reports any unexpected answer like this."""
    return isinstance(error, ConnectionError) and "rejected SSL upgrade" in str(error)


def refuses_writes(error: BaseException | None) -> bool:
    """Return whether an error, or one of its causes, is that of a write in a read-only transaction. For any driver."""
    if error is None:
        return False
    return getattr(error, "sqlstate", None) == "25006" or refuses_writes(error.__cause__)


def _by_sqlstate(error: asyncpg.PostgresError, doing: str) -> BrokerError:
    state = error.sqlstate or ""
    text = f"Postgres: {doing}: {said(error)} (SQLSTATE {state or 'unknown'})"
    hint = _REFUSED.get(state) or _REFUSED.get(state[:2])
    if state == "42501" and doing.startswith("connecting ("):
        hint = "grant the user connect on the database, and replication for reading the log"
    if hint:
        refused = BrokerRefused(f"{text}; {hint}")
        refused.of_rights = state == "42501"
        return refused
    if state.startswith(_TRANSIENT) or not state:
        return BrokerUnavailable(text)
    if state in ("55000", "22023") and _AWAITS_STANDBY in str(error):
        return BrokerUnavailable(text)
    known = state.startswith(_PERMANENT)
    refused = BrokerRefused(text) if known else UnknownRefusal(text)
    refused.of_data = state.startswith(_OF_DATA) or not known  # a trigger may raise any code
    return refused


def said(error: BaseException) -> str:
    """Return the text of an error in one line."""
    if isinstance(error, asyncpg.InternalClientError) or (
        isinstance(error, asyncpg.InterfaceError) and _LOST.search(str(error))
    ):
        return "the connection was lost"
    if isinstance(error, asyncpg.ConnectionDoesNotExistError) and isinstance(error.__cause__, asyncpg.PostgresError):
        return f"the connection was closed: {said(error.__cause__)}"  # such as a refusal that a pooler passes on
    return str(error).split("\n")[0][:300] or type(error).__name__


def breaks_connection(error: BaseException) -> bool:
    """Return whether the connection may have broken during the statement, so that nobody knows whether it was
    committed."""
    if isinstance(error, asyncpg.PostgresError):
        return (error.sqlstate or "08").startswith(_BREAKS)
    return not isinstance(error, asyncpg.DataError | UnicodeError)


def cannot_run(error: BaseException | None) -> bool:
    """Return whether the server refuses a statement itself, and not the login or the moment. Providers have codes of
    their own for a function that they lack: that of Aurora is 0A000."""
    if not isinstance(error, asyncpg.PostgresError):
        return False
    return not (error.sqlstate or "08").startswith(_NOT_OF_STATEMENT)


def is_locked(error: BrokerError) -> bool:
    """Return whether a statement gave up because another session holds a lock (``lock_timeout``)."""
    return isinstance(error.__cause__, asyncpg.LockNotAvailableError)


def is_data_error(error: BaseException | None) -> bool:
    """Return whether the statement's values are at fault, so that a smaller group of them may succeed.

    Classes: 22 data, 23 constraints, 54 program limits such as a too long index entry. asyncpg's own DataError, for
    values that it cannot encode, has no SQLSTATE.
    """
    if isinstance(error, asyncpg.DataError | UnicodeError | OverflowError):
        return True
    return isinstance(error, asyncpg.PostgresError) and (error.sqlstate or "").startswith(("22", "23", "54"))

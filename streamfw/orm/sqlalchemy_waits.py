"""Reports what an engine of SQLAlchemy waits for; see `streamfw.brokerkit.store.orm_waits`."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from sqlalchemy import Engine, event
from sqlalchemy.pool import ConnectionPoolEntry, Pool

from streamfw.brokerkit.store.orm_waits import as_round_trip, report_wait


def report_waits_of(engine: Engine) -> None:
    """May be called again. No event precedes the ping of ``pool_pre_ping``, so the dialect's methods are wrapped."""
    dialect = engine.dialect
    if hasattr(dialect, "streamfw_reports") or dialect.name == "sqlite":
        return
    vars(dialect)["streamfw_reports"] = True
    for name in ("do_ping", "do_commit", "do_rollback"):
        vars(dialect)[name] = partial(as_round_trip, getattr(dialect, name))
    vars(dialect)["connect"] = partial(_connect, dialect.connect)  # a new listener would fail a connecting thread
    if not event.contains(Pool, "checkout", _checked_out):  # the listeners of all pools run before those of one
        event.listen(Pool, "checkout", _checked_out, insert=True)


def _connect(connect: Callable[..., object], /, *args: object, **kwargs: object) -> object:
    report_wait("connecting")
    return connect(*args, **kwargs)


def _checked_out(_connection: object, entry: ConnectionPoolEntry, _proxy: object) -> None:
    report_wait("listener", entry.driver_connection)

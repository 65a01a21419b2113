"""The undocumented parts of SQLAlchemy that are needed to detect escapes.

`orm.sqlalchemy_escapes` detects escapes with event listeners. `ESCAPES` checks that the installed SQLAlchemy still has
the names that are used here.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from typing import Final

from sqlalchemy import Connection, Dialect
from sqlalchemy.orm import Session, SessionTransaction

from . import PrivateParts

ESCAPES: Final = PrivateParts(
    "SQLAlchemy",
    "2.1.11",
    "no warning tells of an effect outside of a transaction",
    {
        "sqlalchemy.event.attr:_ClsLevelDispatch": "_clslevel",
        "sqlalchemy.orm:Session": "_is_clean _new",
        "sqlalchemy.orm:SessionTransaction": "_connections",
    },
)


def has_listeners(owner: type[Session | Dialect], event: str) -> bool:
    """Return whether a class or one of its subclasses has a listener for `event`. Each sessionmaker is a subclass."""
    by_class = getattr(owner.dispatch, event)._clslevel
    return any(by_class.data.values())  # in a single C call, because other threads may add classes meanwhile


def wait_for_dispatch() -> None:
    """Wait until no other thread is just starting to iterate over the listeners of an event. Call it before adding a
    listener.

    Adding a listener would make that iteration fail, even if the event had no listeners. The wait is rare, and lasts at
    most about 0.1 s.
    """
    for _ in range(100):
        frames = vars(sys)["_current_frames"]().values()
        if not any(frame.f_code.co_qualname.endswith("Listener.__iter__") for frame in frames):
            return
        time.sleep(0.001)


def has_unflushed(session: Session) -> bool:
    """Return whether objects are new, changed or deleted. The public collections would copy all of them."""
    return not session._is_clean()


def connections_of(transaction: SessionTransaction) -> list[Connection]:
    """Return the connections that a session's transaction has taken, without taking one."""
    return [entry[0] for entry in transaction._connections.values()]


def on_first_new_object(callback: Callable[[Session], None]) -> Callable[[Session, object], None]:
    """Return a listener of ``transient_to_pending`` that calls `callback` once per flush, and not for each object."""

    def listener(session: Session, _: object) -> None:
        if len(session._new) == 1:  # the first new object since the last flush
            callback(session)

    return listener

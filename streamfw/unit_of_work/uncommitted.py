"""Warns of a session or connection of SQLAlchemy that publishes and ends without commit or rollback.

Both begin a transaction by themselves, even after ``commit()``. So ``session.commit()`` followed by
``publish(.., using=session)`` puts the message into a new transaction. Closing the session then discards the message
silently.
"""

from __future__ import annotations

import logging
import weakref
from functools import partial
from typing import Final

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction

log = logging.getLogger("streamfw")
_WARNING: Final = (
    "using=: a {0} was closed without commit or rollback, so the messages that it published are discarded: publish "
    "before {0}.commit(), or commit again"
)


def warn_if_connection_uncommitted(connection: Connection) -> None:
    """Log a warning if `connection` is closed or freed before the transaction that a publish has begun is ended.

    `close` is replaced on the instance, because no event distinguishes an explicit rollback from that of ``close()``.
    """
    connection_ref = weakref.ref(connection)
    # Runs at most once: when called, or when the connection is freed.
    warn_once = weakref.finalize(connection, log.warning, _WARNING.format("connection"))

    def close() -> None:
        warn_once()
        if (live_connection := connection_ref()) is not None:
            type(live_connection).close(live_connection)

    vars(connection)["close"] = close
    for name in ("commit", "rollback"):
        event.listen(connection, name, lambda _: warn_once.detach(), once=True)  # cancels the warning


def warn_if_session_uncommitted(session: Session) -> None:
    """Log a warning if `session` is closed while its current transaction is still open. This replaces `close` on the
    instance, because a new listener could break a commit that is just calling the others.

    The references are weak, because the objects of a dropped session can join another only once it is freed.
    """
    if isinstance(session.bind, Connection):  # the connection's owner, such as a handler, may commit later
        return
    current_close = vars(session).get("close")
    # Leave the method alone if the program has replaced it.
    if current_close is not None and getattr(current_close, "func", None) is not _close_with_warning:
        return
    if (transaction := session.get_transaction()) is not None:
        vars(session)["close"] = partial(_close_with_warning, weakref.ref(session), weakref.ref(transaction))


def _close_with_warning(
    session_ref: weakref.ref[Session], transaction_ref: weakref.ref[SessionTransaction], *args: object, **kwargs: object
) -> None:
    """Stand in for ``Session.close`` once: restore the method, warn if the watched transaction is open, and close."""
    session = session_ref()
    transaction = transaction_ref()
    if session is None:
        return
    if getattr(session.close, "func", None) is _close_with_warning:
        del session.close
    if transaction is not None and transaction.is_active:
        log.warning(_WARNING.format("session"))
    type(session).close(session, *args, **kwargs)

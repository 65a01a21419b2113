"""Warns of a session or connection of SQLAlchemy that publishes and ends without commit or rollback.

Both begin a transaction by themselves, also after ``commit()``. Closing them silently discards that transaction.
"""

from __future__ import annotations

import logging
import weakref
from functools import partial
from typing import Final

from sqlalchemy import Connection, event
from sqlalchemy.orm import Session, SessionTransaction

__all__ = ["warn_if_closed", "warn_unless_ended"]

log = logging.getLogger("streamfw")
_TEXT: Final = (
    "using=: a {0} was closed without commit or rollback, so the messages that it published are discarded: publish "
    "before {0}.commit(), or commit again"
)


def warn_if_closed(connection: Connection) -> None:
    """Watch the transaction that a publish has begun. No event tells its rollback from that of ``close()``."""
    owner, warning = weakref.ref(connection), weakref.finalize(connection, log.warning, _TEXT.format("connection"))

    def close() -> None:
        warning()
        if (alive := owner()) is not None:
            type(alive).close(alive)

    vars(connection)["close"] = close
    for name in ("commit", "rollback"):
        event.listen(connection, name, lambda _: warning.detach(), once=True)


def warn_unless_ended(session: Session) -> None:
    """Watch the session's current transaction. A new listener could break a commit that is just calling the others."""
    if isinstance(session.bind, Connection):  # its owner, such as a handler, may commit later
        return
    earlier = vars(session).get("close")
    if earlier is None or getattr(earlier, "func", None) is _close:  # the program may have replaced the method
        vars(session)["close"] = partial(_close, session, session.get_transaction())


def _close(session: Session, transaction: SessionTransaction | None, *args: object, **kwargs: object) -> None:
    if getattr(session.close, "func", None) is _close:
        del session.close
    if transaction is not None and transaction.is_active:
        log.warning(_TEXT.format("session"))
    type(session).close(session, *args, **kwargs)

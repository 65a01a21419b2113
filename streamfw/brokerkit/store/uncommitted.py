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

log = logging.getLogger("streamfw")
_TEXT: Final = (
    "using=: a {0} was closed without commit or rollback, so the messages that it published are discarded: publish "
    "before {0}.commit(), or commit again"
)


def warn_if_closed(connection: Connection) -> None:
    """Watch the transaction that a publish has begun. No event tells its rollback from that of ``close()``."""
    owner = weakref.ref(connection)
    warning = weakref.finalize(connection, log.warning, _TEXT.format("connection"))

    def close() -> None:
        warning()
        if (alive := owner()) is not None:
            type(alive).close(alive)

    vars(connection)["close"] = close
    for name in ("commit", "rollback"):
        event.listen(connection, name, lambda _: warning.detach(), once=True)


def warn_unless_ended(session: Session) -> None:
    """Watch the session's current transaction. A new listener could break a commit that is just calling the others.

    The references are weak, because the objects of a dropped session can join another only once it is freed.
    """
    if isinstance(session.bind, Connection):  # its owner, such as a handler, may commit later
        return
    earlier = vars(session).get("close")
    if earlier is not None and getattr(earlier, "func", None) is not _close:  # the program has replaced the method
        return
    if (transaction := session.get_transaction()) is not None:
        vars(session)["close"] = partial(_close, weakref.ref(session), weakref.ref(transaction))


def _close(
    owner: weakref.ref[Session], watched: weakref.ref[SessionTransaction], *args: object, **kwargs: object
) -> None:
    session = owner()
    transaction = watched()
    if session is None:
        return
    if getattr(session.close, "func", None) is _close:
        del session.close
    if transaction is not None and transaction.is_active:
        log.warning(_TEXT.format("session"))
    type(session).close(session, *args, **kwargs)

"""Expires the objects of a session that outlives a rolled-back attempt, such as a scoped session.

The session believes in its commits, so the retry would trust objects that the database does not have. A session is not
thread-safe, and its thread may serve another message by now. So the rollback only marks it. A call that begins later
expires the objects itself: at its start if it runs in the session's thread, and otherwise at its first read.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from itertools import count
from typing import Final, NamedTuple
from weakref import WeakKeyDictionary

from sqlalchemy.orm import Session

from streamfw.brokerkit.private.sqlalchemy import expire_unchanged, intercept_reads, stop_intercepting_reads

__all__ = ["expire_if_stale", "expire_in_this_thread", "mark_stale", "moment"]

moment: Final = count().__next__
"""Returns a number that puts calls and rollbacks in order."""


class _Mark(NamedTuple):
    thread: int
    moment: int


_marks: Final[WeakKeyDictionary[Session, _Mark]] = WeakKeyDictionary()
_lock: Final = threading.Lock()


def mark_stale(session: Session, thread: int, before_read: Callable[[Session], None]) -> None:
    """Note the rollback of what `thread` has done with the session. `before_read` must call `expire_if_stale`."""
    with _lock:
        _marks.setdefault(session, _Mark(thread, moment()))
        intercept_reads(session, before_read)


def expire_if_stale(session: Session, call_began: int) -> None:
    """Expire the objects, unless the call has begun before the rollback, and so may be working with them."""
    with _lock:
        mark = _marks.get(session)
        if mark is None or call_began < mark.moment:
            return
        del _marks[session]
        stop_intercepting_reads(session)
    expire_unchanged(session)


def expire_in_this_thread() -> None:
    """Prepare a call, which may read an object that it has kept without asking the session."""
    if not _marks:
        return
    with _lock:
        own = [session for session, mark in _marks.items() if mark.thread == threading.get_ident()]
    for session in own:
        if not session.in_transaction():  # otherwise another task may be using it
            expire_if_stale(session, moment())

"""Tracks the sessions that one message uses under ``Sessions(join=True)``, because a program may keep them for later
messages.

A scoped session, for example, serves every message of its thread. If an attempt fails, the changes that it has left
unflushed would be stored by the next message's commit. So they are discarded here.

No correction of a kept session is complete. So after a failure, its next use gets a warning, unless the program has
closed it meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final
from weakref import WeakKeyDictionary, WeakSet, ref

from sqlalchemy import Dialect
from sqlalchemy.orm import IdentityMap, Session

from streamfw.brokerkit.private import sqlalchemy as private
from streamfw.orm.escapes import warn_once

from .unflushed_changes import UnflushedChanges, end_empty_transaction, has_changes

_NOT_CLOSED: Final = (
    "a joined session still has objects from a failed attempt, so their changes can be lost or stored twice. Close the "
    "session in each message: call remove() of a scoped session, call close(), or open it in a `with` block"
)

# The identity map that each session had when an attempt failed. Closing a session replaces its map, so the same map
# later means that it was not closed.
_identity_maps_at_failure: Final[WeakKeyDictionary[Session, ref[IdentityMap]]] = WeakKeyDictionary()
# The scope that has used each session last.
_latest_users: Final[WeakKeyDictionary[Session, ref[KeptSessions]]] = WeakKeyDictionary()


def warn_if_not_closed(session: Session, place: str) -> None:
    """Warn if this is the session's first use since a failed attempt, and it was not closed meanwhile."""
    failed_map = _identity_maps_at_failure.pop(session, None)
    if failed_map is not None and failed_map() is session.identity_map:
        warn_once(place, _NOT_CLOSED)


class KeptSessions:
    """The sessions that one message or batch (a *scope*) has used, including those without a connection.

    Middleware may call the handler several times in one scope, so the changes are recorded for each *call*.
    `new_position` returns rising numbers (*positions*), which order the calls and the uses of sessions. `subscriber` is
    named in warnings.
    """

    def __init__(self, dialect: Dialect, subscriber: str, new_position: Callable[[], int]) -> None:
        self._dialect = dialect
        self._subscriber = subscriber
        self._new_position = new_position
        self._changes: WeakKeyDictionary[Session, list[UnflushedChanges]] = WeakKeyDictionary()  # one record per call
        # The identity map of each session at its last use in this scope.
        self._identity_maps: WeakKeyDictionary[Session, ref[IdentityMap]] = WeakKeyDictionary()
        # The sessions that arrived with unflushed changes of other messages.
        self._with_earlier_changes: WeakSet[Session] = WeakSet()

    def record_use(self, session: Session, call: int) -> UnflushedChanges:
        """Return the record of what `call` changes in the session."""
        if session not in self._changes:
            self._take_over(session)
        self._identity_maps[session] = ref(session.identity_map)
        _latest_users[session] = ref(self)

        changes = self._changes.setdefault(session, [])
        if not changes or changes[-1].call != call:
            changes.append(UnflushedChanges(session, self._dialect, call, self._new_position()))
        return changes[-1]

    def _take_over(self, session: Session) -> None:
        """Take a session from the scope that has used it last, and warn if it is still open after a failure there."""
        if session in _latest_users and (previous := _latest_users[session]()) is not None:
            previous._hand_over(session)
        warn_if_not_closed(session, self._subscriber)
        if has_changes(session):
            self._with_earlier_changes.add(session)

    def _hand_over(self, session: Session) -> None:
        """Expunge the objects that failed calls have added, before another scope uses the session.

        A thread can take its session to its next message before this scope has discarded the changes, because
        middleware or the rollback is still running.
        """
        for changes in list(self._changes[session]):
            if changes.has_failed and changes.has_joined_changes(session):
                self.record_failure(session)
                changes.expunge_new_objects(session)

    def _sessions(self) -> list[Session]:
        references = self._changes.keyrefs()  # a copy, because a thread may still add one
        return [session for reference in references if (session := reference()) is not None]

    def record_end(self, failed: bool, since: int = 0) -> None:
        """Record how the calls from the position `since` on have ended. Middleware may yet catch their error."""
        for session in self._sessions():
            for changes in self._changes[session]:
                if changes.position >= since:
                    changes.has_failed = failed

    def discard_changes(self, since: int = 0) -> None:
        """Discard what the calls have left unflushed from the position `since` on."""
        for session in self._sessions():
            changes = self._changes[session]
            while changes and changes[-1].position >= since:
                self._discard(session, changes.pop())

    def _discard(self, session: Session, changes: UnflushedChanges) -> None:
        """Discard one call's changes.

        Changes to objects that already have a row are reverted only if no other scope or transaction has the session.
        """
        if not changes.has_joined_changes(session):
            return
        self.record_failure(session)
        # After `_hand_over`, only the new objects are known to be this call's.
        is_unshared = _latest_users[session]() is self and not private.has_connection(session)
        changes.expunge_new_objects(session)
        if is_unshared:
            changes.revert_stored_objects(session)
            end_empty_transaction(session)

    def record_failure(self, session: Session) -> None:
        """Remember to warn at the session's next use, if it still has objects or may have lost changes of earlier
        messages.
        """
        has_objects = bool(session.identity_map) or has_changes(session)
        if session in self._identity_maps and (has_objects or session in self._with_earlier_changes):
            _identity_maps_at_failure[session] = self._identity_maps[session]

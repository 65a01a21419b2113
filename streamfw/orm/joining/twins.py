"""Lets a retry delete again an object that it has kept.

A deleted object has left its session. So the reload of `stale` can make a second object for its row, a *twin*, beside
which SQLAlchemy would refuse the first. The twin gives way. It is not deleted instead, because its version, its members
and its unmapped attributes may differ.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final
from weakref import WeakSet

from sqlalchemy.orm import InstanceState, Session

from streamfw.brokerkit.private import sqlalchemy as private

__all__ = ["let_added_objects_give_way"]

_added_by_reload: Final[WeakSet[InstanceState[object]]] = WeakSet()


def let_added_objects_give_way(session: Session, before_reload: Collection[InstanceState[object]]) -> None:
    """Any object that the reload has added may be a twin."""
    added = [state for state in session.identity_map.all_states() if state not in before_reload]
    if added:
        _added_by_reload.update(added)
        private.let_give_way(session, _added_by_reload)

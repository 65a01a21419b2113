"""A paused schedule publishes nothing, so its pause counts as missed time."""

from __future__ import annotations

from typing import Protocol

from streamfw.broker import Connection, Subscription
from streamfw.contracts.store.pauses import GroupPause, PauseStore
from streamfw.errors import BrokerRefused

from .schedule import Schedule


class Reader(Protocol):
    """The subscriber that handles the firings of a schedule."""

    subscription: Subscription

    def sees_pause(self) -> bool: ...


async def is_paused(schedule: Schedule, reader: Reader, store: Connection) -> bool:
    """Return whether a firing, or the task that it enqueues, would wait for the end of a pause."""
    if reader.sees_pause():
        return True
    try:  # a subscriber notices a stored pause only after seconds, and that of the task may be in another process
        stored = await store.pauses() if isinstance(store, PauseStore) else ()
    except BrokerRefused:  # `PauseWatch` warns of it
        return False
    names = [reader.subscription.name]
    if schedule.task_queue is not None:
        names.append(schedule.task_queue())
    return any(GroupPause(name, reader.subscription.group) in stored for name in names)

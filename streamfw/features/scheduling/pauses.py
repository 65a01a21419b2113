"""Checks whether a schedule is paused, for the scheduler.

A paused schedule publishes no firings, so its pause counts as missed time.
"""

from __future__ import annotations

from typing import Protocol

from streamfw.broker import Connection, Subscription
from streamfw.contracts.store.pauses import GroupPause, PauseStore
from streamfw.errors import BrokerRefused

from .schedule import Schedule


class ScheduleSubscriber(Protocol):
    """The subscriber that handles the firings of a schedule."""

    subscription: Subscription

    def is_paused_anywhere(self) -> bool:
        """Return whether the subscriber already knows that it is paused."""


async def is_paused(schedule: Schedule, subscriber: ScheduleSubscriber, store: Connection) -> bool:
    """Return whether a firing, or the task that it enqueues, would wait for the end of a pause."""
    if subscriber.is_paused_anywhere():
        return True
    try:  # a subscriber notices a stored pause only after seconds, and that of the task may be in another process
        stored_pauses = await store.pauses() if isinstance(store, PauseStore) else ()
    except BrokerRefused:  # `PausePoller` warns of it
        return False
    queues = [subscriber.subscription.name]
    if schedule.task_queue is not None:
        queues.append(schedule.task_queue())
    return any(GroupPause(name, subscriber.subscription.group) in stored_pauses for name in queues)

"""Counts the due messages that a process has fetched and does not run, and finds their age.

The work is done when an observer asks, so messages do not pay for it.
"""

from __future__ import annotations

import math

from streamfw.broker import Delivery
from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.engine.runtime.flow import Flow
from streamfw.engine.runtime.state.plan import Plan
from streamfw.observe.due_times import earliest_due
from streamfw.observe.outbox_queues import outbox_wait
from streamfw.util.clock import wall_time


class Unstarted:
    """The messages of one pump that wait for a worker, behind a key, for a limit or for their batch.

    A message does not tell when its retry became due, and an own table may have no column with a time. The age of such
    a message counts from the first reading that has found it waiting.
    """

    def __init__(self, plan: Plan, flow: Flow) -> None:
        self._flow = flow
        self._pool = flow.worker_pool
        self._lanes = flow.lanes
        self._is_relay = outbox_wait(plan.subscription.name) is not None
        self._is_own_table = isinstance(plan.subscription.source, QueueTable)
        self._first_seen: dict[tuple[str, int], float] = {}

    def read(self) -> tuple[int, float]:
        """Return their number, and the seconds since the oldest became due. Thread-safe."""
        now = wall_time()
        messages = self._messages()
        dated: list[Delivery] = []
        first_seen: dict[tuple[str, int], float] = {}
        for one in messages:
            if self._tells_its_due_time(one):
                dated.append(one)
            else:
                key = one.message_id, one.attempt
                first_seen[key] = self._first_seen.get(key, now)
        self._first_seen = first_seen
        earliest = min([now, self._earliest_due(dated), *first_seen.values()])
        return len(messages), now - earliest

    def _messages(self) -> list[Delivery]:
        """Each collection is copied in one step, because this may be another thread."""
        pool = self._pool
        lanes = self._lanes
        found = [*pool.ready, *(pool.shelf or ())]
        for parked in list(lanes.table.values()):
            found.extend(parked or ())
        for slot in list(pool.slots):
            found.extend(slot.holds)
            # A row of the outbox waits until the broker has it, however often the relay tries.
            if self._is_relay or slot.started == math.inf:
                found.extend(slot.messages)
        found.extend(lanes.waiting_for_timers(with_retries=self._is_relay))
        if pool.postponed and not self._is_relay:
            found = [one for one in found if not pool.postponed.pause_left(one)]
        return list({id(one): one for one in found if not one.lost}.values())

    def _earliest_due(self, messages: list[Delivery]) -> float:
        if self._is_own_table:  # the service may change a row's time, so its headers do not count
            return min([row.due_again() for row in messages], default=math.inf)
        return earliest_due(messages)

    def _tells_its_due_time(self, message: Delivery) -> bool:
        time = message.due_again() if self._is_own_table else message.timestamp
        if time <= 0:
            return False
        return self._is_relay or (message.attempt == 1 and not self._flow.retries.has_retried(message))

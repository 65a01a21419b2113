"""Fetched deliveries whose pause began in an earlier process, until a worker reaches them in their lane."""

from __future__ import annotations

from collections.abc import Hashable

from streamfw.broker import Delivery
from streamfw.engine.runtime.state.plan import Plan

from .lanes import Lanes


class Postponed:
    """The due times of one pump, by the plan's clock. See `PumpControl.postpone`."""

    def __init__(self, plan: Plan, lanes: Lanes) -> None:
        self._lanes = lanes
        self._clock = plan.clock
        self._holds_key = plan.retries_hold_key
        self._due: dict[int, tuple[Delivery, float]] = {}  # the delivery is kept, so that its id is not used again

    def __bool__(self) -> bool:
        return bool(self._due)

    def add(self, delivery: Delivery, seconds: float) -> None:
        """Note that a delivery must not begin for `seconds`."""
        self._due[id(delivery)] = delivery, self._clock() + seconds

    def pause_left(self, delivery: Delivery) -> float:
        """Return the seconds until a delivery is due, or 0."""
        if id(delivery) not in self._due or delivery.lost:
            return 0.0
        return max(0.0, self._due[id(delivery)][1] - self._clock())

    def prune(self) -> None:
        """Forget the deliveries that are due or lost. The source may have taken them back."""
        self._due = {key: entry for key, entry in self._due.items() if self.pause_left(entry[0])}

    def put_off(self, messages: list[Delivery]) -> list[Delivery]:
        """Remove the deliveries that must wait from `messages`, whose lanes a worker has taken. Return the deliveries
        that were parked in lanes which the worker gives up."""
        lanes = dict.fromkeys(message.lane for message in messages)
        begin: list[Delivery] = []
        behind: dict[Hashable, list[Delivery]] = {}
        for message in messages:
            lane = message.lane
            pause = self.pause_left(message)
            holds_key = self._holds_key and lane is not None
            if lane in behind:
                behind[lane].append(message)
            elif pause and holds_key and any(one.lane == lane for one in begin):
                behind[lane] = [message]  # its turn comes after this batch
            else:
                self._due.pop(id(message), None)
                if not pause:
                    begin.append(message)
                    continue
                self._lanes.wait(message, pause, holds_key)
                if holds_key:
                    behind[lane] = []
        for lane, later in behind.items():
            self._lanes.put_first(lane, later)
        kept = {message.lane for message in begin} | behind.keys()
        messages[:] = begin
        return [one for lane in lanes if lane not in kept for one in self._lanes.table.pop(lane, None) or ()]

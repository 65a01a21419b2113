"""Fetched deliveries whose retry delay began in an earlier process, and is not over yet.

A source reports them with `PumpControl.postpone`. They stay among the ready messages, so that they keep their position
in their lane (the deliveries of their key). When a worker reaches one, `Lanes` delays it like any retry.
"""

from __future__ import annotations

from collections.abc import Hashable

from streamfw.broker import Delivery

from .key_lanes import Lanes
from .pump_plan import PumpPlan


class PostponedDeliveries:
    """The postponed deliveries of one pump, with their due times by the plan's clock. It is false if there are none."""

    def __init__(self, plan: PumpPlan, lanes: Lanes) -> None:
        self._lanes = lanes
        self._clock = plan.clock
        self._holds_key = plan.retries_hold_key
        # By `id`; the delivery is kept, so that its id is not used again.
        self._due: dict[int, tuple[Delivery, float]] = {}

    def __bool__(self) -> bool:
        return bool(self._due)

    def add(self, delivery: Delivery, seconds: float) -> None:
        """Record that a delivery must not start for `seconds`."""
        self._due[id(delivery)] = delivery, self._clock() + seconds

    def delay_left(self, delivery: Delivery) -> float:
        """Return the seconds until a delivery is due, or 0."""
        if id(delivery) not in self._due or delivery.lost:
            return 0.0
        return max(0.0, self._due[id(delivery)][1] - self._clock())

    def prune(self) -> None:
        """Forget the deliveries that are due or lost. The source may have reclaimed them."""
        self._due = {key: entry for key, entry in self._due.items() if self.delay_left(entry[0])}

    def remove_undue(self, messages: list[Delivery]) -> list[Delivery]:
        """Remove the deliveries that are not due yet from `messages`, whose lanes a worker has taken, and delay them.

        The later messages of their lanes are parked behind them. Return the deliveries that were parked in lanes which
        the worker gives up.
        """
        lanes = dict.fromkeys(message.lane for message in messages)
        to_start: list[Delivery] = []
        parked_by_lane: dict[Hashable, list[Delivery]] = {}
        for message in messages:
            lane = message.lane
            delay = self.delay_left(message)
            holds_key = self._holds_key and lane is not None
            if lane in parked_by_lane:
                parked_by_lane[lane].append(message)
            elif delay and holds_key and any(delivery.lane == lane for delivery in to_start):
                # It is delayed only after this batch, which has an earlier message of its lane.
                parked_by_lane[lane] = [message]
            else:
                self._due.pop(id(message), None)
                if not delay:
                    to_start.append(message)
                    continue
                self._lanes.delay(message, delay, holds_key)
                if holds_key:
                    parked_by_lane[lane] = []
        for lane, later in parked_by_lane.items():
            self._lanes.park_first(lane, later)
        kept_lanes = {message.lane for message in to_start} | parked_by_lane.keys()
        messages[:] = to_start
        return [
            delivery
            for lane in lanes
            if lane not in kept_lanes
            for delivery in self._lanes.active.pop(lane, None) or ()
        ]

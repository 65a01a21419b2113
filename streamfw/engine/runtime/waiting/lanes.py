"""Lanes keep deliveries of one key in order. They also hold deliveries that wait for a retry.

Theory of operation
    A lane exists while one of its messages is running, parked or waiting. ``table[lane]`` is None, or the deque of the
    messages parked behind. A worker takes a lane only when it takes the message. So a key with one message costs one
    dict entry and no queue. While messages are parked, the lane stays with its worker. A message that waits for a retry
    keeps its lane until its timer ends.

    The same timers serve sources that cannot take back a single message. Then there may be no lane. A message may also
    give up its lane while it waits, so that later ones pass it.

    `held` counts the messages that wait, and those parked behind them. They do not use up the prefetch, but have a
    limit of their own.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable, Hashable, Sequence

from streamfw.broker import Delivery, Waiting

__all__ = ["Lanes"]


class Lanes:
    """The lanes of one pump. `again` is called with a delivery when its time has come, by `clock`."""

    __slots__ = ("_again", "_clock", "_passed", "_timers", "held", "retries", "table", "waiting")

    def __init__(self, again: Callable[[Delivery], None], clock: Callable[[], float] = time.monotonic) -> None:
        self.table: dict[Hashable, deque[Delivery] | None] = {}
        self.waiting: set[Hashable] = set()  # lanes whose first message waits for its timer
        self.held = 0
        self.retries: set[int] = set()  # the messages that wait after a failure, and not for a limit
        self._passed: set[int] = set()  # waiting messages that have given up their lanes
        self._timers: dict[int, tuple[asyncio.TimerHandle, Delivery, float]] = {}
        self._again = again
        self._clock = clock

    def park(self, lane: Hashable, delivery: Delivery) -> None:
        """Put a delivery behind those of its lane."""
        parked = self.table[lane]
        if parked is None:
            parked = self.table[lane] = deque()
        parked.append(delivery)
        if lane in self.waiting:
            self.held += 1

    def put_first(self, lane: Hashable, deliveries: Sequence[Delivery]) -> None:
        """Put deliveries behind the one that has the lane, and before the parked ones."""
        parked = self.table[lane]
        if parked is None:
            parked = self.table[lane] = deque()
        parked.extendleft(reversed(deliveries))
        if lane in self.waiting:
            self.held += len(deliveries)

    def wait(self, delivery: Delivery, seconds: float, keeps_lane: bool = True, retry: bool = True) -> None:
        """Keep `delivery` for `seconds`, then pass it to `again`. Without `keeps_lane`, its worker gives up the
        lane."""
        lane = delivery.lane
        self.held += 1
        if retry:
            self.retries.add(id(delivery))
        if not keeps_lane:
            self._passed.add(id(delivery))
        elif lane is not None:
            self.waiting.add(lane)
            self.held += len(self.table.get(lane) or ())
        self._set_timer(delivery, self._clock() + seconds)

    def _set_timer(self, delivery: Delivery, due: float) -> None:
        pause = max(0.0, due - self._clock())
        timer = asyncio.get_running_loop().call_later(pause, self._due, delivery, due)
        self._timers[id(delivery)] = (timer, delivery, due)

    def _due(self, delivery: Delivery, due: float) -> None:
        if self._clock() < due:
            # Timers of uvloop may be early, because it counts whole milliseconds from the start of this turn of the
            # loop.
            self._set_timer(delivery, due)
            return
        del self._timers[id(delivery)]
        self._unhold(delivery)
        self._again(delivery)

    def now(self, delivery: Delivery) -> bool:
        """Stop waiting for `delivery`, and pass it to `again`. Return False if it does not wait any more."""
        waiting = self._timers.pop(id(delivery), None)
        if waiting is None or waiting[1] is not delivery:
            return False
        waiting[0].cancel()
        self._unhold(delivery)
        self._again(delivery)
        return True

    def pause_left(self, delivery: Delivery) -> float:
        """Return the seconds until a waiting retry is due, or 0."""
        if id(delivery) not in self.retries:
            return 0.0
        return max(0.0, self._timers[id(delivery)][2] - self._clock())

    def with_timers(self) -> dict[int, Delivery]:
        """Return the deliveries that wait for a retry or a limit, by their `id`."""
        return {key: delivery for key, (_, delivery, _) in self._timers.items()}

    def waiting_for_timers(self, with_retries: bool) -> list[Delivery]:
        """Return the deliveries that wait for a limit, and `with_retries` the others too. Thread-safe."""
        timers = list(self._timers.values())
        return [one for _, one, _ in timers if with_retries or id(one) not in self.retries]

    def largest_wait(self) -> tuple[Delivery, int] | None:
        """Return a waiting delivery of the key with the most held messages, and their number."""
        counts: Counter[Hashable] = Counter()
        first: dict[Hashable, Delivery] = {}
        for _, delivery, _ in list(self._timers.values()):
            key = id(delivery) if delivery.key is None else delivery.key
            first.setdefault(key, delivery)
            counts[key] += 1
            if id(delivery) not in self._passed:
                counts[key] += len(self.table.get(delivery.lane) or ())
        if not counts:
            return None
        largest, count = counts.most_common(1)[0]
        return first[largest], count

    def has_lane(self, delivery: Delivery) -> bool:
        """Return whether a delivery that has waited still has its lane. To be asked once."""
        passed = id(delivery) in self._passed
        self._passed.discard(id(delivery))
        return not passed

    def _unhold(self, delivery: Delivery) -> None:
        self.held -= 1
        self.retries.discard(id(delivery))
        if delivery.lane is not None and id(delivery) not in self._passed:
            self.waiting.discard(delivery.lane)
            self.held -= len(self.table.get(delivery.lane) or ())

    def reopen(self, deliveries: Sequence[Delivery]) -> list[Delivery]:
        """Give up the lanes of `deliveries`, none of which waits. Return the parked messages in order."""
        lanes = dict.fromkeys(delivery.lane for delivery in deliveries)
        return [parked for lane in lanes if lane is not None for parked in self.table.pop(lane, None) or ()]

    def take_parked(self) -> list[Delivery]:
        """Empty the queue of every lane. The lanes keep their owners. The order within each lane is kept."""
        parked: list[Delivery] = []
        for lane, queue in self.table.items():
            if queue:
                parked.extend(queue)
                if lane in self.waiting:
                    self.held -= len(queue)
                queue.clear()
        return parked

    def cancel(self, drop: Callable[[Delivery], bool]) -> tuple[list[Delivery], list[Delivery]]:
        """Stop waiting for matching deliveries. Return them, and the messages parked behind them, whose lanes are given
        up."""
        gone = [delivery for _, delivery, _ in self._timers.values() if drop(delivery)]
        for delivery in gone:
            self._timers.pop(id(delivery))[0].cancel()
            self._unhold(delivery)
        return gone, self.reopen([delivery for delivery in gone if self.has_lane(delivery)])

    def take_waiting(
        self, wanted: Callable[[Delivery], bool], for_limit: Callable[[Delivery], float] = lambda _: 0.0
    ) -> list[Waiting]:
        """Stop waiting for matching deliveries. Return them with the rest of their pauses. Call `take_parked` first.

        `for_limit` returns the pause of one that waits for a limit, which does not end by its timer.
        """
        taken = {
            key: Waiting(
                delivery,
                self.pause_left(delivery) if key in self.retries else for_limit(delivery),
                delivery.lane is not None and key not in self._passed,
            )
            for key, (_, delivery, _) in self._timers.items()
            if not delivery.lost and wanted(delivery)
        }
        self.cancel(lambda delivery: id(delivery) in taken)
        return list(taken.values())

    @property
    def behind(self) -> int:
        """The number of messages parked behind a running one. Those behind a retry do not count."""
        return sum(len(queue) for lane, queue in self.table.items() if queue and lane not in self.waiting)

    def first_behind(self) -> Sequence[Delivery]:
        """Return the parked messages of one lane that does not wait for a timer, or nothing."""
        return next((queue for lane, queue in self.table.items() if queue and lane not in self.waiting), ())

    @property
    def parked(self) -> int:
        """The number of parked messages. Counted on request, so messages do not pay for it."""
        return sum(len(queue) for queue in self.table.values() if queue)

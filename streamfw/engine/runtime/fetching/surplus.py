"""Gives fetched messages back to the broker if another process could begin them sooner."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Final

from streamfw.broker import Delivery, Source
from streamfw.engine.runtime.flow import REST, Flow
from streamfw.engine.runtime.state.life import Life
from streamfw.engine.runtime.state.plan import Plan
from streamfw.outcome import RELEASE

from .stranded import Stranded

REMEMBERED: Final = 10_000  # released messages with a turn; another process may have ended them


class Surplus:
    """Releases deliveries whose handlers have not begun. `given_back` counts them.

    A message with a turn (see `RetryLine`), such as a due retry, is released only once, so that an idle process can
    take it. If the message comes back to this process, it stays from then on. Otherwise the source would deliver the
    same failing messages again and again, before its backlog. If the broker does not store attempts, such a message
    always stays, because its count would begin again.

    With an order, a later message must not overtake a released message of its key. So no fetch begins until the release
    is settled. A fetch that is already under way may bring such messages, and these are released as well. For that,
    `released_lanes` holds the lanes that were released since the current fetch began.
    """

    def __init__(self, plan: Plan, life: Life, flow: Flow) -> None:
        self._plan = plan
        self._life = life
        self._flow = flow
        self._pool = flow.worker_pool
        self._room = flow.room
        self.given_back = 0
        self.released_lanes: set[Hashable] = set()
        self._offered: set[str] = set()  # the ids of the messages that were released although they had a turn
        self._stranded = Stranded(plan, life, flow, self._give_back_stranded)

    def give_back_excess(self) -> None:
        """Release the messages that will not begin soon, because the handlers are slower than expected, or
        because none can begin."""
        self._stranded.look()
        ready = len(self._pool.ready)
        surplus = self._room.prefetch.surplus(ready)
        member = self._room.member
        if member is None:
            self._give_last_back(surplus)
            return
        excess = member.excess(surplus)
        self._give_last_back(excess)
        member.must_keep_ready = len(self._pool.ready) > ready - excess
        member.review_soon()

    def give_back_unbegun(self) -> None:
        """See `PumpControl.give_back_unbegun`."""
        if self._plan.prefetch is None and not self._pool.has_idle:
            self._give_last_back(len(self._pool.ready))

    def give_back_shelf(self) -> None:
        """Release the messages of a held pump, except those behind a key that runs or waits for a retry."""
        self._offered.clear()  # No message gets its turn during a pause.
        self._pool.unhold()
        self._give_last_back(len(self._pool.ready))
        self._pool.hold()

    def _give_back_stranded(self) -> None:
        """Release the ready messages, and those that rest because they could not begin. Longer pauses stay here."""
        lanes = self._flow.lanes

        def rests(delivery: Delivery) -> bool:
            return (
                id(delivery) in lanes.retries and lanes.pause_left(delivery) <= max(REST) and not self._stays(delivery)
            )

        if self._room.gives_back:
            self._offered.clear()
            resting, behind = lanes.cancel(rests)
            self._pool.front([*resting, *behind])
            self._give_last_back(len(self._pool.ready))

    def forget_lanes(self) -> None:
        """Forget the released lanes, because a new fetch begins."""
        self.released_lanes.clear()

    def without_overtakers(self, batch: Sequence[Delivery]) -> list[Delivery]:
        """Release the fetched messages that belong to a released lane, and return the others."""
        self._give_back([one for one in batch if one.lane in self.released_lanes])
        return [one for one in batch if one.lane not in self.released_lanes]

    def _give_last_back(self, count: int) -> None:
        if not self._room.gives_back or self._life.stopping or not count:
            return
        if self._plan.subscription.ordered_by:
            self._give_back(self._pool.take_last_lanes(count, self._stays))
        else:
            self._give_back(self._pool.take_last(count, self._stays))

    def _stays(self, delivery: Delivery) -> bool:
        if not delivery.has_turn:
            return False
        return not self._stores_attempts() or delivery.message_id in self._offered

    def _stores_attempts(self) -> bool:
        """Whatever its broker promises, a source learns of an attempt only from a `Retry` or from `note_attempt`."""
        takes_notes = type(self._life.source).note_attempt is not Source.note_attempt
        return self._plan.stores_attempts and (self._plan.capabilities.retry or takes_notes)

    def _give_back(self, surplus: Sequence[Delivery]) -> None:
        if len(self._offered) > REMEMBERED:
            self._offered.clear()
        self._offered.update(delivery.message_id for delivery in surplus if delivery.has_turn)
        self.given_back += len(surplus)
        self._flow.counters.released += sum(not delivery.lost for delivery in surplus)
        for delivery in surplus:
            if delivery.lost:
                self._flow.forget(delivery)
                continue
            self._flow.settle(delivery, RELEASE)
            if delivery.lane is not None:
                self.released_lanes.add(delivery.lane)
                self._room.block("releasing lanes")

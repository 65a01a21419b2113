"""A pump as its source and the other pumps of its app see it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

from streamfw.broker import Delivery
from streamfw.contracts.slot import SLOT
from streamfw.contracts.solo import Solo
from streamfw.deprecated.members import renamed_method
from streamfw.errors import BrokerError
from streamfw.outcome import DeadLetter, Drop, Outcome

from .fetching.surplus import Surplus
from .flow import Flow
from .holding.handover import Handover
from .holding.holds import Holds
from .state.life import Life
from .state.plan import Plan

COMMIT = 5.0  # seconds that `commit_finished` waits for the source


@renamed_method("vouch", "claims_valid_for", look="check")
@renamed_method("leaves_to_others", "defer_if_busy")
class Control:
    """Implements `PumpControl` and the `Member` of `Solo`. These two protocols describe the methods.

    One object implements both, because a source identifies its pump to `Solo` by passing `Subscription.pump`.

    Two attributes keep facts for the diagnosis. `source_crowded` is the reason that the source gave in its latest call
    of `crowded`. `waits_for_share` tells that the source has deferred its last claim, because this process has used its
    share of a limit.
    """

    def __init__(
        self, plan: Plan, solo: Solo, life: Life, flow: Flow, holds: Holds, surplus: Surplus, handover: Handover
    ) -> None:
        self.solo = solo
        self.source: object = None  # set by `Pump.open`
        self.source_crowded: str | None = None
        self.waits_for_share = False
        self._plan = plan
        self._life = life
        self._flow = flow
        self._handover = handover
        self._pool = flow.worker_pool
        self._counters = flow.counters
        # The parts implement these methods themselves. Binding them here saves a call each time.
        self.hold = holds.hold
        self.quiesce = holds.quiesce
        self.release = holds.release
        self.cancel_ordered = holds.cancel_ordered
        self.take_back = holds.take_back
        self.take_waiting = holds.take_waiting
        self.stand_aside = holds.stand_aside
        self.come_back = holds.come_back
        self.keep_waiting = flow.keep_waiting
        self.pause_left = flow.pause_left
        self.postpone = flow.postpone
        self.keep_retry = flow.keep_retry
        self.give_back_unbegun = surplus.give_back_unbegun
        self.has_room_after = flow.room.has_room_after

    # -- the callbacks that a source may set

    @property
    def on_crowded(self) -> Callable[[], None] | None:
        return self._flow.room.on_crowded

    @on_crowded.setter
    def on_crowded(self, callback: Callable[[], None] | None) -> None:
        self._flow.room.on_crowded = callback

    @property
    def on_idle(self) -> Callable[[], object] | None:
        return self._flow.on_idle

    @on_idle.setter
    def on_idle(self, callback: Callable[[], object] | None) -> None:
        self._flow.on_idle = callback

    # -- questions

    @property
    def results(self) -> tuple[int, int]:
        return self._counters.acked, self._counters.retried + self._counters.dead

    @property
    def held(self) -> tuple[int, int]:
        return self._flow.lanes.held, self._plan.held

    @property
    def stuck_letters(self) -> int:
        return self._flow.settler.stuck

    @property
    def has_idle_worker(self) -> bool:
        if not self._pool.has_idle or self._pool.shelf is not None:
            return False
        limiter = self._plan.limiter
        return limiter is None or not limiter.share_is_used

    @property
    def template_is_occupied(self) -> bool:
        member = self._pool.member
        return member is not None and member.crew.is_occupied

    def reserve_workers(self, wake: Callable[[], object]) -> int:
        if self._pool.member is None:
            return self._plan.workers
        return int(self._pool.member.reserve(wake))

    def in_handler(self) -> bool:
        return SLOT.get(None) in self._pool.slots

    def at_work(self) -> Sequence[Delivery]:
        running = [one for slot in self._pool.slots if slot.message is not None for one in slot.messages]
        uncalled = [one for slot in self._pool.slots for one in slot.uncalled]
        return [*running, *uncalled, *self._flow.settler.before_source]

    def not_yet_begun(self) -> Sequence[Delivery]:
        return self._pool.not_yet_begun()

    # -- reports and commands

    def defer_if_busy(self, known: bool) -> bool:
        limiter = self._plan.limiter
        self.waits_for_share = limiter is not None and limiter.share_is_used
        stays_at_source = known or (limiter is not None and limiter.keeps_jobs_at_source)
        return self.waits_for_share or (stays_at_source and not self.has_idle_worker)

    def fetch_failure(self) -> None:
        self._flow.room.expects_failure = True
        self._flow.room.wake_fetcher()

    def crowded(self, why: str | None) -> None:
        self.source_crowded = why

    async def hand_over(self, seconds: float, gone: Callable[[Delivery], bool] = lambda _: True) -> bool:
        return await self._handover.finish(seconds, gone)

    def claims_valid_for(self, seconds: float, check: Callable[[], None]) -> None:
        self._handover.vouched(seconds)
        self._pool.check_claims_after(self._plan.clock() + seconds, check)

    def end_unhandled(self, delivery: Delivery, outcome: DeadLetter) -> None:
        self._flow.room.enter(1)
        self._flow.end_not_acked(delivery, self._plan.policy.outcome(delivery, outcome))

    async def ending(self, delivery: Delivery, outcome: DeadLetter) -> DeadLetter:
        if (recorder := self._plan.recorder) is None:
            return outcome
        noted = recorder.note(delivery, outcome if self._plan.subscription.dead_letter else Drop(outcome.reason))
        await recorder.store(())
        return noted if isinstance(noted, DeadLetter) else outcome

    def ended(self, outcome: Outcome, count: int) -> None:
        if isinstance(outcome, DeadLetter):
            self._counters.dead += count
        else:
            self._counters.dropped += count

    async def commit_finished(self) -> None:
        try:
            async with asyncio.timeout(COMMIT):
                await self._life.source.commit_finished()
        except (BrokerError, TimeoutError):
            # The source reports its own outage. The error must not reach the pump that waits in `Solo.enter`, which may
            # use another broker.
            pass

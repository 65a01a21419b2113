"""Delivers messages that a dead process had, by the rules of `streamfw.brokerkit.suspects`."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import Final

from streamfw.broker import Subscription
from streamfw.brokerkit import Signal
from streamfw.brokerkit.suspects import ALONE, SURVIVED, Isolator, bury, is_condemned, is_suspect, mark, together
from streamfw_nats.client import log

from .claims import Claims
from .delivery import NatsDelivery

LOOK: Final = 0.05  # seconds between two looks at a condition that has no signal


class Crashes:
    """The `Evidence` of one source. `interrupted` ends a wait."""

    def __init__(self, subscription: Subscription, claims: Claims, interrupted: Callable[[], bool]) -> None:
        self._subscription = subscription
        self._pump = subscription.pump
        self._claims = claims
        self._interrupted = interrupted
        self._capacity = subscription.workers * (subscription.batch or 1)
        self.isolator: Isolator[NatsDelivery] = Isolator(subscription, self, log)

    @property
    def must_wait(self) -> bool:
        """Whether a suspect of any subscriber runs apart, so that this source must deliver nothing."""
        return self.isolator.active or self._pump.solo.holds(self._pump)

    @property
    def room(self) -> int:
        """How many messages can begin at once. Only those may be delivered, or the next crash would count for more."""
        return self._capacity - len(self._pump.at_work()) if self._pump.has_idle_worker else 0

    async def first_of(self, ready: Sequence[NatsDelivery]) -> list[NatsDelivery]:
        """Return the first messages that may begin now, perhaps none. The very first one has been in a crash."""
        first = ready[0]
        if is_condemned(first.crashes, first.attempt, self._subscription.attempts):
            self._claims.take([first])
            await bury(self._subscription, first, lambda: self._claims.holds(first), lambda: asyncio.sleep(LOOK / 5))
            return []
        if not is_suspect(first.crashes):
            turn = Signal()
            reserved = self._pump.reserve_workers(turn.set) * (self._subscription.batch or 1)
            if not reserved:
                await turn.wait_for(LOOK)
                return []
            some = list(takewhile(lambda one: one.crashes == 1, ready[: min(self.room, reserved)]))
            await self._claims.note_holder(some)
            return some
        suspects = [first]
        for one in takewhile(lambda one: is_suspect(one.crashes), ready[1:]):
            if len(suspects) >= min(together(other.crashes, self._capacity) for other in (*suspects, one)):
                break
            suspects.append(one)
        if self._wait_anyway(suspects):
            await self.note_begin(suspects, alone=False)
            return suspects

        def interrupted() -> bool:
            return self._interrupted() or any(one.lost for one in suspects)

        return (
            suspects if await self.isolator.begin(suspects, max(one.crashes for one in suspects), interrupted) else []
        )

    def _wait_anyway(self, suspects: Sequence[NatsDelivery]) -> bool:
        """Return whether suspects would wait behind a retry of their key, so that stopping others is of no use."""
        lanes = {one.lane for one in suspects} - {None}
        return bool(lanes) and any(
            one.lane in lanes and self._pump.pause_left(one) for one in self._claims.open.values()
        )

    async def rests(self, seconds: float, but: Sequence[NatsDelivery] = ()) -> bool:
        """See `Evidence.rests`. Suspects are in `Claims.ready` until they begin."""
        end = time.monotonic() + seconds
        while len(self._claims.open) - len(self._claims.ready) > self._pump.held[0]:
            if time.monotonic() >= end:
                return False
            await asyncio.sleep(LOOK / 5)
        return True

    async def note_begin(self, suspects: Sequence[NatsDelivery], alone: bool) -> bool:
        """See `Evidence.note_begin`."""
        for one in suspects:
            one.clear_blame()
            if alone:
                one.crashes = mark(one.crashes, ALONE)
        await self._claims.note_holder(suspects)
        if any(one.lost for one in suspects):
            for one in suspects:
                one.clear_blame()
            return False
        return True

    async def note_end(self, suspects: Sequence[NatsDelivery], survived: bool) -> None:
        """See `Evidence.note_end`."""
        if survived:
            suspects[0].crashes = mark(suspects[0].crashes, SURVIVED)
            await self._claims.note_holder(suspects)

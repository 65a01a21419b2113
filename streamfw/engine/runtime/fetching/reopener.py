"""Opens a source again after a fetch has failed."""

from __future__ import annotations

import math

from streamfw.brokerkit.backoff import backoff
from streamfw.brokerkit.signal import Signal
from streamfw.engine.runtime.flow import Flow
from streamfw.engine.runtime.holding.holds import Holds
from streamfw.engine.runtime.state.life import Life
from streamfw.engine.runtime.state.plan import Plan
from streamfw.errors import BrokerError

CALM = 30.0  # seconds after which a reopened source counts as healthy


class Reopener:
    """Reopens the source of one pump, with growing pauses.

    A source may open well and then fail at every fetch. So the pauses become short again only after the source has
    delivered a message, or has worked for `CALM` seconds.
    """

    def __init__(self, plan: Plan, life: Life, flow: Flow, holds: Holds) -> None:
        self._plan = plan
        self._life = life
        self._holds = holds
        self._counters = flow.counters
        self._troubles = flow.troubles
        self._woken = Signal()
        self._attempts = 0
        self._fetched_before = 0  # the count of fetched messages at the last reopening
        self._reopened_at = -math.inf

    async def reopen(self, error: BrokerError) -> None:
        """Return when the source works again after `error`, or when the pump stops.

        Raises a `BrokerError` that is not transient.
        """
        plan = self._plan
        life = self._life
        self._troubles.note("fetching", error)
        if self._counters.fetched > self._fetched_before or plan.clock() - self._reopened_at > CALM:
            self._attempts = 0
        while not self._life.stopping:
            await plan.reachability.pause(self._woken, backoff(self._attempts))
            self._attempts += 1
            if life.stopping:
                return
            try:
                await life.source.reopen()
            except BrokerError as again:
                if not again.transient:
                    raise
                self._troubles["fetching"] = again
                continue
            self._troubles.note("fetching", None)
            plan.reachability.works()
            self._counters.reopened += 1
            self._fetched_before = self._counters.fetched
            self._reopened_at = plan.clock()
            self._holds.purge(lambda delivery: delivery.lost)
            return

    def wake(self) -> None:
        """End the current pause, because the pump stops."""
        self._woken.set()

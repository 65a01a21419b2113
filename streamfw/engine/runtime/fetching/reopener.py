"""Opens a source again after a fetch has failed."""

from __future__ import annotations

import math

from streamfw.brokerkit.backoff import backoff
from streamfw.brokerkit.signal import Signal
from streamfw.engine.runtime.flow import OutcomeDispatcher
from streamfw.engine.runtime.holding.holds import WorkerPauses
from streamfw.engine.runtime.state.life import Lifecycle
from streamfw.engine.runtime.state.plan import PumpPlan
from streamfw.errors import BrokerError

STABLE_AFTER_SECONDS = 30.0  # seconds until a reopened source counts as healthy


class SourceReopener:
    """Reopens the source of one pump after a fetch has failed, with a backoff.

    A source may open well and then fail at every fetch. So the delays become short again only after the source has
    delivered a message, or has worked for `STABLE_AFTER_SECONDS` seconds.
    """

    def __init__(
        self, plan: PumpPlan, lifecycle: Lifecycle, dispatcher: OutcomeDispatcher, pauses: WorkerPauses
    ) -> None:
        self._plan = plan
        self._lifecycle = lifecycle
        self._pauses = pauses
        self._counters = dispatcher.counters
        self._troubles = dispatcher.troubles
        self._stop_signal = Signal()
        self._attempts = 0
        self._fetched_before = 0  # the count of fetched messages at the last reopening
        self._reopened_at = -math.inf

    async def reopen(self, error: BrokerError) -> None:
        """Return when the source works again after `error`, or when the pump stops.

        Raises a `BrokerError` that is not transient.
        """
        plan = self._plan
        lifecycle = self._lifecycle
        self._troubles.record("fetching", error)
        if self._counters.fetched > self._fetched_before or plan.clock() - self._reopened_at > STABLE_AFTER_SECONDS:
            self._attempts = 0
        while not self._lifecycle.is_stopping:
            await plan.reachability.back_off(self._stop_signal, backoff(self._attempts))
            self._attempts += 1
            if lifecycle.is_stopping:
                return
            try:
                await lifecycle.source.reopen()
            except BrokerError as reopen_error:
                if not reopen_error.transient:
                    raise
                self._troubles["fetching"] = reopen_error
                continue
            self._troubles.record("fetching", None)
            plan.reachability.record_reached()
            self._counters.reopened += 1
            self._fetched_before = self._counters.fetched
            self._reopened_at = plan.clock()
            self._pauses.drop_deliveries(lambda delivery: delivery.lost)
            return

    def wake(self) -> None:
        """End the current backoff, because the pump stops."""
        self._stop_signal.set()

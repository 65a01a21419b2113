"""The reachability of a broker, as an app's subscribers and publishers see it.

Each of them retries with growing pauses of up to 30 seconds. After an outage, the first success ends the pauses of all
others. So the whole app works again soon after the server does.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Callable
from contextlib import suppress

from streamfw.broker import Health
from streamfw.brokerkit.signal import Signal
from streamfw.errors import Blocked, BrokerError, BrokerUnavailable, OutcomeUnknown, Unavailable

__all__ = ["Arrival", "Reachability"]

PATIENCE = 5.0  # seconds of failing publishes until the broker is unhealthy
FORGET = 60.0  # seconds until an old failure is ignored
WAKE_EVERY = 1.0  # shortest time between two wakes in seconds, for a source that breaks at once


class Reachability:
    """The state of one broker. Times are by `clock`, in seconds."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._waiting: set[Signal] = set()
        self._woke = -math.inf
        self._since = 0.0
        self._last = 0.0
        self._is_back = False  # the broker was reached after the last failed publish
        self.refusal: BaseException | None = None  # of the last publish, if it failed
        self.arrival: Arrival | None = None  # until a broker that was away at the start is ready

    async def pause(self, signal: Signal, seconds: float) -> None:
        """Wait until `signal` is set, the broker is reached, or `seconds` have passed."""
        self._waiting.add(signal)
        try:
            await signal.wait_for(seconds)
        finally:
            self._waiting.discard(signal)

    def works(self) -> None:
        """Let all others retry at once, because the broker works again.

        A publish that failed in the outage no longer fails health: a process that is not ready gets no requests, and
        so may never publish again.
        """
        if isinstance(self.refusal, Unavailable | OutcomeUnknown | BrokerUnavailable):
            self._is_back = True
        now = self._clock()
        if now - self._woke >= WAKE_EVERY:
            self._woke = now
            for signal in self._waiting:
                signal.set()

    def publish_failed(self, error: BaseException) -> None:
        """Note a failed publish. Errors about the message itself are ignored."""
        if not isinstance(error, Unavailable | OutcomeUnknown | Blocked | BrokerError):
            return
        now = self._clock()
        if self.refusal is None or now - self._last > FORGET:
            self._since = now
        self._last = now
        self._is_back = False
        self.refusal = error

    def publish_worked(self) -> None:
        """Note the first successful publish after a failure."""
        self.refusal = None
        self.works()

    def health(self) -> Health:
        """Unhealthy if publishing has failed for some seconds, up to the last attempt."""
        now = self._clock()
        if self.refusal is None or self._is_back or now - self._since < PATIENCE or now - self._last > FORGET:
            return Health(True)
        return Health(False, f"publishing has failed for {now - self._since:.0f} s: {self.refusal}")


class Arrival:
    """Holds publishes back while a broker has been away since the app's start.

    `over` is set when publishes need not wait any more. `seconds`: how long each may wait, or None.
    """

    def __init__(self, reason: Callable[[], str], seconds: float | None) -> None:
        self.over = asyncio.Event()
        self._reason = reason
        self._seconds = seconds

    async def wait(self, at_most: float | None = None) -> float:
        """Wait for the broker, and return the seconds that have passed. Returns also if it does not come."""
        clock = asyncio.get_running_loop().time
        began = clock()
        with suppress(TimeoutError):
            async with asyncio.timeout(self._seconds), asyncio.timeout(at_most):
                await self.over.wait()
        return clock() - began

    def error(self) -> BrokerUnavailable:
        """Return the reason why nothing can be published yet."""
        return BrokerUnavailable(self._reason())

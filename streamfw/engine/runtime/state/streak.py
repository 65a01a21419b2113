"""Finds a subscriber whose handler fails every message in this process.

Theory of operation
    A *streak* is the failures since the last success. It is reported once it has lasted `LASTS` seconds and has hit
    `KEYS` different keys, where a message without a key counts as a key of its own. So one bad key is never enough.
    Neither are bad messages that keep coming back: a message that has failed before the last success no longer counts.
    The messages of a batch that fail with one error count once, because one of them may be the cause.
    An exception, a dead letter and a `Retry` that uses an attempt are failures.

    A success costs nothing here. Each failure compares the pump's count of acknowledgements with that of the last one.

    A process cannot tell its own fault from that of a service which all processes call. So the subscriber stays
    healthy, and `streamfw.observe.replicas` compares the processes.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Hashable
from typing import Final

from streamfw.errors.tracebacks import summary_of
from streamfw.message import Message
from streamfw.observe.logs import SubscriberLog
from streamfw.outcome import DeadLetter, Drop, Outcome, Retry
from streamfw.util.printable import one_line
from streamfw.util.quantities import age

from .refusals import Refusals

KEYS: Final = 5
LASTS = 5.0  # seconds
STALE: Final = 600.0  # seconds without a failure until it is no longer reported; twice the longest default backoff
_REMEMBERED: Final = 10_000  # ids of failed messages
_COUNTED: Final = "_streamfw_counted"  # set on the error of a batch


class Streak:
    """The streak of one subscriber. `batch`: its handler takes lists."""

    def __init__(self, log: SubscriberLog, batch: bool, clock: Callable[[], float] = time.monotonic) -> None:
        self._log = log
        self._batch = batch
        self._clock = clock
        self._acknowledged: Callable[[], int] = lambda: 0
        self._acknowledged_before = 0
        self._failures = 0
        self._number = 0  # of the current streak
        self._first_failed_in: dict[str, int] = {}  # the number of a streak, by message id
        self._keys: set[Hashable] = set()
        self._began = 0.0
        self._failed_at = 0.0
        self._error = ""
        self.refusals = Refusals(clock)
        self._logged = False
        self._timer: asyncio.TimerHandle | None = None

    def start(self, acknowledged: Callable[[], int]) -> None:
        """Begin anew, for a pump that has acknowledged so many messages."""
        self._acknowledged = acknowledged
        self.refusals = Refusals(self._clock)
        self.end()

    def end(self) -> None:
        """End the current streak."""
        if self._timer is not None:
            self._timer.cancel()
        self._acknowledged_before = self._acknowledged()
        self._failures = 0
        self._number += 1
        self._keys = set()
        self._logged = False
        self._timer = None

    def told(self, message: Message, error: BaseException | None, outcome: Outcome) -> None:
        """Note an outcome that is no acknowledgement. See `Policy`."""
        self.refusals.told(message, error, outcome, self._acknowledged())
        if outcome.expired:
            return
        if error is not None or isinstance(outcome, DeadLetter) or (isinstance(outcome, Retry) and outcome.counted):
            self._failed(message, error, outcome)
        elif isinstance(outcome, Drop):  # The handler has decided so.
            self.end()

    def _failed(self, message: Message, error: BaseException | None, outcome: Outcome) -> None:
        if self._acknowledged() != self._acknowledged_before:
            self.end()
        self._failed_at = self._clock()
        self._failures += 1
        if self._is_new(message) and len(self._keys) < KEYS and self._is_own_failure(error):
            if not self._keys:
                self._began = self._failed_at
            self._keys.add((message.key,) if message.key is not None else message.message_id or self._failures)
        if len(self._keys) < KEYS:
            return
        self._error = f"the handler asked for {type(outcome).__name__}" if error is None else summary_of(error, 300)
        if self._timer is None and not self._logged:  # The next failure may come only after a long pause.
            left = self._began + LASTS - self._failed_at
            self._timer = asyncio.get_running_loop().call_later(max(0.0, left), self._report)

    def _is_new(self, message: Message) -> bool:
        """Note a failed message. Return False if it has also failed before the last success."""
        if not message.message_id:
            return message.attempt == 1
        known = self._first_failed_in
        number = known.pop(message.message_id, self._number)
        known[message.message_id] = number
        if len(known) > _REMEMBERED:
            del known[next(iter(known))]
        return number == self._number

    def _is_own_failure(self, error: BaseException | None) -> bool:
        """Return False if another message of the batch was counted for this error."""
        if error is None or not self._batch:
            return True
        is_first = _COUNTED not in vars(error)
        vars(error)[_COUNTED] = True
        return is_first

    def _report(self) -> None:
        self._timer = None
        self._logged = True
        if (reason := self.reason) is not None:
            advice = "If other processes succeed, check the configuration and the network of this one"
            self._log(logging.WARNING, "%s. %s", reason, advice)

    @property
    def reason(self) -> str | None:
        """The last error and the size of the streak, or None if there is nothing to report. Thread-safe."""
        now = self._clock()
        if not self._logged or self._acknowledged() != self._acknowledged_before or now - self._failed_at > STALE:
            return None
        facts = f"{self._failures:,} failures and no success in {age(now - self._began)}"
        return f"{one_line(self._error)}; every message fails in this process: {facts}"

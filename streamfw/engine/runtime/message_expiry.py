"""Finds the messages whose deadline from ``expires=`` or ``max_age=`` has passed.

Theory of operation
    Both count from the due time: the header `DUE`, or else the broker's timestamp. A worker compares the deadline with
    its own clock before each attempt, outside of all layers. So an expired message takes no permit and no transaction.
    A layer that waits afterwards returns the message as `NotYet` if `WorkerState.deadline` has passed. A worker then
    settles it as expired.

The deadline is also checked after a wait for a thread or a child process. Only then does middleware see an expired
message. AMQP's ``expiration`` counts from the message's timestamp, or from its arrival if the queue has delivered it
after that deadline.

A message without a due time never expires. Clients of the SQS server ignore deadlines.
"""

from __future__ import annotations

import logging
import math
import time
from typing import Final

from streamfw.broker import Delivery
from streamfw.contracts.worker_state import WorkerState
from streamfw.errors import ArgumentError
from streamfw.message import DUE, EXPIRES, NO_HEADERS
from streamfw.observe.logs import SubscriberLog
from streamfw.outcome import DeadLetter, Drop, Outcome
from streamfw.util.clock import wall_time
from streamfw.util.printable import one_line

from .pump_plan import PumpPlan

_WARNING_INTERVAL: Final = 60.0  # seconds between two log records of one kind
# Seconds that a checked message has to start; otherwise a batch of a steadily expiring backlog never would.
_MIN_START_SECONDS: Final = 0.1
_EXPIRES_BYTES: Final = EXPIRES.encode()  # to search stored headers without parsing them


class Expiry:
    """Finds the expired messages of one pump. Unless `checks_all`, only those with `Delivery.may_expire` need a
    check."""

    def __init__(self, plan: PumpPlan) -> None:
        self._plan = plan
        self._log = SubscriberLog(plan.where, plan.subscription)
        self.checks_all = plan.max_age is not None
        self._quiet_until: dict[str, float] = {}  # by the text of a warning, as are the counts
        self._counts: dict[str, int] = {}

    def candidates(self, messages: list[Delivery]) -> list[Delivery]:
        """Return the messages that need a check, without a call for each."""
        if self.checks_all:
            return messages
        return [
            message
            for message in messages
            if message.may_expire and message.raw_headers is not NO_HEADERS and message.raw_headers is not None
        ]

    def deadline(self, message: Delivery) -> float:
        """Return when a message expires, in seconds since 1970. Infinite if it never does."""
        raw_headers = message.raw_headers
        lifetime = self._plan.max_age or math.inf
        lacks_expires = (
            raw_headers is None
            or raw_headers is NO_HEADERS
            or (type(raw_headers) is bytes and _EXPIRES_BYTES not in raw_headers)
        )
        if self._plan.expired is None or (lacks_expires and not self.checks_all):
            return math.inf
        try:
            headers = message.headers
        except ArgumentError:  # reported if the handler needs them
            headers = NO_HEADERS
        if (expires := headers.raw(EXPIRES)) is not None:
            lifetime = min(lifetime, self._parse_seconds(message, EXPIRES, expires))
        if lifetime == math.inf:
            return lifetime
        if (due := headers.raw(DUE)) is not None:
            return self._parse_seconds(message, DUE, due) + lifetime
        if (timestamp := message.timestamp) <= 0:
            self._warn(message, "has no timestamp, so it cannot expire: let its publisher set one")
            return math.inf
        return timestamp + lifetime + (timestamp % 1 == 0)  # a time in whole seconds was rounded down

    def outcome_if_expired(self, worker: WorkerState, message: Delivery) -> Outcome | None:
        """Return the outcome of a message if it has expired. The policy still has to be applied to it.

        Otherwise lower `WorkerState.deadline` to the message's own, and return None.
        """
        if (deadline := self.deadline(message)) == math.inf:
            return None
        if (now := wall_time()) <= deadline:
            worker.lower_deadline(max(deadline, now + _MIN_START_SECONDS))
            return None
        outcome: Outcome
        if self._plan.expired is DeadLetter:
            outcome = DeadLetter(f"it expired {now - deadline:.1f} s before attempt {message.attempt}")
            outcome.error_type = "Expired"
            self._warn(message, "has expired, and becomes a dead letter")
        else:
            outcome = Drop()
            self._warn(message, "has expired, and is dropped")
        outcome.expired = True
        if self._plan.limiter is not None:
            self._plan.limiter.forget(message)
        return outcome

    def _parse_seconds(self, message: Delivery, header: str, value: bytes) -> float:
        """Return the value of a header as seconds. If it is malformed, warn and return infinity."""
        try:
            if 0 <= (seconds := float(value)) < 10**11:
                return seconds
        except ValueError:
            pass
        self._warn(message, f"has a header {header} that is no number of seconds, so that is ignored")
        return math.inf

    def _warn(self, message: Delivery, problem: str) -> None:
        """Log a problem of a message, at most once per minute for each problem."""
        count = self._counts.get(problem, 0) + 1
        self._counts[problem] = count
        if (now := time.monotonic()) >= self._quiet_until.get(problem, now):
            self._quiet_until[problem] = now + _WARNING_INTERVAL
            text = "message %s %s (%d so far; logged at most once per minute)"
            self._log(logging.WARNING, text, one_line(message.message_id), problem, count, message=message)

"""The deadlines of messages, from ``expires=`` and ``max_age=``.

Theory of operation
    Both count from the due time: the header `DUE`, or else the broker's timestamp. A worker compares the deadline with
    its own clock before each attempt, outside of all layers. So an expired message takes no permit and no transaction.
    A layer that waits afterwards returns the message as `NotYet` if `Slot.deadline` has passed. A worker then ends it.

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
from streamfw.contracts.slot import Slot
from streamfw.engine.runtime.state.plan import Plan
from streamfw.errors import ArgumentError
from streamfw.message import DUE, EXPIRES, NO_HEADERS
from streamfw.observe.logs import SubscriberLog
from streamfw.outcome import DeadLetter, Drop, Outcome
from streamfw.util.clock import wall_time
from streamfw.util.printable import one_line

_QUIET: Final = 60.0  # seconds between two log records of one kind
_SHORT_WAIT: Final = 0.1  # seconds; in a backlog that expires steadily, a batch would otherwise never begin
_IN_COLUMN: Final = EXPIRES.encode()


class Expiry:
    """Finds the expired messages of one pump. Unless `checks_all`, only those with `Delivery.may_expire` need a
    check."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._log = SubscriberLog(plan.where, plan.subscription)
        self.checks_all = plan.max_age is not None
        self._quiet_until: dict[str, float] = {}
        self._counts: dict[str, int] = {}

    def candidates(self, messages: list[Delivery]) -> list[Delivery]:
        """Return the messages that need a check, without a call for each."""
        if self.checks_all:
            return messages
        return [m for m in messages if m.may_expire and m.raw_headers is not NO_HEADERS and m.raw_headers is not None]

    def deadline(self, message: Delivery) -> float:
        """Return when a message expires, in seconds since 1970. Infinite if it never does."""
        raw = message.raw_headers
        lifetime = self._plan.max_age or math.inf
        has_none = raw is None or raw is NO_HEADERS or (type(raw) is bytes and _IN_COLUMN not in raw)
        if self._plan.expired is None or (has_none and not self.checks_all):
            return math.inf
        try:
            headers = message.headers
        except ArgumentError:  # reported if the handler needs them
            headers = NO_HEADERS
        if (expires := headers.raw(EXPIRES)) is not None:
            lifetime = min(lifetime, self._seconds(message, EXPIRES, expires))
        if lifetime == math.inf:
            return lifetime
        if (due := headers.raw(DUE)) is not None:
            return self._seconds(message, DUE, due) + lifetime
        if (stamp := message.timestamp) <= 0:
            self._warn(message, "has no timestamp, so it cannot expire: let its publisher set one")
            return math.inf
        return stamp + lifetime + (stamp % 1 == 0)  # a time in whole seconds was rounded down

    def outcome(self, slot: Slot, message: Delivery) -> Outcome | None:
        """Return the outcome of an expired message, for the policy. Otherwise lower `Slot.deadline` to its own."""
        if (deadline := self.deadline(message)) == math.inf:
            return None
        if (now := wall_time()) <= deadline:
            slot.expire_at(max(deadline, now + _SHORT_WAIT))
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

    def _seconds(self, message: Delivery, header: str, value: bytes) -> float:
        try:
            if 0 <= (seconds := float(value)) < 10**11:
                return seconds
        except ValueError:
            pass
        self._warn(message, f"has a header {header} that is no number of seconds, so that is ignored")
        return math.inf

    def _warn(self, message: Delivery, what: str) -> None:
        count = self._counts.get(what, 0) + 1
        self._counts[what] = count
        if (now := time.monotonic()) >= self._quiet_until.get(what, now):
            self._quiet_until[what] = now + _QUIET
            text = "message %s %s (%d so far; logged at most once per minute)"
            self._log(logging.WARNING, text, one_line(message.message_id), what, count, message=message)

"""Decides when a source of the standard table claims. The other parts report events here, and ask what is due.

Who claims a new message
    Processes with the same subscriptions elect a *leader* (`sessions.election`), and only its sources hear of a
    notification. The others *stand by*. Without a leader all hear of it, and the first claim wins. A process that
    publishes also wakes its own sources. Subscriptions with an order or a shared limit have no leader. If they have
    keys, the owner of a key claims its messages (`shards`). In the advisory form, any process may lock a free key.

When
    A notification causes a claim at once. Claims repeat until one is empty, and from then on one claim per notification
    is enough. Notifications are only hints, so each queue is also checked every 1 to 1.3 times `poll`:

    - A busy source sends a *tick* (`ticks`). It makes due rows available, and finds rows that lie before the place
      where claims start to look. A known due time brings the tick forward.
    - After a tick that finds nothing, the source is *idle*, and sends nothing. One *poll* (`polling`) checks all idle
      queues of the process. A finding causes a tick and a claim. A batched claim (`lease.batching`) needs no tick,
      because it reads its queue from the start.

    Two rules delay a claim, so that it gets more rows. In a *burst* of commits, most send no notification, and frequent
    polls start the claims. And a busy relay of the outbox claims only every `SPACING` seconds.

If that process is frozen
    A frozen leader stays elected until the server ends its session, after 15 s. But the others go on polling, and claim
    each row that is a quarter of `poll` old. So a message waits at most 1.6 times `poll`, plus the time of the
    statements. Rows and keys that the frozen process already has are free when their lease or their session ends. The
    next tick or poll finds them.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from typing import NamedTuple, Protocol

from streamfw.brokerkit.leases.timing import Timing

BURST = 0.06  # seconds for which a burst lasts after its latest sign
SPACING = 0.016  # seconds. A relay pays a claim, a request to its broker and a delete, however few rows it has
_TIMER_SLACK = 0.001  # seconds by which a timer may fire early
# Seconds between two ticks: at least, and for each second that they take.
_LEAST_GAP = 0.02
_GAP_PER_SECOND = 20
_BUSY_TICK = 0.25  # seconds from a poll's finding to the tick, while claims run anyway


class SharedPoll(Protocol):
    """See `Poller`. No method waits."""

    poll: float
    next_at: float
    burst_at: float

    @property
    def in_burst(self) -> bool: ...

    def soon(self) -> None: ...

    def again(self) -> None: ...


class Tick(NamedTuple):
    """A running tick, with the state in which it began."""

    began: float
    wanted_claim: bool
    was_idle: bool


class Ticked(NamedTuple):
    """The findings of a tick."""

    should_claim: bool
    has_ready_rows: bool
    more_are_due: bool  # than one tick makes available
    next_due: float | None  # seconds
    is_paused: bool
    replaces_claim: bool  # if it has found nothing


class ClaimTiming(Timing):
    """The state machine of one source. Its answers are `claim_is_due`, `spaced_until` and `tick_at`.

    `changed` interrupts the source's wait. `tick_at` is by `clock`, the event loop's. Times of claims, polls and bursts
    are monotonic, because uvloop's clock is too coarse to order them.
    """

    def __init__(
        self, poller: SharedPoll, clock: Callable[[], float], changed: Callable[[], None], is_relay: bool = False
    ) -> None:
        super().__init__()
        self._poller = poller
        self._clock = clock
        self._changed = changed
        self._is_relay = is_relay
        self.is_idle = False
        self.is_paused = False
        self.tick_at = 0.0
        self._earliest_tick = 0.0
        self._tick_took = 0.0
        self.spaced_until = -math.inf
        self._found_rows_at = -math.inf

    @property
    def claim_is_due(self) -> bool:
        """See `Timing.claim_is_due`."""
        return self.wants_claim and not self.is_paused

    def batches_claim(self, can_batch: bool) -> bool:
        """Return whether the next claim is batched. `can_batch`: the source's form allows that now."""
        return can_batch and self.load != "backlog"

    # -- wake-ups

    def woken(self, after: float = 0.0, rescan: bool = False) -> None:
        """Note a notification, or a row that is due in `after` seconds.

        `rescan`: rows may be anywhere in the queue, for example because this process has stopped standing by.
        """
        if rescan and self.is_idle:
            self._poller.soon()
            return
        if rescan or after > 0:
            self._tick_within(after)
        if after <= 0:
            self.want_claim()
        self._changed()

    def started_over(self) -> None:
        """Note a reconnection, or new keys."""
        self.want_claim()
        self.locks_lost()

    def locks_lost(self) -> None:
        """Note that rows have become free without a notification."""
        self.tick_at = 0.0
        self._changed()

    def needs_ticks(self) -> None:
        """Stop being idle. The next tick takes the place of the next poll."""
        if self.is_idle:
            self.is_idle = False
            self.tick_at = min(self.tick_at, max(self._earliest_tick, self._poller.next_at))

    # -- claims

    def plan_next_claim(self, rows: int, was_full: bool, skipped_rows: bool, is_notified: bool) -> bool:
        """Decide what follows `claim_ended`. Return True if a claim with rows is the last until the next wake-up.

        `skipped_rows`: claims have jumped over rows since the last tick. `is_notified`: notifications can arrive.
        """
        if self._is_relay:
            self._space_claims(rows)
        is_last = self.load == "steady" and is_notified
        if not is_last and self.load != "empty":
            self.needs_ticks()
            if rows and not was_full and self._poller.in_burst:
                self._tick_within(2 * BURST)  # claims of single rows would take the server from the committers
            else:
                self.want_claim()
        if skipped_rows and not was_full:
            self.want_claim()
            self._tick_within(0.0)
        return is_last

    def _space_claims(self, rows: int) -> None:
        """Delay the next claim of a busy relay. A backlog never waits, nor does a message that finds the relay idle."""
        is_busy = rows > 1 and self.claimed_at - self._found_rows_at < 2 * SPACING
        if is_busy and self.load != "backlog":
            self.spaced_until = self.claimed_at + SPACING
        if rows:
            self._found_rows_at = self.claimed_at

    def batching_failed(self) -> None:
        """Note that a claim was sent alone after all. A poll may have relied on it to see the whole queue."""
        self._tick_within(0.0)

    # -- ticks

    def begin_tick(self) -> Tick | None:
        """Return a tick if one is due. A wake-up from here on may be too late for it, and counts afterwards."""
        now = self._clock()
        if now < self.tick_at:
            return None
        tick = Tick(now, self.wants_claim, self.is_idle)
        self.wants_claim = False
        self.is_idle = False
        self.tick_at = math.inf
        return tick

    def tick_failed(self, tick: Tick) -> None:
        """Keep the tick due."""
        self.tick_at = tick.began

    def tick_ended(self, tick: Tick, found: Ticked, took: float, may_idle: bool) -> bool:
        """Plan the next tick, or become idle. Return True if the tick counts as an empty claim."""
        self.scanned(found)
        now = self._clock()
        poll = self._poller.poll
        usual = min(took, self._tick_took)  # a lock or a blocked event loop may have delayed a single tick
        self._tick_took = took
        self._earliest_tick = now + max(_LEAST_GAP, min(poll, _GAP_PER_SECOND * usual))

        due_in = math.inf if found.next_due is None else found.next_due
        has_work = not found.is_paused and (found.has_ready_rows or due_in < 2 * poll)
        was_woken = self.tick_at < math.inf
        if found.more_are_due:
            self.tick_at = now
        elif has_work or was_woken or not may_idle:
            self._tick_within(min(due_in, poll * random.uniform(1.0, 1.3) - _TIMER_SLACK))
        else:
            self.is_idle = True

        is_empty = self.is_idle and not tick.was_idle and found.replaces_claim
        if is_empty:
            self.found_no_backlog()
        elif tick.wanted_claim:
            self.want_claim()
        return is_empty

    def scanned(self, found: Ticked) -> None:
        """Note the findings of a tick, also of one that has run in the background."""
        self.is_paused = found.is_paused
        if found.should_claim:
            self.want_claim()

    def _tick_within(self, seconds: float) -> None:
        self.needs_ticks()
        wanted = self._clock() + seconds + _TIMER_SLACK
        self.tick_at = max(self._earliest_tick, min(self.tick_at, wanted))

    # -- polls

    def joins_poll(self, is_extra: bool, can_batch: bool, scans_quickly: bool) -> bool:
        """Return whether a poll includes this queue. An extra poll is also for busy sources that wait."""
        if not self.is_idle and (self.wants_claim or not is_extra):
            return False
        if scans_quickly or self.batches_claim(can_batch):
            return True
        self.woken()  # its dead rows would slow down the poll of all queues
        return False

    def polled(self, ready: bool, needs_tick: bool, sent: float, can_batch: bool, is_claiming: bool) -> bool:
        """See `Polled.polled`."""
        if ready and not needs_tick and self.batches_claim(can_batch):
            return self._claim_without_tick(has_claimed=is_claiming or self.claimed_at > sent)
        in_burst = self._poller.in_burst
        is_busy = in_burst or not self.is_idle
        self._tick_within(_BUSY_TICK if ready and is_busy else 0.0)
        was_notified = in_burst and self.claimed_at > self._poller.burst_at
        if ready and not was_notified:
            self.want_claim()
        self._changed()
        return False

    def _claim_without_tick(self, has_claimed: bool) -> bool:
        if self.wants_claim:
            return False
        if has_claimed:
            self._poller.again()  # that claim has probably taken these rows
            return False
        self.woken()
        return self.load != "empty"  # after an empty claim, the row may be one that another session has locked

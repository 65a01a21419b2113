"""Tells the source the outcomes of finished deliveries, in groups. We call that *settling* them.

It is the last step of a *pump*, the loop of one subscriber. Workers append their outcomes to one list. One task settles
the whole list in one round trip, while the next group gathers. If the source cannot be reached, the group is settled
again after a backoff. None of it has taken effect.

When is a group sent? If a worker is idle, at once. While all workers are busy, a small group *lingers*: it waits eight
times as long as the last settlement took (at most 20 ms). Otherwise one worker with a handler of 100 us would cause a
commit per message.

Some sources only send a settlement, and await no answer. That takes no time here, although it costs the server. Their
groups gather for 20 ms, but only while four times as many messages are ready for the workers. The server sends new
messages in place of settled ones, and the workers must not run out of work before those arrive.

Some sources cannot move a message to its dead letters. Then `Settler.publish_dead_letter` publishes a copy, waits for
the confirm, and acknowledges the original. Later messages of its key continue meanwhile. A failed publish is retried,
with two special cases:

- The dead letter is *stuck* if it finds no route or no capacity. Its delivery then no longer counts against the
  prefetch, so other messages pass it.
- The dead letter is *refused* if the broker refuses the message or the connection. Only a person can solve that, so
  neither a drain nor a rebalance waits for it.

A handler in `on_dead_letter=` gets messages that are dead letters already. They are never removed, even if that handler
succeeds. They are *passed on*: they end as dead letters again, so that they can be listed.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable, Sequence, Sized

from streamfw.broker import Delivery, Settlement, Source
from streamfw.contracts.supervisor import Supervisor
from streamfw.engine.health.reachability import Reachability
from streamfw.errors import Blocked, BrokerError, PublishError, Rejected, SettleBlocked, SettleError, Unroutable
from streamfw.outcome import ACK, RELEASE, Ack, DeadLetter, Drop, Outcome
from streamfw.util.backoff import backoff
from streamfw.util.printable import one_line
from streamfw.util.signal import Signal

from .pump_plan import OutcomeRecorder

LINGER_FACTOR = 8.0  # times the duration of the last settlement
MAX_LINGER_SECONDS = 0.02
BLOCKED_RETRY_SECONDS = 0.5  # seconds before a settlement is retried that the server has blocked
MAX_REPUBLISHED = 100  # stuck dead letters that are published again and again; the others wait for them
# Three marker outcomes, which are recognized by their identity.
DEAD_LETTERED = Ack()  # settles the original of a dead letter, and does not count as acknowledged by a handler
PASSED_ON = DeadLetter()  # follows a success of ``on_dead_letter=``; without a reason, the dead letter keeps its own
PASSED_ON_PUBLISHED = Ack()  # settles the original of such a dead letter


def _needs_operator(error: BaseException | None) -> bool:
    """Return whether only a person can solve an error, because the broker refuses the message or the connection."""
    if isinstance(error, Rejected):
        return True
    cause = error.__cause__ if isinstance(error, PublishError) else error
    return isinstance(cause, BrokerError) and not cause.transient


class Settler:
    """The task that settles the deliveries in its `queue`.

    A worker appends an acknowledgement to `queue` and sets `queue_signal` itself, which saves a call per message. Every
    other outcome comes by `add`, or by `publish_dead_letter`.

    - `on_settled`: called with the size of a settled group, and with how many of its settlements were no
      acknowledgements.
    - `on_errors`: called with the errors of a group, and with how many of them were acknowledgements.
    - `may_linger`: returns whether a group of a given size is small and all workers are busy.
    - `dead_letter`: publishes a dead letter, for a source that cannot move one.
    - `on_trouble`: called with the name of an activity and its error, for health. The error is None when the activity
      works again.
    - `max_stuck`: the upper limit of `stuck_letters`. `on_stuck` is called when that count grows.
    - `recorder`: stores the records of jobs before their messages are settled.
    - `passes_on`: every delivery ends as a dead letter, as for `on_dead_letter=`. `source_moves_letters`: the source
      can move a message to its dead letters.
    - `ready`: the messages that wait for a worker. It is given only if the source merely sends its settlements.
    """

    def __init__(
        self,
        *,
        on_settled: Callable[[int, int], None],
        on_errors: Callable[[Sequence[SettleError], int], None],
        may_linger: Callable[[int], bool],
        dead_letter: Callable[[Delivery, DeadLetter], Awaitable[None]] | None,
        on_trouble: Callable[[str, BaseException | None], None],
        clock: Callable[[], float],
        reachability: Reachability,
        max_stuck: int,
        recorder: OutcomeRecorder | None = None,
        on_stuck: Callable[[], None] = lambda: None,
        passes_on: bool = False,
        source_moves_letters: bool = False,
        ready: Sized | None = None,
    ) -> None:
        self._ready = ready
        self._passes_on = passes_on
        self._source_moves_letters = source_moves_letters
        self._reachability = reachability
        self._recorder = recorder
        self.queue: list[Settlement] = []  # the finished deliveries that no group has taken yet
        self.queue_signal = Signal()  # wakes the task
        self._linger_signal = Signal()  # ends the lingering of a small group
        self._retry_signal = Signal()  # ends the backoff after a failed settlement
        self._on_settled = on_settled
        self.on_ended: Callable[[Iterable[Delivery]], None] | None = None  # gets the deliveries that are settled
        self._on_errors = on_errors
        self._may_linger = may_linger
        self._send_dead_letter = dead_letter
        self._on_trouble = on_trouble
        self._clock = clock  # not the loop's clock, because uvloop counts in milliseconds
        self._is_final_round = False  # no further settlements will come, so `run` returns when it has none
        self._letter_tasks = Supervisor()  # one task for each dead letter that is being published
        # The tasks of refused dead letters, which need an operator.
        self._refused_tasks: set[asyncio.Task[None]] = set()
        self._stuck_tasks: set[asyncio.Task[None]] = set()  # the tasks of stuck dead letters: no route or no capacity
        self.stuck_letters = 0  # the number of stuck tasks, up to `_max_stuck`
        self._max_stuck = max(max_stuck, MAX_REPUBLISHED)
        self._republish_permits = asyncio.Semaphore(MAX_REPUBLISHED)
        self._on_stuck = on_stuck
        self._is_draining = False  # whether `drain` was called
        self._backoff_signals: set[Signal] = set()  # of the dead letters that wait for another attempt
        self.settled_groups = 0  # the number of completed calls of `Source.settle`
        self.not_acked = 0  # how many in the queue are not acknowledged by a handler
        self.give_up_at: float | None = None  # the deadline of the drain, by the loop's clock
        self._settling: Sequence[Settlement] = ()  # the group that the source is settling
        self._recording: Sequence[Settlement] = ()  # that group, while its job records are stored first
        self._blocked: list[Settlement] = []  # settlements that the server has blocked, such as by a lock
        self.idle_waiters: set[Signal] = set()  # each is set when everything is settled

    @property
    def is_busy(self) -> bool:
        """Whether a finished delivery is not settled yet. Refused dead letters do not count."""
        return bool(self._settling or self.queue or self._blocked) or len(self._letter_tasks.tasks) > len(
            self._refused_tasks
        )

    @property
    def unsettled(self) -> list[Delivery]:
        """The deliveries whose settlements the source has not confirmed yet."""
        return [settlement.delivery for settlement in (*self._settling, *self.queue, *self._blocked)]

    @property
    def not_yet_at_source(self) -> list[Delivery]:
        """The finished deliveries of which the source does not know that they are still in this process.

        These are the deliveries that wait for their first `Source.settle`, and the lost deliveries whose settlement was
        blocked. Only this list tells a source not to claim them again.
        """
        lost = [settlement for settlement in self._blocked if settlement.delivery.lost]
        return [settlement.delivery for settlement in (*self.queue, *self._recording, *lost)]

    @property
    def has_pending_release(self) -> bool:
        """Whether a release waits for its settlement. It is valid only between two groups."""
        return any(settlement.outcome is RELEASE for settlement in (*self.queue, *self._blocked))

    def add(self, delivery: Delivery, outcome: Outcome) -> None:
        """Queue an outcome that is not a handler's acknowledgement."""
        self.queue.append(Settlement(delivery, outcome))
        self.not_acked += 1
        self.queue_signal.set()

    def hurry(self) -> None:
        """End the lingering of a small group, because a worker is idle. Settling lets more messages be fetched."""
        if self._linger_signal.waiter is not None:
            self._linger_signal.set()
        elif self._ready is not None and self.queue:  # `_gather` may be waiting on this signal.
            self.queue_signal.set()

    async def run(self, source: Source) -> None:
        """Settle one group after another, until the drain is over. Raises a `BrokerError` that is not transient."""
        queue = self.queue
        clock = self._clock
        settled_at = -math.inf
        linger_seconds = 0.0
        while True:
            # Nothing to settle: wait for more. At the end of a drain, return instead, unless blocked settlements will
            # come back to the queue and time is left.
            if not queue:
                self._settling = ()
                self._notify_idle_waiters()
                if not self._is_final_round:
                    await self.queue_signal.wait()
                    continue
                seconds_left = (self.give_up_at or 0.0) - asyncio.get_running_loop().time()
                if not self._blocked or seconds_left <= 0:
                    return
                await self.queue_signal.wait_for(seconds_left)
                continue
            # Let a small group grow, as the module's docstring describes.
            if self._ready is not None:
                await self._gather(self._ready, settled_at + MAX_LINGER_SECONDS)
            must_hurry = self._is_final_round or self.idle_waiters
            if (
                not must_hurry
                and self._may_linger(len(queue))
                and (remaining := settled_at + linger_seconds - clock()) > 0
            ):
                await self._linger_signal.wait_for(remaining)
            # Take the whole queue as one group, and settle it.
            group = queue[:]
            queue.clear()  # It must stay the same list, because the workers append to it.
            not_acked = self.not_acked
            self.not_acked = 0
            if self._passes_on:
                group, not_acked = self._convert_to_dead_letters(group)
                if not group:
                    continue
            self._settling = group
            started_at = clock()
            if not await self._settle_group(source, group, not_acked):
                return
            del group  # an idle subscriber keeps no body in memory
            settled_at = clock()
            linger_seconds = min(MAX_LINGER_SECONDS, LINGER_FACTOR * (settled_at - started_at))

    async def _gather(self, ready: Sized, deadline: float) -> None:
        """Let acknowledgements gather until `deadline`, while four times as many messages are ready."""
        while len(self.queue) * 4 <= len(ready) and not (self._is_final_round or self.idle_waiters or self.not_acked):
            seconds_left = deadline - self._clock()
            if seconds_left <= 0:
                return
            await self.queue_signal.wait_for(seconds_left)

    def _convert_to_dead_letters(self, group: list[Settlement]) -> tuple[list[Settlement], int]:
        """Turn acknowledgements and drops into dead letters, for the subscription of ``on_dead_letter=``.

        Return the settlements for the source, and how many of them are no success.
        """
        for_source: list[Settlement] = []
        for settlement in group:
            outcome = settlement.outcome
            # Keep the acknowledgement of an original whose dead letter is published already. Also keep any outcome that
            # does not remove the message, such as a retry.
            if outcome in (DEAD_LETTERED, PASSED_ON_PUBLISHED) or not isinstance(outcome, Ack | Drop):
                for_source.append(settlement)
                continue
            dead_letter = PASSED_ON if outcome is ACK else DeadLetter()
            if self._source_moves_letters:
                for_source.append(Settlement(settlement.delivery, dead_letter))
            else:
                self.publish_dead_letter(settlement.delivery, dead_letter)
        return for_source, sum(settlement.outcome not in (PASSED_ON, PASSED_ON_PUBLISHED) for settlement in for_source)

    async def _settle_group(self, source: Source, group: list[Settlement], not_acked: int) -> bool:
        """Settle a group, and retry while the source is unreachable.

        Return False if the drain's time runs out first.
        """
        attempt = 0
        while True:
            # The records of jobs are stored first, and then the source settles their messages.
            try:
                if self._recorder is not None:
                    self._recording = group
                    await self._recorder.store(group)
                    self._recording = ()
                errors = await source.settle(group)
            except BrokerError as error:
                if not error.transient:
                    raise
                self._on_trouble("settling", error)
                if not await self._back_off(attempt):
                    return False
                attempt += 1
                continue
            if attempt:  # It works again after failures.
                self._on_trouble("settling", None)
                self._reachability.record_reached()
            self.settled_groups += 1
            if errors and any(isinstance(error, SettleBlocked) for error in errors):
                group, errors = self._defer_blocked(group, errors)
                not_acked = sum(settlement.outcome is not ACK for settlement in group)
            if errors:  # These deliveries no longer belonged to this process.
                failed_ids = {id(error.delivery) for error in errors}
                self._on_errors(
                    errors,
                    sum(settlement.outcome is ACK and id(settlement.delivery) in failed_ids for settlement in group),
                )
            self._settling = ()
            if self.on_ended is not None:
                self.on_ended(settlement.delivery for settlement in group)
            self._on_settled(len(group), not_acked)
            return True

    def _defer_blocked(
        self, group: list[Settlement], errors: Sequence[SettleError]
    ) -> tuple[list[Settlement], list[SettleError]]:
        """Retry the blocked settlements after a delay. Return the rest of the group and its errors."""
        blocked_ids = {id(error.delivery) for error in errors if isinstance(error, SettleBlocked)}
        deferred = [settlement for settlement in group if id(settlement.delivery) in blocked_ids]
        self._blocked += deferred
        asyncio.get_running_loop().call_later(BLOCKED_RETRY_SECONDS, self._requeue_blocked, deferred)
        others = [settlement for settlement in group if id(settlement.delivery) not in blocked_ids]
        return others, [error for error in errors if not isinstance(error, SettleBlocked)]

    def _requeue_blocked(self, settlements: list[Settlement]) -> None:
        """Put deferred settlements back into the queue. They are the oldest of the blocked ones."""
        del self._blocked[: len(settlements)]
        self.queue += settlements
        self.not_acked += sum(settlement.outcome is not ACK for settlement in settlements)
        self.queue_signal.set()

    async def _back_off(self, attempt: int) -> bool:
        """Wait before another attempt. Return False if there is no time left."""
        delay = backoff(attempt)
        if self.give_up_at is not None and asyncio.get_running_loop().time() + delay > self.give_up_at:
            return False
        await self._reachability.back_off(self._retry_signal, delay)
        return True

    def _notify_idle_waiters(self) -> None:
        for signal in self.idle_waiters:
            signal.set()

    def publish_dead_letter(self, delivery: Delivery, outcome: DeadLetter) -> None:
        """Publish a dead letter and then acknowledge the original, for sources that cannot do both in one step."""
        task = self._letter_tasks.spawn("publishing a dead letter", self._publish_and_ack(delivery, outcome))
        task.add_done_callback(self._on_letter_task_done)

    def _on_letter_task_done(self, task: asyncio.Task[None]) -> None:
        self._refused_tasks.discard(task)
        self._stuck_tasks.discard(task)
        self.stuck_letters = min(len(self._stuck_tasks), self._max_stuck)

    async def _wait_as_stuck(self, task: asyncio.Task[None]) -> None:
        """Count a dead letter as stuck, so that other messages pass it, and wait until it may be published again.

        Only `MAX_REPUBLISHED` stuck dead letters are retried at a time. Each keeps its permit until its task ends.
        """
        self._stuck_tasks.add(task)
        self.stuck_letters = min(len(self._stuck_tasks), self._max_stuck)
        self._on_stuck()
        await self._republish_permits.acquire()
        task.add_done_callback(lambda _: self._republish_permits.release())

    async def _publish_and_ack(self, delivery: Delivery, outcome: DeadLetter) -> None:
        """Publish a dead letter until that works, and then queue the acknowledgement of its original.

        During a drain, it gives up after an error that needs an operator. The original then stays unsettled.
        """
        assert self._send_dead_letter is not None
        task = asyncio.current_task()
        assert task is not None
        activity = f"the dead letter of message {one_line(delivery.message_id)}"
        attempt = 0
        while True:
            try:
                if self._recorder is not None:
                    await self._recorder.store(())  # The job's record is stored before its dead letter.
                await self._send_dead_letter(delivery, outcome)
                break
            except Exception as error:  # any error of the publish; the original stays until the confirm
                self._on_trouble(activity, error)
                if isinstance(error, Unroutable | Blocked) and task not in self._stuck_tasks:
                    await self._wait_as_stuck(task)
                if _needs_operator(error):
                    if self._is_draining:
                        return
                    self._refused_tasks.add(task)
                    self._notify_idle_waiters()  # `is_busy` no longer counts this task.
                else:
                    self._refused_tasks.discard(task)
                await self._back_off_letter(attempt)
                attempt += 1
        self._refused_tasks.discard(task)
        if attempt:
            self._on_trouble(activity, None)
        self.add(delivery, PASSED_ON_PUBLISHED if outcome is PASSED_ON else DEAD_LETTERED)

    async def _back_off_letter(self, attempt: int) -> None:
        """Wait before the next attempt for a dead letter. A drain ends a wait that has begun."""
        delay = backoff(attempt)
        if self._is_draining:
            await asyncio.sleep(delay)
            return
        woken = Signal()
        self._backoff_signals.add(woken)
        try:
            await self._reachability.back_off(woken, delay)
        finally:
            self._backoff_signals.discard(woken)

    async def drain(self, deadline: float) -> None:
        """Finish the dead letters that are being published, and let `run` settle the rest and return.

        Both get the time until `deadline` (of the loop's clock).
        """
        loop = asyncio.get_running_loop()
        self._is_draining = True
        if self._passes_on:  # Start to publish their dead letters now, so that the wait below includes them.
            self.queue[:], _ = self._convert_to_dead_letters(self.queue)
        for woken in self._backoff_signals:
            woken.set()
        await self._letter_tasks.wait(max(0.0, deadline - loop.time()))
        await self._letter_tasks.cancel()
        # The workers have ended, but their last callbacks may still run.
        self._is_final_round = True
        self.give_up_at = deadline
        self.queue_signal.set()
        self._linger_signal.set()
        self._retry_signal.set()

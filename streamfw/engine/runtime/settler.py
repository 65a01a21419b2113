"""Settles finished deliveries in groups.

Theory of operation
    Workers append to one list. One task settles the whole list in one round trip while the next group gathers. If a
    worker is idle, it settles at once. While all workers are busy, a *small* group waits eight times as long as the
    last settlement took (at most 20 ms). Otherwise one worker with a handler of 100 us would cause a commit per
    message.

    A settlement that is only sent takes no time here, although the server pays for it. Such a group gathers for 20 ms,
    but only while four times as many messages are ready. The server replaces settled messages, and the workers must
    not run out of work before those arrive.

    If the source cannot be reached, the group is settled again after a pause. None of it has taken effect.

    Some sources cannot move a dead letter. Then `bury` publishes it, waits for the confirm, and acknowledges the
    original. The lane continues meanwhile. Publishing is retried while that can help. If the broker refuses the message
    or the connection, only a person can solve it. Then neither a drain nor a rebalance waits for it.

    The deliveries of a handler in ``on_dead_letter=`` are never removed. They end as dead letters, to be listed.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence, Sized

from streamfw.broker import Delivery, Settlement, Source
from streamfw.brokerkit.backoff import backoff
from streamfw.brokerkit.signal import Signal
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import Blocked, BrokerError, PublishError, Rejected, SettleBlocked, SettleError, Unroutable
from streamfw.outcome import ACK, RELEASE, Ack, DeadLetter, Drop
from streamfw.util.printable import one_line

from .connecting.reachability import Reachability
from .state.plan import Recorder

PACE = 8.0  # times the duration of the last settlement
MOST_PACE = 0.02  # seconds
BLOCKED = 0.5  # seconds before a settlement is retried that the server holds up
MOST_REPEATED = 100  # dead letters without a route or room that are published again and again; the others wait for them
BURIED = Ack()  # ends the original of a dead letter, and does not count as acknowledged by a handler
PASSED_ON = DeadLetter()  # follows a success of ``on_dead_letter=``; without a reason, the letter keeps its own
PUBLISHED = Ack()  # ends the original of such a letter


def _stays(error: BaseException | None) -> bool:
    """Return whether only a person can solve an error, because the broker refuses the message or the connection."""
    if isinstance(error, Rejected):
        return True
    cause = error.__cause__ if isinstance(error, PublishError) else error
    return isinstance(cause, BrokerError) and not cause.transient


class Settler:
    """Settles the deliveries in `done`. `settled` is called with the number of settled ones. `may_wait` returns whether
    a group of a given size is small and all workers are busy.

    `stuck` counts the dead letters without a route or room, up to `most_stuck`. `on_stuck` is called when it grows.
    `passes_on`: every delivery ends as a dead letter. `source_buries`: the source can move one.
    `ready` is given if the source only sends its settlements. It has the messages that wait for a worker.
    """

    def __init__(
        self,
        done: list[Settlement],
        to_settle: Signal,
        *,
        settled: Callable[[int, int], None],
        errors: Callable[[Sequence[SettleError], int], None],
        may_wait: Callable[[int], bool],
        dead_letter: Callable[[Delivery, DeadLetter], Awaitable[None]] | None,
        trouble: Callable[[str, BaseException | None], None],
        clock: Callable[[], float],
        reachability: Reachability,
        most_stuck: int,
        recorder: Recorder | None = None,
        on_stuck: Callable[[], None] = lambda: None,
        passes_on: bool = False,
        source_buries: bool = False,
        ready: Sized | None = None,
    ) -> None:
        self._ready = ready
        self._passes_on = passes_on
        self._source_buries = source_buries
        self._reachability = reachability
        self._recorder = recorder
        self._done = done
        self._to_settle = to_settle
        self._nap = Signal()
        self._retry = Signal()
        self._settled = settled
        self._errors = errors
        self._may_wait = may_wait
        self._dead_letter = dead_letter
        self._trouble = trouble
        self._clock = clock  # not the loop's clock, because uvloop counts in milliseconds
        self._drained = False
        self._burials = Supervisor()
        self._refused: set[asyncio.Task[None]] = set()  # of them, the refused ones
        self._unrouted: set[asyncio.Task[None]] = set()  # of them, those that have found no route or no room
        self.stuck = 0
        self._most_stuck = max(most_stuck, MOST_REPEATED)
        self._repeating = asyncio.Semaphore(MOST_REPEATED)
        self._on_stuck = on_stuck
        self._ending = False
        self._resting: set[Signal] = set()  # dead letters that wait for another attempt
        self.groups = 0
        self.not_acked = 0  # how many in `done` are not acknowledged by a handler
        self.give_up_at: float | None = None
        self._settling: Sequence[Settlement] = ()  # the group that the source is settling
        self._recording: Sequence[Settlement] = ()  # that group, while its job records are stored first
        self._blocked: list[Settlement] = []  # settlements that wait for another attempt
        self.rested: set[Signal] = set()  # waiters until everything is settled

    @property
    def busy(self) -> bool:
        """Whether a finished delivery is not settled yet."""
        return bool(self._settling or self._done or self._blocked) or len(self._burials.tasks) > len(self._refused)

    @property
    def unsettled(self) -> list[Delivery]:
        """The deliveries whose settlements the source has not confirmed yet."""
        return [settlement.delivery for settlement in (*self._settling, *self._done, *self._blocked)]

    @property
    def before_source(self) -> list[Delivery]:
        """The finished deliveries that wait for their first `Source.settle`, and the lost ones that wait for another.
        Only this list tells a source not to claim those again."""
        lost = [settlement for settlement in self._blocked if settlement.delivery.lost]
        return [settlement.delivery for settlement in (*self._done, *self._recording, *lost)]

    @property
    def releasing(self) -> bool:
        """Whether a release waits for its settlement. Ask between two groups."""
        return any(settlement.outcome is RELEASE for settlement in (*self._done, *self._blocked))

    def hurry(self) -> None:
        """End the pause of a small group, because a worker is idle. Settling makes room for more messages."""
        if self._nap.waiter is not None:
            self._nap.set()
        elif self._ready is not None and self._done:
            self._to_settle.set()

    async def run(self, source: Source) -> None:
        done = self._done
        clock = self._clock
        settled_at = -math.inf
        pace = 0.0
        while True:
            if not done:
                self._settling = ()
                self._look_up()
                if not self._drained:
                    await self._to_settle.wait()
                    continue
                left = (self.give_up_at or 0.0) - asyncio.get_running_loop().time()
                if not self._blocked or left <= 0:
                    return
                await self._to_settle.wait_for(left)
                continue
            if self._ready is not None:
                await self._gather(self._ready, settled_at + MOST_PACE)
            hurried = self._drained or self.rested
            if not hurried and self._may_wait(len(done)) and (rest := settled_at + pace - clock()) > 0:
                await self._nap.wait_for(rest)
            group = done[:]
            done.clear()  # always the same list, because workers keep its append
            not_acked = self.not_acked
            self.not_acked = 0
            if self._passes_on:
                group, not_acked = self._pass_on(group)
                if not group:
                    continue
            self._settling = group
            began = clock()
            if not await self._settle(source, group, not_acked):
                return
            del group  # an idle subscriber keeps no body in memory
            settled_at = clock()
            pace = min(MOST_PACE, PACE * (settled_at - began))

    async def _gather(self, ready: Sized, deadline: float) -> None:
        """Let acknowledgements gather until `deadline`, while four times as many messages are ready."""
        while len(self._done) * 4 <= len(ready) and not (self._drained or self.rested or self.not_acked):
            left = deadline - self._clock()
            if left <= 0:
                return
            await self._to_settle.wait_for(left)

    def _pass_on(self, group: list[Settlement]) -> tuple[list[Settlement], int]:
        """Turn removals into dead letters. Return the settlements for the source, and how many are no success."""
        now: list[Settlement] = []
        for settlement in group:
            outcome = settlement.outcome
            if outcome in (BURIED, PUBLISHED) or not isinstance(outcome, Ack | Drop):
                now.append(settlement)
                continue
            letter = PASSED_ON if outcome is ACK else DeadLetter()
            if self._source_buries:
                now.append(Settlement(settlement.delivery, letter))
            else:
                self.bury(settlement.delivery, letter)
        return now, sum(settlement.outcome not in (PASSED_ON, PUBLISHED) for settlement in now)

    async def _settle(self, source: Source, group: list[Settlement], not_acked: int) -> bool:
        attempt = 0
        while True:
            try:
                if self._recorder is not None:
                    self._recording = group
                    await self._recorder.store(group)
                    self._recording = ()
                errors = await source.settle(group)
            except BrokerError as error:
                if not error.transient:
                    raise
                self._trouble("settling", error)
                if not await self._pause(attempt):
                    return False
                attempt += 1
                continue
            if attempt:
                self._trouble("settling", None)
                self._reachability.works()
            self.groups += 1
            if errors and any(isinstance(error, SettleBlocked) for error in errors):
                group, errors = self._put_off(group, errors)
                not_acked = sum(settlement.outcome is not ACK for settlement in group)
            if errors:
                failed = {id(error.delivery) for error in errors}
                self._errors(errors, sum(s.outcome is ACK and id(s.delivery) in failed for s in group))
            self._settling = ()
            self._settled(len(group), not_acked)
            return True

    def _put_off(
        self, group: list[Settlement], errors: Sequence[SettleError]
    ) -> tuple[list[Settlement], list[SettleError]]:
        """Retry the blocked settlements after a pause. Return the rest of the group and its errors."""
        blocked = {id(error.delivery) for error in errors if isinstance(error, SettleBlocked)}
        later = [settlement for settlement in group if id(settlement.delivery) in blocked]
        self._blocked += later
        asyncio.get_running_loop().call_later(BLOCKED, self._take_up, later)
        rest = [settlement for settlement in group if id(settlement.delivery) not in blocked]
        return rest, [error for error in errors if not isinstance(error, SettleBlocked)]

    def _take_up(self, settlements: list[Settlement]) -> None:
        del self._blocked[: len(settlements)]
        self._done += settlements
        self.not_acked += sum(settlement.outcome is not ACK for settlement in settlements)
        self._to_settle.set()

    async def _pause(self, attempt: int) -> bool:
        """Wait before another attempt. Return False if there is no time left."""
        pause = backoff(attempt)
        if self.give_up_at is not None and asyncio.get_running_loop().time() + pause > self.give_up_at:
            return False
        await self._reachability.pause(self._retry, pause)
        return True

    def _look_up(self) -> None:
        for signal in self.rested:
            signal.set()

    def bury(self, delivery: Delivery, outcome: DeadLetter) -> None:
        """Publish a dead letter and then acknowledge the original, for sources that cannot do both in one step."""
        task = self._burials.spawn("publishing a dead letter", self._bury(delivery, outcome))
        task.add_done_callback(self._buried)

    def _buried(self, task: asyncio.Task[None]) -> None:
        self._refused.discard(task)
        self._unrouted.discard(task)
        self.stuck = min(len(self._unrouted), self._most_stuck)

    async def _queue_stuck(self, task: asyncio.Task[None]) -> None:
        """Let other messages pass a dead letter, and wait until it may be published again."""
        self._unrouted.add(task)
        self.stuck = min(len(self._unrouted), self._most_stuck)
        self._on_stuck()
        await self._repeating.acquire()
        task.add_done_callback(lambda _: self._repeating.release())

    async def _bury(self, delivery: Delivery, outcome: DeadLetter) -> None:
        assert self._dead_letter is not None
        task = asyncio.current_task()
        assert task is not None
        trouble = f"the dead letter of message {one_line(delivery.message_id)}"
        attempt = 0
        while True:
            try:
                if self._recorder is not None:
                    await self._recorder.store(())
                await self._dead_letter(delivery, outcome)
                break
            except Exception as error:  # any error of the publish; the original stays until the confirm
                self._trouble(trouble, error)
                if isinstance(error, Unroutable | Blocked) and task not in self._unrouted:
                    await self._queue_stuck(task)
                if _stays(error):
                    if self._ending:
                        return
                    self._refused.add(task)
                    self._look_up()
                else:
                    self._refused.discard(task)
                await self._rest(attempt)
                attempt += 1
        self._refused.discard(task)
        if attempt:
            self._trouble(trouble, None)
        self._done.append(Settlement(delivery, PUBLISHED if outcome is PASSED_ON else BURIED))
        self.not_acked += 1
        self._to_settle.set()

    async def _rest(self, attempt: int) -> None:
        """Wait before the next attempt for a dead letter. A drain ends the pause."""
        pause = backoff(attempt)
        if self._ending:
            await asyncio.sleep(pause)
            return
        woken = Signal()
        self._resting.add(woken)
        try:
            await self._reachability.pause(woken, pause)
        finally:
            self._resting.discard(woken)

    async def drain(self, deadline: float) -> None:
        """Settle the rest, until `deadline` (of the loop's clock)."""
        loop = asyncio.get_running_loop()
        self._ending = True
        if self._passes_on:  # their burials must begin before the wait
            self._done[:], _ = self._pass_on(self._done)
        for woken in self._resting:
            woken.set()
        await self._burials.wait(max(0.0, deadline - loop.time()))
        await self._burials.cancel()
        # The workers have ended, but their last callbacks may still run.
        self._drained = True
        self.give_up_at = deadline
        self._to_settle.set()
        self._nap.set()
        self._retry.set()

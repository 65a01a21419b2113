"""Finds the message that kills its process, and ends it without harm to the others.

Theory of operation
    A commit before each handler would cost far more than most handlers. So normally a source only commits that it holds
    a partition (see `attempts`), and the first crash counts for no message.

    1. The next owner is *careful*. It delivers only messages that can begin at once, and commits their offsets first.
       This lasts until the partition's old messages are finished, or for `STEPS` commits. A deadly message further on
       causes another uncounted crash, nearer to the committed offset each time.
    2. A crash now counts for the named messages, which become *suspects*. They run apart from all other messages of the
       app, one by one (`Solo`). Very many run in groups first, which shrink with each crash.
    3. A message that has died alone and has no attempt left becomes a dead letter without a delivery.

    A suspect does not count as alone while something else might run: a handler that does not end, or the handler of a
    request. Then it takes `GUILTY` crashes. No commit names a message that cannot run, because its pause is not over or
    another subscriber is alone.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable, Hashable
from typing import Final

from streamfw.broker import Subscription
from streamfw.brokerkit.cancellation import ended
from streamfw.outcome import DeadLetter

from .attempts import GUILTY, State
from .membership import Membership
from .partition import KafkaDelivery, OwnedPartition

__all__ = ["MOST_AHEAD", "Recovery"]

MOST_AHEAD: Final = 2000  # messages that are read ahead, or named by one commit
STEPS: Final = 2000  # commits of a careful source,
STEPS_EACH: Final = 200  # or so many per partition, if that is more
LOOK: Final = 0.05  # seconds between two looks at a condition that has no signal
CLEARING: Final = 30.0  # seconds that a suspect waits for running handlers
APART: Final = 300.0  # seconds that other messages wait for a suspect
BURIAL: Final = 5.0  # seconds that they wait for its dead letter


class Recovery:
    """Decides which messages of one membership may be delivered. `stopped` returns whether its source has stopped.

    `starved`: workers are idle, and none of the queued messages can begin.
    """

    def __init__(self, subscription: Subscription, group: Membership, stopped: Callable[[], bool]) -> None:
        self._subscription, self._group, self._stopped = subscription, group, stopped
        self._pump = subscription.pump
        self.capacity = min(subscription.workers * (subscription.batch or 1), MOST_AHEAD)
        self.starved = False
        self.needs_others = asyncio.Event()  # see `Alone`
        self._out: list[KafkaDelivery] = []  # delivered with care, and not settled
        self._steps = 0
        self._entered = False
        self._watching: asyncio.Task[None] | None = None

    async def close(self) -> None:
        """Let the other subscribers continue."""
        if self._watching is not None:
            await ended((self._watching,))
        self._leave_solo()

    # -- modes

    def must_wait(self) -> bool:
        """Return whether nothing may be delivered now."""
        if self._entered or self._excluded():
            return True
        return self._group.tells and not all([part.notes.armed for part in self._group.parts.values()])  # noqa: C419

    def _excluded(self) -> bool:
        return self._pump.solo.holds(self._pump)

    def note_standing_aside(self) -> None:
        """Stop naming the messages that cannot begin, because another subscriber is alone."""
        if not self._excluded():
            return
        running = {(one.part, one.offset) for one in self._pump.at_work() if isinstance(one, KafkaDelivery)}
        for part in self._group.parts.values():
            for offset, note in list(part.notes.by_offset.items()):
                if note.state is not State.WAITING and (part, offset) not in running:
                    part.notes.note(offset, note.used + 1, State.WAITING)

    def is_careful(self) -> bool:
        """Return whether messages have to go through `take`."""
        parts = self._group.parts
        careful = [part for part in parts.values() if part.notes.careful or part.notes.suspects]
        if not careful or not self._group.tells:
            self._steps, self._out = 0, []
            return False
        for part in careful:
            notes, position = part.notes, part.mark.position
            if notes.until is None:
                notes.until = self._group.consumer.heard(part.tp)[1]
            passed = notes.until is not None and position >= notes.until
            if notes.careful and (passed or self._steps >= max(STEPS, STEPS_EACH * len(parts))):
                notes.careful = False
                notes.changes += 1
            notes.forget([offset for offset in notes.suspects if offset < position])  # deleted from the log
        return True

    async def pause(self) -> bool:
        """Wait a moment for a settlement or a commit. Return whether one came."""
        self._group.progress.clear()
        try:
            async with asyncio.timeout(LOOK):
                return await self._group.progress.wait()
        except TimeoutError:
            return False

    def _interrupted(self) -> bool:
        return self._stopped() or not self._group.gate or self._group.failure is not None

    # -- careful deliveries

    async def take(self, queue: deque[KafkaDelivery], limit: int) -> list[KafkaDelivery]:
        """Remove and return the next deliveries, after a commit has named them. Returns none after a short wait."""
        self._out = [one for one in self._out if _is_open(one)]
        self.starved = False
        if paused := self._paused(queue, limit):
            _remove(queue, paused)
            self._out += paused
            return paused
        waiting = sum(one.part.notes.by_offset[one.offset].due > 0 for one in self._out)
        chosen = self._choose(queue, min(limit, self.capacity - len(self._out) + waiting))
        if not chosen:
            if await self.pause():
                return []
            # Messages that wait for a limit leave their workers idle.
            idle = self.capacity - len(self._pump.at_work())
            if not (chosen := self._choose(queue, min(limit, idle))):
                self.starved = idle > 0
                self._steps += self.starved
                return []
        first = chosen[0]
        if self._is_condemned(first):
            _remove(queue, [first])
            await self._bury(first)
            return []
        if not await (self._set_apart(chosen) if _crashes(first) else self._announce(chosen, State.RUNNING)):
            return []
        _remove(queue, chosen)
        self._steps += 1
        self._out += chosen
        return chosen

    def _paused(self, queue: deque[KafkaDelivery], limit: int) -> list[KafkaDelivery]:
        """Return deliveries whose pause is not over, and that follow no other queued one of their lane."""
        found: list[KafkaDelivery] = []
        if not any(part.notes.by_offset for part in self._group.parts.values()):
            return found
        lanes: set[Hashable] = set()
        for one in queue:
            if len(found) >= limit:
                break
            if one.lane in lanes or not one.part.live:
                continue
            if one.offset in one.part.notes.by_offset and one.part.notes.pause_left(one.offset):
                found.append(one)
            elif one.lane is not None:
                lanes.add(one.lane)
        return found

    def _choose(self, queue: deque[KafkaDelivery], room: int) -> list[KafkaDelivery]:
        """Return the first deliveries that can begin together: of free lanes, and equally suspicious."""
        while queue and not queue[0].part.live:
            queue.popleft()
        size = self._subscription.batch or 1
        passed = not self._subscription.retries_hold_key
        lanes = Counter({one.lane: size for one in self._out if not (passed and one.part.notes.pause_left(one.offset))})
        chosen: list[KafkaDelivery] = []
        for delivery in queue:
            if len(chosen) >= room:
                break
            if not delivery.part.live or (delivery.lane is not None and lanes[delivery.lane] >= size):
                continue
            crashes = _crashes(delivery)
            if chosen and (crashes != _crashes(chosen[0]) or delivery.part.notes.pause_left(delivery.offset)):
                break
            room = min(room, max(1, self.capacity >> 4 * crashes))
            lanes[delivery.lane] += 1
            chosen.append(delivery)
        return chosen

    async def _announce(self, chosen: list[KafkaDelivery], state: State) -> bool:
        """Commit that these messages begin. Return False if they must not begin after all."""
        _note(chosen, state)
        if await self._stored({one.part for one in chosen}) and not self._excluded():
            return True
        _note(chosen, State.WAITING)
        return False

    async def _stored(self, parts: set[OwnedPartition]) -> bool:
        wanted = {part: part.notes.changes for part in parts}
        self._group.hurry()
        end = time.monotonic() + CLEARING  # an outage must not stop the subscribers of other brokers for long
        while not self._interrupted() and all(part.live for part in parts) and time.monotonic() < end:
            if not self._group.tells or all(part.notes.stored >= changes for part, changes in wanted.items()):
                return True
            if not await self.pause():
                self._group.hurry()
        return False

    # -- suspects

    async def _set_apart(self, suspects: list[KafkaDelivery]) -> bool:
        """Stop all other handlers, and announce the suspects. Return False if they must not begin now."""
        if self._group.trouble is not None:
            await self.pause()
            return False
        try:
            quiet = await self._enter_solo()
            alone = quiet and len(suspects) == 1
            announced = not self._interrupted() and await self._announce(
                suspects, State.ALONE if alone else State.RUNNING
            )
        except BaseException:
            self._leave_solo()
            raise
        if announced:
            self._watching = asyncio.create_task(self._watch(suspects))
        else:
            self._leave_solo()
        return announced

    async def _enter_solo(self) -> bool:
        """Return whether no handler of the app runs. A stop or a rebalance ends the wait."""
        entering = asyncio.create_task(self._clear())
        try:
            while not entering.done() and not self._interrupted():
                await asyncio.wait([entering], timeout=LOOK)
        finally:
            await ended((entering,))
        return not entering.cancelled() and entering.result()

    async def _clear(self) -> bool:
        pump = self._pump
        await pump.quiesce(CLEARING)  # first, because `Solo` keeps back only the retries that wait already
        waiting, _ = pump.held
        quiet = await pump.solo.enter(pump, CLEARING)
        self._entered, pump.solo.alone = True, self
        self.needs_others.clear()
        return quiet and await pump.quiesce(LOOK) and pump.held[0] <= waiting

    def _leave_solo(self) -> None:
        if self._entered:
            self._entered = False
            self._pump.solo.leave()
            self._group.progress.set()

    async def _watch(self, suspects: list[KafkaDelivery]) -> None:
        """Keep the other subscribers waiting until the handlers of the suspects have ended, or need them."""
        end = time.monotonic() + APART
        try:
            while not (await self._pump.quiesce(LOOK) or self.needs_others.is_set()) and time.monotonic() < end:
                pass
            self._no_longer_alone(suspects[0])
            for one in suspects:
                one.part.notes.changes += 1
            await self._stored({one.part for one in suspects})  # the next crash is not theirs
        finally:
            self._leave_solo()

    def _no_longer_alone(self, suspect: KafkaDelivery) -> None:
        note = suspect.part.notes.by_offset.get(suspect.offset)
        if note is not None and note.state is State.ALONE:
            _note([suspect], State.RUNNING)
            self._group.hurry()

    def _is_condemned(self, delivery: KafkaDelivery) -> bool:
        attempts = self._subscription.attempts
        return attempts is not None and delivery.attempt > attempts and _crashes(delivery) >= GUILTY

    async def _bury(self, delivery: KafkaDelivery) -> None:
        """Make the dead letter, and commit that before another crash could repeat it."""
        outcome = DeadLetter(
            f"its process died while it was handled apart, and its {self._subscription.attempts} attempts are used up"
        )
        outcome.error_type = "ProcessDied"
        delivery.attempt -= 1
        self._pump.end_unhandled(delivery, outcome)
        end = time.monotonic() + BURIAL
        while _is_open(delivery) and time.monotonic() < end and not self._interrupted():
            await self.pause()
        delivery.part.notes.changes += 1
        await self._stored({delivery.part})


def _crashes(delivery: KafkaDelivery) -> int:
    return delivery.part.notes.crashes(delivery.offset)


def _is_open(delivery: KafkaDelivery) -> bool:
    """Return whether a delivery that has a note is still unsettled."""
    return delivery.part.live and delivery.offset in delivery.part.notes.by_offset


def _note(deliveries: list[KafkaDelivery], state: State) -> None:
    for one in deliveries:
        one.part.notes.note(one.offset, one.attempt, state)


def _remove(queue: deque[KafkaDelivery], chosen: list[KafkaDelivery]) -> None:
    """Remove deliveries that are given in the order of the queue."""
    skipped = []
    for one in chosen:
        one.part.notes.suspects.discard(one.offset)
        while queue and (first := queue.popleft()) is not one:
            skipped.append(first)
    queue.extendleft(reversed(skipped))

"""Finds the message that kills its process, and ends it without harm to the others.

Theory of operation
    A commit before each handler would cost far more than most handlers. So normally a source only commits that it holds
    a partition (see `attempts`), and the first crash counts for no message.

    1. The next owner is *careful*. It delivers only messages that can begin at once, and commits their offsets first.
       This lasts until the partition's old messages are finished, or for `STEPS` commits. A deadly message further on
       causes another uncounted crash, nearer to the committed offset each time.
    2. A crash now counts for the named messages, which become *suspects*. They run apart from all other messages of the
       connection, one by one. Very many run in groups first, which shrink with each crash.
    3. A message that has died alone and has no attempt left becomes a dead letter without a delivery.

    A suspect does not count as alone while something else might run: a handler that does not end, a retry that falls
    due, or the handler of a request. Then it takes `GUILTY` crashes.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable
from typing import Final

from streamfw.broker import PumpControl, Subscription
from streamfw.brokerkit.cancellation import ended
from streamfw.outcome import DeadLetter

from .attempts import GUILTY, MOST_NOTES, State
from .membership import Membership
from .partition import KafkaDelivery, OwnedPartition

__all__ = ["Recovery", "Stage"]

STEPS: Final = 2000  # commits of a careful source,
STEPS_EACH: Final = 200  # or so many per partition, if that is more
LOOK: Final = 0.05  # seconds between two looks at a condition that has no signal
CLEARING: Final = 30.0  # seconds that a suspect waits for running handlers
APART: Final = 300.0  # seconds that other messages wait for a suspect
BURIAL: Final = 5.0  # seconds that they wait for its dead letter


class Stage:
    """Lets one source of a connection run its suspects while the others deliver nothing.

    `requests`: the connection sends requests. Then the others continue, because they may have to answer.
    """

    def __init__(self) -> None:
        self.sources: set[Recovery] = set()
        self.owner: Recovery | None = None
        self.requests = False


class Recovery:
    """Decides which messages of one membership may be delivered. `stopped` returns whether its source has stopped."""

    def __init__(
        self, subscription: Subscription, group: Membership, stage: Stage, stopped: Callable[[], bool]
    ) -> None:
        self._subscription, self._group, self._stage, self._stopped = subscription, group, stage, stopped
        self.capacity = min(subscription.workers * (subscription.batch or 1), MOST_NOTES)
        self._out: list[KafkaDelivery] = []  # delivered with care, and not settled
        self._steps = 0
        self._watching: asyncio.Task[None] | None = None
        stage.sources.add(self)

    async def close(self) -> None:
        """Leave the stage."""
        if self._watching is not None:
            await ended((self._watching,))
        self._stage.sources.discard(self)
        self._release()

    # -- modes

    def must_wait(self) -> bool:
        """Return whether nothing may be delivered now."""
        if self._excluded() or self._stage.owner is self:
            return True
        return self._group.tells and not all([part.notes.armed for part in self._group.parts.values()])  # noqa: C419

    def _excluded(self) -> bool:
        return self._stage.owner not in (None, self) and not self._stage.requests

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
        pump = self._subscription.pump
        self._out = [one for one in self._out if _is_open(one)]
        chosen = self._choose(queue, min(limit, self.capacity - len(self._out)))
        if not chosen:
            if await self.pause():
                return []
            # Messages that wait for a retry or a limit leave their workers idle.
            idle = self.capacity - len(pump.at_work())
            if not (chosen := self._choose(queue, min(limit, idle))):
                self._steps += idle > 0
                return []
        first = chosen[0]
        if self._is_condemned(first):
            _remove(queue, [first])
            await self._bury(first, pump)
            return []
        if not await (self._set_apart(chosen) if _crashes(first) else self._announce(chosen, State.RUNNING)):
            return []
        _remove(queue, chosen)
        self._steps += 1
        self._out += chosen
        return chosen

    def _choose(self, queue: deque[KafkaDelivery], room: int) -> list[KafkaDelivery]:
        """Return the first deliveries that can begin together: of free lanes, and equally suspicious."""
        while queue and not queue[0].part.live:
            queue.popleft()
        size = self._subscription.batch or 1
        lanes = Counter({one.lane: size for one in self._out})
        chosen: list[KafkaDelivery] = []
        for delivery in queue:
            if len(chosen) >= room:
                break
            if not delivery.part.live or (delivery.lane is not None and lanes[delivery.lane] >= size):
                continue
            crashes = _crashes(delivery)
            if chosen and crashes != _crashes(chosen[0]):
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
        while not self._interrupted() and all(part.live for part in parts):
            if not self._group.tells or all(part.notes.stored >= changes for part, changes in wanted.items()):
                return True
            if not await self.pause():
                self._group.hurry()
        return False

    # -- suspects

    async def _set_apart(self, suspects: list[KafkaDelivery]) -> bool:
        """Clear the stage, and announce the suspects. Return False if they must not begin now."""
        stage = self._stage
        if stage.owner is not None:
            await self.pause()
            return False
        stage.owner = self
        end = time.monotonic() + CLEARING
        while not (quiet := await self._is_quiet()) and time.monotonic() < end and not self._interrupted():
            pass
        alone = quiet and len(suspects) == 1 and not self._has_company(suspects[0])
        if not await self._announce(suspects, State.ALONE if alone else State.RUNNING):
            self._release()
            return False
        self._watching = asyncio.create_task(self._watch(suspects))
        return True

    async def _is_quiet(self) -> bool:
        for source in [self] if self._stage.requests else list(self._stage.sources):
            if not await source._subscription.pump.quiesce(LOOK):
                return False
        return True

    def _has_company(self, suspect: KafkaDelivery) -> bool:
        """Return whether another handler may begin without a fetch."""
        sources = self._stage.sources
        if self._stage.requests and len(sources) > 1:
            return True
        return any(one is not suspect and _is_open(one) for source in sources for one in source._out)

    async def _watch(self, suspects: list[KafkaDelivery]) -> None:
        """Keep the stage until the handlers of the suspects have ended."""
        end = time.monotonic() + APART
        try:
            while not await self._subscription.pump.quiesce(LOOK) and time.monotonic() < end:
                if self._has_company(suspects[0]):
                    self._no_longer_alone(suspects[0])
            self._no_longer_alone(suspects[0])
            for one in suspects:
                one.part.notes.changes += 1
            await self._stored({one.part for one in suspects})  # the next crash is not theirs
        finally:
            self._release()

    def _no_longer_alone(self, suspect: KafkaDelivery) -> None:
        note = suspect.part.notes.by_offset.get(suspect.offset)
        if note is not None and note.state is State.ALONE:
            _note([suspect], State.RUNNING)
            self._group.hurry()

    def _release(self) -> None:
        if self._stage.owner is self:
            self._stage.owner = None
            for source in self._stage.sources:
                source._group.progress.set()

    def _is_condemned(self, delivery: KafkaDelivery) -> bool:
        attempts = self._subscription.attempts
        return attempts is not None and delivery.attempt > attempts and _crashes(delivery) >= GUILTY

    async def _bury(self, delivery: KafkaDelivery, pump: PumpControl) -> None:
        """Make the dead letter, and commit that before another crash could repeat it."""
        outcome = DeadLetter(
            f"its process died while it was handled apart, and its {self._subscription.attempts} attempts are used up"
        )
        outcome.error_type = "ProcessDied"
        delivery.attempt -= 1
        pump.end_unhandled(delivery, outcome)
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

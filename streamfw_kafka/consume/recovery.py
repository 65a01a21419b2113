"""Finds the message that kills its process, and ends it without harm to the others.

Theory of operation
    A commit before each handler would cost far more than most handlers. So normally a source only commits that it holds
    a partition (see `protocol.attempts`), and the first crash counts for no message.

    1. The next owner is *careful*. It delivers only messages that can begin at once, and commits their offsets first.
       This lasts until the partition's old messages are finished, or for `STEPS` commits. A deadly message further on
       causes another uncounted crash, nearer to the committed offset each time.
    2. A crash now counts for the named messages, and the rules of `streamfw.brokerkit.suspects` apply to them.

    No commit names a message that cannot run, because its pause is not over or another subscriber is alone.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import Counter, deque
from collections.abc import Callable, Hashable, Sequence
from typing import Final

from streamfw.broker import Subscription
from streamfw.brokerkit.suspects import LOOK, Isolator, bury, is_condemned, is_suspect, together
from streamfw_kafka.protocol.attempts import State

from .membership import Membership
from .partition import KafkaDelivery, OwnedPartition

log = logging.getLogger("streamfw.kafka")

MOST_AHEAD: Final = 2000  # messages that are read ahead, or named by one commit
STEPS: Final = 2000  # commits of a careful source,
STEPS_EACH: Final = 200  # or so many per partition, if that is more
COMMIT: Final = 30.0  # seconds that messages wait for the commit that names them


class Recovery:
    """Decides which messages of one membership may be delivered. `stopped` returns whether its source has stopped.

    `starved`: workers are idle, and none of the queued messages can begin.
    """

    def __init__(self, subscription: Subscription, group: Membership, stopped: Callable[[], bool]) -> None:
        self._subscription = subscription
        self._group = group
        self._stopped = stopped
        self._pump = subscription.pump
        self.capacity = min(subscription.workers * (subscription.batch or 1), MOST_AHEAD)
        self.starved = False
        self._out: list[KafkaDelivery] = []  # delivered with care, and not settled
        self._steps = 0
        self._isolator = Isolator(subscription, self, log)

    async def close(self) -> None:
        """Let the other subscribers continue."""
        await self._isolator.close()

    # -- modes

    def must_wait(self) -> bool:
        """Return whether nothing may be delivered now."""
        if self._isolator.active or self._excluded():
            return True
        group = self._group
        # A list, because a generator would cost a call per partition.
        return group.committer.tells and not all([part.notes.armed for part in group.parts.values()])  # noqa: C419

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
        if not careful or not self._group.committer.tells:
            self._steps = 0
            self._out = []
            return False
        for part in careful:
            notes = part.notes
            position = part.mark.position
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
        self._group.committer.progress.clear()
        try:
            async with asyncio.timeout(LOOK):
                return await self._group.committer.progress.wait()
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
        if is_condemned(_recovered(first), first.attempt, self._subscription.attempts):
            _remove(queue, [first])
            await self._bury(first)
            return []
        if is_suspect(_recovered(first)):
            begins = await self._set_apart(chosen)
        elif workers := self._pump.reserve_workers(self._group.committer.progress.set):
            del chosen[workers * (self._subscription.batch or 1) :]
            begins = await self._announce(chosen, State.RUNNING)
        else:
            await self.pause()
            return []
        if not begins:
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
            recovered = _recovered(delivery)
            if chosen and (recovered != _recovered(chosen[0]) or delivery.part.notes.pause_left(delivery.offset)):
                break
            room = min(room, together(recovered, self.capacity))
            lanes[delivery.lane] += 1
            chosen.append(delivery)
        return chosen

    async def _announce(self, chosen: Sequence[KafkaDelivery], state: State) -> bool:
        """Commit that these messages begin. Return False if they must not begin after all."""
        _note(chosen, state)
        if await self._stored({one.part for one in chosen}) and not self._excluded():
            return True
        _note(chosen, State.WAITING)
        return False

    async def _stored(self, parts: set[OwnedPartition]) -> bool:
        wanted = {part: part.notes.changes for part in parts}
        self._group.committer.hurry()
        end = time.monotonic() + COMMIT  # an outage must not stop the subscribers of other brokers for long
        while not self._interrupted() and all(part.live for part in parts) and time.monotonic() < end:
            if not self._group.committer.tells or all(part.notes.stored >= changes for part, changes in wanted.items()):
                return True
            if not await self.pause():
                self._group.committer.hurry()
        return False

    # -- suspects

    async def _set_apart(self, suspects: list[KafkaDelivery]) -> bool:
        """Stop all other handlers, and announce the suspects. Return False if they must not begin now."""
        if self._group.committer.trouble is not None:
            await self.pause()
            return False
        return await self._isolator.begin(suspects, _recovered(suspects[0]), self._interrupted)

    async def rests(self, seconds: float, but: Sequence[KafkaDelivery] = ()) -> bool:
        """See `Evidence.rests`."""
        return await self._pump.quiesce(seconds)

    async def note_begin(self, suspects: Sequence[KafkaDelivery], alone: bool) -> bool:
        """See `Evidence.note_begin`."""
        return await self._announce(suspects, State.ALONE if alone else State.RUNNING)

    async def note_end(self, suspects: Sequence[KafkaDelivery], survived: bool) -> None:
        """See `Evidence.note_end`."""
        for one in suspects:
            if survived:
                one.part.notes.survived(one.offset)
            one.part.notes.changes += 1
        await self._stored({one.part for one in suspects})  # the next crash is not theirs
        self._group.committer.progress.set()

    async def _bury(self, delivery: KafkaDelivery) -> None:
        """Make the dead letter, and commit that before another crash could repeat it."""
        await bury(self._subscription, delivery, lambda: _is_open(delivery) and not self._interrupted(), self.pause)
        delivery.part.notes.changes += 1
        await self._stored({delivery.part})


def _recovered(delivery: KafkaDelivery) -> int:
    return delivery.part.notes.recovered(delivery.offset)


def _is_open(delivery: KafkaDelivery) -> bool:
    """Return whether a delivery that has a note is still unsettled."""
    return delivery.part.live and delivery.offset in delivery.part.notes.by_offset


def _note(deliveries: Sequence[KafkaDelivery], state: State) -> None:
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

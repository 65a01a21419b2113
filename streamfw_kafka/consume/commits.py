"""The commits of a group member. `membership` explains when they are valid."""

from __future__ import annotations

import asyncio
import logging
import math
import random
import time
from collections.abc import Coroutine
from typing import Protocol

from aiokafka import TopicPartition
from aiokafka.errors import (
    IllegalGenerationError,
    KafkaError,
    RebalanceInProgressError,
    UnknownMemberIdError,
)

from streamfw.broker import Subscription
from streamfw.brokerkit.signal import Signal
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerError, BrokerRefused
from streamfw_kafka.errors import translated
from streamfw_kafka.protocol.group_consumer import GroupConsumer
from streamfw_kafka.settings import Settings

from .pace import CommitLimits
from .partition import OwnedPartition

log = logging.getLogger("streamfw.kafka")

IDLE = 1.0  # seconds between two checks while nothing is settled
TELL = 5.0  # seconds between two commits of the same offset when only the facts beside it have changed
RENEW = 20.0
"""Seconds between two commits of a partition that the group did not assign. The server deletes such an offset
``offsets.retention.minutes`` after its last commit, and that is at least a minute."""
_MOVING = (IllegalGenerationError, RebalanceInProgressError, UnknownMemberIdError)
"""Errors of a member that was removed, or that has to join again."""


class _Member(Protocol):
    """All that a committer uses of its `Membership`."""

    consumer: GroupConsumer
    parts: dict[TopicPartition, OwnedPartition]
    tasks: Supervisor
    manual: bool
    closed: bool
    failure: BrokerError | None

    @property
    def gate(self) -> bool: ...

    @property
    def ours(self) -> bool: ...

    def fail(self, error: BaseException, what: str) -> None: ...

    def begin_nothing(self) -> None: ...


class Committer:
    """Commits the positions and facts of a member's partitions."""

    def __init__(self, member: _Member, subscription: Subscription, settings: Settings) -> None:
        self._member = member
        self._subscription = subscription
        self._settings = settings
        self.limits = CommitLimits(subscription)
        self.resolved = 0  # messages settled since the last commit
        self._awaited = settings.commit_after  # the number of settled messages that wakes the committing task
        self._tick = Signal()
        self.progress = asyncio.Event()  # set by each settlement and commit
        self._committing: asyncio.Task[bool] | None = None
        self.writing: asyncio.Task[None] | None = None  # writes long pauses again, at the end of the retry topic
        self.commits = 0
        self.refused = 0
        self.trouble: BrokerError | None = None  # why the last commit failed, unless the group was moving
        self._logged: set[type[Exception]] = set()  # the kinds of errors since the last commit that was accepted

    @property
    def tells(self) -> bool:
        """Whether the server stores our facts beside an offset."""
        return self.limits.room > 0

    def note_resolved(self, count: int) -> None:
        """Count settled messages or noted attempts. Enough of them wake the committing task."""
        self.resolved += count
        if self.resolved >= self._awaited:
            self._tick.set()

    def hurry(self) -> None:
        """Commit at once."""
        self.resolved += self._settings.commit_after
        self._tick.set()

    async def keep_committing(self) -> None:
        """Commit regularly until cancelled: every `commit_every` seconds, or after `commit_after` settled messages. New
        partitions are committed at once, because after a crash ``latest`` would otherwise mean a later offset."""
        settings = self._settings
        wait = 0.0
        every = min(settings.commit_every, settings.max_poll_interval / 3)
        while True:
            await self._tick.wait_for(wait)
            wait = every * random.uniform(0.8, 1.2)  # so that not all members commit at the same time
            # The first message after an idle time: wait as usual.
            if self._awaited == 1 and 0 < self.resolved < settings.commit_after:
                self._awaited = settings.commit_after
                continue
            self._member.consumer.stay_polled()  # also while the gate is shut
            if not self._member.gate:
                continue
            if not self._member.ours:  # a heartbeat was answered with an error
                self._member.begin_nothing()
                continue
            commits = self.commits
            commit = self._member.tasks.call("sending a commit", self.commit())
            self._committing = commit
            try:
                # A rebalance may cancel the commit. asyncio.wait keeps this task running.
                await asyncio.wait([commit])
            finally:
                self._committing = None
            if not commit.cancelled():
                commit.result()
            # Messages were settled during the commit, and nobody was waiting for the tick.
            if self.resolved >= settings.commit_after:
                wait = 0.0
            elif self.resolved or self.commits != commits or self.trouble is not None:
                self._awaited = settings.commit_after
            else:
                self._awaited = 1
                wait = max(wait, min(IDLE, settings.max_poll_interval / 3))

    async def commit(self, seconds: float = math.inf) -> bool:
        """Try once to commit, for at most `seconds`. Return True if everything is committed, and False if the
        commit was refused or not answered."""
        deadline = time.monotonic() + seconds
        await self.limits.wait()
        self.resolved = 0
        if not self._member.ours:
            return False
        offsets = self._to_commit()
        if not offsets:
            self.trouble = None
            return True
        # The current objects, because a partition may get a new one during the request.
        parts = {tp: self._member.parts[tp] for tp in offsets}
        done = {tp: part.done_behind for tp, part in parts.items()}
        changes = {tp: part.notes.changes for tp, part in parts.items()}
        epochs = {tp: part.trail.epoch for tp, part in parts.items()}
        room = self.limits.room
        facts = {tp: part.facts(room=room) for tp, part in parts.items()}
        for part in parts.values():
            part.asked += 1
        self.limits.sent()
        try:
            seconds = min(deadline - time.monotonic(), self._settings.commit_timeout)
            await self._member.consumer.commit_once(offsets, seconds, facts)
        except (KafkaError, TimeoutError) as error:
            if self.limits.adapt(error, room):
                return await self.commit(deadline - time.monotonic())
            self._refused(error)
            return False
        finally:
            for part in parts.values():
                part.asked -= 1
        self.commits += 1
        self._logged.clear()
        self.trouble = None
        now = time.monotonic()
        for tp, offset in offsets.items():
            part = parts[tp]
            part.committed = offset
            part.told = facts[tp]
            part.told_at = now
            part.told_done = done[tp]
            part.notes.stored = changes[tp]
            part.notes.armed = True
            part.told_epoch = epochs[tp]
        self.progress.set()
        return True

    def _refused(self, error: KafkaError | TimeoutError) -> None:
        self.refused += 1
        known = translated(error, f"committing for group {self._subscription.group!r}")
        if self._member.manual and isinstance(error, UnknownMemberIdError):
            known = BrokerRefused(
                f"{self._subscription!r}: Topic(partitions=..) cannot commit: the group has members whom it gives its "
                "partitions to, and takes commits from them only; give it a group= of its own"
            )
        if not known.transient:
            self._member.fail(known, "")
        if not isinstance(error, _MOVING):
            self.trouble = known
        if type(error) not in self._logged:
            self._logged.add(type(error))
            log.info("%r: a commit was not accepted: %s", self._subscription, known)
        if self._member.gate and not self._member.ours:
            self._member.begin_nothing()

    def _to_commit(self) -> dict[TopicPartition, int]:
        offsets: dict[TopicPartition, int] = {}
        now = time.time()
        clock = time.monotonic()
        for tp, part in self._member.parts.items():
            if part.bound:
                continue
            # While the gate is shut, aiokafka's position may include discarded records. It counts again after our seek.
            position = part.position(self._member.consumer.read_to(tp) if self._member.gate else None)
            part.look(now)
            if position < part.unsure:
                continue
            if position > part.committed:
                offsets[tp] = position
                part.sent = max(part.sent, position)
            elif position < part.committed:
                # The partition is being read again from an earlier offset. Deliveries must not wait for a commit.
                part.notes.stored = part.notes.changes
                part.notes.armed = True
            elif self._repeats_offset(part, clock):
                offsets[tp] = position
        return offsets

    def _repeats_offset(self, part: OwnedPartition, clock: float) -> bool:
        """Return whether a position that has not moved is committed again. `clock`: the monotonic time."""
        if _has_news_for_next_owner(part) and self.tells:
            return True
        if self._member.manual and part.told_at < clock - RENEW:
            return True
        # Tell `status` what is open, and until when it waits.
        return part.told_at < clock - TELL and part.facts(room=self.limits.room) != part.told

    async def flush(self, deadline: float) -> None:
        """Commit until everything is accepted, or the deadline has passed."""
        loop = asyncio.get_running_loop()
        member = self._member
        await self.wait_written(max(0.0, deadline - loop.time()))
        while (left := deadline - loop.time()) > 0 and not member.closed and member.failure is None:
            if not member.gate and all(part.position(None) <= part.committed for part in member.parts.values()):
                return
            if member.gate:
                if self._committing is not None:
                    await asyncio.wait([self._committing], timeout=left)
                if await self.commit(deadline - loop.time()):
                    return
            await asyncio.sleep(min(0.05, left))  # not a wait for `opened`, which `stop` sets even if the gate is shut

    def let_go(self) -> None:
        """Tell the next owners with the next commit that this was no crash."""
        for part in self._member.parts.values():
            part.notes.hold(False)

    async def sign_off(self, seconds: float) -> None:
        """Store the attempts and the orderly end, before leaving the group."""
        self.let_go()
        parts = self._member.parts.values()
        if any(part.notes.changes != part.notes.stored or part.told_epoch != part.trail.epoch for part in parts):
            await self.commit(seconds)

    async def wait_written(self, seconds: float) -> None:
        """Wait until long pauses are written, because the next owner of the partition would get them twice."""
        if self.writing is not None:
            await asyncio.wait([self.writing], timeout=seconds)

    async def run_seek(self, commit: Coroutine[object, object, bool]) -> None:
        """Run the commit of a seek as the one in flight, so that a rebalance waits for it. Raises `TimeoutError` if
        the rebalance cancels it."""
        task = self._member.tasks.call("committing a seek", commit)
        self._committing = task
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            task.cancel()
            await asyncio.wait([task])
            raise
        if task.cancelled():
            raise TimeoutError
        task.result()

    async def end_commit_in_flight(self) -> None:
        """Wait for a commit that is under way, and cancel it after `commit_timeout`."""
        if self._committing is not None:
            _, late = await asyncio.wait([self._committing], timeout=self._settings.commit_timeout)
            for task in late:
                task.cancel()


def _has_news_for_next_owner(part: OwnedPartition) -> bool:
    """Return whether the attempts, the finished later messages or the leader epoch differ from the last commit."""
    return (
        part.notes.changes != part.notes.stored
        or part.told_done != part.done_behind
        or part.told_epoch != part.trail.epoch
    )

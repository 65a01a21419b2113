"""`Committer`: commits the offsets of a group member, at intervals and before its partitions move.

Messages are settled in any order, but Kafka stores one offset per partition. The committed offset is the partition's
*position*: its lowest *open* offset, which is fetched and not yet settled.

Each offset is committed with a text (Kafka's "metadata") that holds *facts* for `status` and for the partition's next
owner: the open messages, the attempts, and the finished later messages. So a partition may need a commit even if its
position has not moved.

`Membership` owns the committer, and its module explains when a commit is valid.
"""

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
from streamfw_kafka.errors import translate_error
from streamfw_kafka.protocol.group_consumer import GroupConsumer
from streamfw_kafka.settings import Settings

from .commit_limits import CommitLimits
from .partition import OwnedPartition

log = logging.getLogger("streamfw.kafka")

IDLE_CHECK_SECONDS = 1.0  # time between two checks while nothing is settled
FACTS_INTERVAL_SECONDS = 5.0  # time between two commits of the same offset when only the facts beside it have changed
RENEW_INTERVAL_SECONDS = 20.0
"""Seconds between two commits of a partition that the group did not assign. The server deletes such an offset
``offsets.retention.minutes`` after its last commit, and that is at least a minute."""
_REBALANCE_ERRORS = (IllegalGenerationError, RebalanceInProgressError, UnknownMemberIdError)
"""Errors of a member that was removed, or that has to join again."""


class _CommittingMember(Protocol):
    """The part of `Membership` that a committer uses.

    `is_manual`: the subscriber names its partitions itself, and is not assigned any by the group. `is_assigned`: the
    member may read now. `owns_partitions`: the group's generation is still the one in which the member got them.
    """

    consumer: GroupConsumer
    partitions: dict[TopicPartition, OwnedPartition]
    tasks: Supervisor
    is_manual: bool
    closed: bool
    failure: BrokerError | None

    @property
    def is_assigned(self) -> bool: ...

    @property
    def owns_partitions(self) -> bool: ...

    def fail(self, error: BaseException, action: str) -> None: ...

    def halt_handlers(self) -> None: ...


class Committer:
    """Commits the positions and facts of a member's partitions.

    A background task runs `commit_periodically`. `Membership` and the source also commit directly: before a rebalance,
    in `flush`, and before leaving.

    The task is either busy or idle. A busy task commits at intervals, or earlier after `commit_after` settled messages.
    An idle task checks only once a second, and the first settled message wakes it: `_wake_threshold` is then 1.
    """

    def __init__(self, member: _CommittingMember, subscription: Subscription, settings: Settings) -> None:
        self._member = member
        self._subscription = subscription
        self._settings = settings
        self.limits = CommitLimits(subscription)
        self.settled_count = 0  # messages settled since the last commit
        self._wake_threshold = settings.commit_after  # the number of settled messages that wakes the committing task
        self._wakeup = Signal()  # wakes the committing task early
        self.progress = asyncio.Event()  # set by each settlement and commit
        self._commit_in_flight: asyncio.Task[bool] | None = None  # a rebalance waits for it
        # The task of `LongDelayRewriter`, which copies waiting retries to the end of the retry topic and settles their
        # old offsets.
        self.rewrite_task: asyncio.Task[None] | None = None
        self.accepted_count = 0  # commits that the server has accepted
        self.refused_count = 0  # commits that were refused or not answered
        self.trouble: BrokerError | None = None  # why the last commit failed, unless the group was rebalancing
        self._logged_errors: set[type[Exception]] = set()  # the types of errors since the last commit that was accepted

    @property
    def stores_facts(self) -> bool:
        """Whether the server stores our facts beside an offset."""
        return self.limits.max_text_length > 0

    def record_settled(self, count: int) -> None:
        """Count settled messages or recorded attempts. Enough of them wake the committing task."""
        self.settled_count += count
        if self.settled_count >= self._wake_threshold:
            self._wakeup.set()

    def commit_soon(self) -> None:
        """Wake the committing task, so that it commits at once."""
        self.settled_count += self._settings.commit_after  # pretend that enough messages are settled
        self._wakeup.set()

    async def commit_periodically(self) -> None:
        """Commit regularly until cancelled: every `commit_every` seconds, or after `commit_after` settled messages.

        New partitions are committed at once. Otherwise ``start="latest"`` would mean a later offset after a crash, and
        messages would be skipped.
        """
        settings = self._settings
        delay = 0.0
        interval = min(settings.commit_every, settings.max_poll_interval / 3)
        while True:
            await self._wakeup.wait_for(delay)
            delay = interval * random.uniform(0.8, 1.2)  # so that not all members commit at the same time
            # The first message after an idle time has woken the task. Become busy, and wait one interval before
            # committing.
            if self._wake_threshold == 1 and 0 < self.settled_count < settings.commit_after:
                self._wake_threshold = settings.commit_after
                continue
            # Keeps aiokafka from leaving the group for `max_poll_interval`, also while the member has no valid
            # assignment.
            self._member.consumer.mark_polled()
            if not self._member.is_assigned:
                continue
            if not self._member.owns_partitions:  # a heartbeat was answered with an error
                self._member.halt_handlers()
                continue
            accepted_before = self.accepted_count
            commit = self._member.tasks.call("sending a commit", self.commit())
            self._commit_in_flight = commit
            try:
                # A rebalance may cancel the commit. asyncio.wait keeps this task running.
                await asyncio.wait([commit])
            finally:
                self._commit_in_flight = None
            if not commit.cancelled():
                commit.result()
            # Choose the next wait. If enough messages were settled during the commit, go on at once. If anything has
            # happened, stay busy. Otherwise become idle.
            if self.settled_count >= settings.commit_after:
                delay = 0.0
            elif self.settled_count or self.accepted_count != accepted_before or self.trouble is not None:
                self._wake_threshold = settings.commit_after
            else:
                self._wake_threshold = 1  # idle: the next settled message wakes this task
                delay = max(delay, min(IDLE_CHECK_SECONDS, settings.max_poll_interval / 3))

    async def commit(self, seconds: float = math.inf) -> bool:
        """Try once to commit, for at most `seconds`. Return True if everything is committed, and False if the
        commit was refused or not answered."""
        deadline = time.monotonic() + seconds
        await self.limits.wait()
        self.settled_count = 0
        if not self._member.owns_partitions:
            return False
        offsets = self._offsets_to_commit()
        if not offsets:
            self.trouble = None
            return True
        # Remember what this commit contains, because the state may change during the request. Even a partition's object
        # may be replaced.
        partitions = {tp: self._member.partitions[tp] for tp in offsets}
        finished_counts = {tp: partition.finished_count for tp, partition in partitions.items()}
        changes = {tp: partition.attempts.changes for tp, partition in partitions.items()}
        epochs = {tp: partition.last_batch.epoch for tp, partition in partitions.items()}
        max_text_length = self.limits.max_text_length
        facts = {tp: partition.commit_text(max_length=max_text_length) for tp, partition in partitions.items()}
        for partition in partitions.values():
            partition.commits_in_flight += 1
        self.limits.record_sent()
        try:
            seconds = min(deadline - time.monotonic(), self._settings.commit_timeout)
            await self._member.consumer.commit_once(offsets, seconds, facts)
        except (KafkaError, TimeoutError) as error:
            # True if the server has a lower limit, which the next try respects.
            if self.limits.adapt(error, max_text_length):
                return await self.commit(deadline - time.monotonic())
            self._record_refusal(error)
            return False
        finally:
            for partition in partitions.values():
                partition.commits_in_flight -= 1
        self.accepted_count += 1
        self._logged_errors.clear()
        self.trouble = None
        now = time.monotonic()
        for tp, offset in offsets.items():
            partition = partitions[tp]
            partition.committed = offset
            partition.committed_text = facts[tp]
            partition.committed_at = now
            partition.committed_finished_count = finished_counts[tp]
            partition.attempts.committed_changes = changes[tp]
            partition.attempts.is_armed = True  # a crash would now be noticed, so messages may be delivered
            partition.committed_leader_epoch = epochs[tp]
        self.progress.set()
        return True

    def _record_refusal(self, error: KafkaError | TimeoutError) -> None:
        """Record a failed commit. A permanent error fails the member, and a lost membership stops new handlers."""
        self.refused_count += 1
        broker_error = translate_error(error, f"committing for group {self._subscription.group!r}")
        if self._member.is_manual and isinstance(error, UnknownMemberIdError):
            broker_error = BrokerRefused(
                f"{self._subscription!r}: Topic(partitions=..) cannot commit: the group has members whom it gives its "
                "partitions to, and takes commits from them only; give it a group= of its own"
            )
        if not broker_error.transient:
            self._member.fail(broker_error, "")
        if not isinstance(error, _REBALANCE_ERRORS):
            self.trouble = broker_error
        if type(error) not in self._logged_errors:
            self._logged_errors.add(type(error))
            log.info("%r: a commit was not accepted: %s", self._subscription, broker_error)
        if self._member.is_assigned and not self._member.owns_partitions:
            self._member.halt_handlers()

    def _offsets_to_commit(self) -> dict[TopicPartition, int]:
        """Return the offset of each partition that needs a commit now."""
        offsets: dict[TopicPartition, int] = {}
        now = time.time()
        clock = time.monotonic()
        for tp, partition in self._member.partitions.items():
            if partition.is_in_transaction:
                continue
            # Without a valid assignment, aiokafka's position may include discarded records. It counts again after our
            # seek.
            position = partition.offset_to_commit(
                self._member.consumer.next_offset(tp) if self._member.is_assigned else None
            )
            partition.update_blocking(now)
            # A transaction may have committed that offset, and a lower commit would undo it.
            if position < partition.offset_in_doubt:
                continue
            if position > partition.committed:
                offsets[tp] = position
                partition.highest_sent = max(partition.highest_sent, position)
            elif position < partition.committed:
                # The partition is being read again from an earlier offset. Deliveries must not wait for a commit.
                partition.attempts.committed_changes = partition.attempts.changes
                partition.attempts.is_armed = True
            elif self._should_recommit(partition, clock):
                offsets[tp] = position
        return offsets

    def _should_recommit(self, partition: OwnedPartition, clock: float) -> bool:
        """Return whether a position that has not moved is committed again. `clock`: the monotonic time."""
        if _has_news_for_next_owner(partition) and self.stores_facts:
            return True
        if self._member.is_manual and partition.committed_at < clock - RENEW_INTERVAL_SECONDS:
            return True
        # Let `status` show what is open, and until when it waits.
        return (
            partition.committed_at < clock - FACTS_INTERVAL_SECONDS
            and partition.commit_text(max_length=self.limits.max_text_length) != partition.committed_text
        )

    async def flush(self, deadline: float) -> None:
        """Commit until everything is accepted, or the deadline has passed."""
        loop = asyncio.get_running_loop()
        member = self._member
        await self.wait_for_rewrite(max(0.0, deadline - loop.time()))
        while (seconds_left := deadline - loop.time()) > 0 and not member.closed and member.failure is None:
            if not member.is_assigned and all(
                partition.offset_to_commit(None) <= partition.committed for partition in member.partitions.values()
            ):
                return
            if member.is_assigned:
                if self._commit_in_flight is not None:
                    await asyncio.wait([self._commit_in_flight], timeout=seconds_left)
                if await self.commit(deadline - loop.time()):
                    return
            # Poll. A wait for `Membership.assigned_event` would not do, because `stop` sets it even without an
            # assignment.
            await asyncio.sleep(min(0.05, seconds_left))

    def mark_clean_release(self) -> None:
        """Make the next commit show the next owners that this member has not crashed.

        While a member has a partition, its commits contain its name. This method removes the name.
        """
        for partition in self._member.partitions.values():
            partition.attempts.set_claimed(False)

    async def commit_before_leaving(self, seconds: float) -> None:
        """Store the attempts and the orderly end, before leaving the group."""
        self.mark_clean_release()
        partitions = self._member.partitions.values()
        if any(
            partition.attempts.changes != partition.attempts.committed_changes
            or partition.committed_leader_epoch != partition.last_batch.epoch
            for partition in partitions
        ):
            await self.commit(seconds)

    async def wait_for_rewrite(self, seconds: float) -> None:
        """Wait at most `seconds` for `rewrite_task`.

        If the old offsets of the copied retries were not committed, the next owner of the partition would get these
        retries twice.
        """
        if self.rewrite_task is not None:
            await asyncio.wait([self.rewrite_task], timeout=seconds)

    async def run_seek_commit(self, commit: Coroutine[object, object, bool]) -> None:
        """Run the commit of a seek as the one in flight, so that a rebalance waits for it. Raises `TimeoutError` if
        the rebalance cancels it."""
        task = self._member.tasks.call("committing a seek", commit)
        self._commit_in_flight = task
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError:
            task.cancel()
            await asyncio.wait([task])
            raise
        if task.cancelled():
            raise TimeoutError
        task.result()

    async def finish_commit_in_flight(self) -> None:
        """Wait for a commit that is under way, and cancel it after `commit_timeout`."""
        if self._commit_in_flight is not None:
            _, late = await asyncio.wait([self._commit_in_flight], timeout=self._settings.commit_timeout)
            for task in late:
                task.cancel()


def _has_news_for_next_owner(partition: OwnedPartition) -> bool:
    """Return whether the attempts, the finished later messages or the leader epoch differ from the last commit."""
    return (
        partition.attempts.changes != partition.attempts.committed_changes
        or partition.committed_finished_count != partition.finished_count
        or partition.committed_leader_epoch != partition.last_batch.epoch
    )

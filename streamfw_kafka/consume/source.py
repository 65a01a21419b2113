"""Source for a Kafka topic: delivers records, accepts settlements in any order, and commits one offset per partition.

The subscriber's loop, the *pump*, calls `fetch` for messages and `settle` with their outcomes. A fetch calls aiokafka's
``getmany``, one call at a time, and marks the offsets of its records as *open*. A settlement resolves them. The lowest
open offset of a partition is its position, which a timer commits (see `membership`).

All steps that decide what is committed are synchronous: the return of ``getmany``, the check that the member still has
its assignment, and marking the offsets as open. So each record is either marked as open, or will be read again after a
seek.

A consumer fetches only from leaders. There is no ``client.rack``.
"""

from __future__ import annotations

import asyncio
import logging
import re
import sys
import time
from collections.abc import Collection, Hashable, Mapping, Sequence
from enum import Enum, auto

from aiokafka import TopicPartition
from aiokafka.errors import KafkaError, NoOffsetForPartitionError, OffsetOutOfRangeError

from streamfw.broker import Delivery, Health, Position, Settlement, Source
from streamfw.brokerkit.patterns import is_unasked_copy
from streamfw.contracts.supervisor import supervisor_of
from streamfw.errors import (
    BrokerClosed,
    BrokerError,
    PartitionRevoked,
    SettleError,
    StaleDelivery,
    Unsupported,
)
from streamfw.outcome import ACK
from streamfw_kafka.admin.group_status import PartitionStatus
from streamfw_kafka.errors import translate_error
from streamfw_kafka.protocol.attempts import AttemptState
from streamfw_kafka.protocol.undecodable_headers import tolerate_undecodable_headers

from .crash_recovery import MAX_READ_AHEAD, CrashRecovery
from .damaged_partitions import DamagedPartitions
from .group_joiner import GroupJoiner
from .membership import Membership
from .monitor import SourceMonitor
from .partition import KafkaDelivery, OwnedPartition, holds_back
from .polling import MAX_RECORDS_PER_POLL, POLL_SECONDS, PartitionPoller, ReadAhead, Records
from .retry_topic import RetryWriter, WaitingRetries
from .transactions import KafkaTransaction

log = logging.getLogger("streamfw.kafka")

CAREFUL_POLL_RECORDS = 50  # records per getmany after a crash, so that all partitions are served


class _SourceStage(Enum):
    RUNNING = auto()
    STOPPED = auto()  # it fetches no more, and still accepts settlements
    CLOSED = auto()


class KafkaSource(Source):
    """The source of one subscription, as a member of its consumer group. See `streamfw.broker.Source`.

    Its collaborators:
    - `GroupJoiner` joins the group, and returns the `Membership` (`group`), which has the partitions and commits them.
    - `PartitionPoller` chooses the partitions and the amount for each read. `ReadAhead` keeps what does not fit into a
      fetch.
    - `RetryWriter` copies retries to the retry topic. `WaitingRetries` keeps the copies that were read before they are
      due.
    - `CrashRecovery` decides which messages may start after a crash. That is its *careful* mode.
    - `DamagedPartitions` isolates partitions with unreadable records.
    - `SourceMonitor` notices a consumer that has stopped without an error.
    """

    group: Membership  # set by `reopen`, and replaced each time the source joins its group again

    def __init__(self, joiner: GroupJoiner) -> None:
        self._joiner = joiner
        subscription = joiner.subscription
        self._subscription = subscription
        settings = joiner.settings
        joiner.tasks = supervisor_of(self)
        self._damaged = DamagedPartitions(
            subscription, MAX_RECORDS_PER_POLL, (settings.open_limit, settings.window_limit)
        )
        self.monitor = SourceMonitor(
            joiner, lambda: self._is_fetching and not self._is_blocked_by_recovery, self._damaged.is_stuck
        )
        self._waiting_retries = WaitingRetries(joiner.topic.name)
        self._poller = PartitionPoller(joiner, self._damaged, self._waiting_retries)
        self._read_ahead = ReadAhead()
        self._retry_writer = RetryWriter(joiner)
        self._stage = _SourceStage.RUNNING  # only moves forward
        self._is_fetching = False  # a call of `fetch` is under way
        self._is_blocked_by_recovery = False  # as of the last check in `fetch`
        self._topics_with_copies: set[str] = set()  # topics in which the pattern has skipped a dead letter or a retry
        self.jump_count = 0  # how often reading has met an offset that does not exist

    async def reopen(self) -> None:
        """Join the group as a new member, so all earlier deliveries are lost.

        An earlier membership commits and leaves.
        """
        self._require_open()
        # `group` is unset at the first opening.
        if hasattr(self, "group"):
            await self.group.commit_before_rejoining()
        await self._leave()
        self.group = await self._joiner.join()
        self._recovery = CrashRecovery(self._subscription, self.group, self._is_stopped)
        try:
            self._require_open()  # it may have been closed during the join
        except BrokerClosed:
            await self._leave()
            raise
        self.monitor.start(self.group, asyncio.get_running_loop().time())
        self.group.background_tasks.repeat("committing", self.group.committer.commit_periodically, retry=POLL_SECONDS)
        self.group.background_tasks.repeat("monitoring the partitions", self.monitor.step, retry=0.0)

    # -- fetch

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._stage is _SourceStage.CLOSED

    def _is_stopped(self) -> bool:
        return self._stage is not _SourceStage.RUNNING

    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """Wait for deliveries and return them. Return none once the source has stopped."""
        self._is_fetching = True
        recovery = self._recovery
        try:
            while self._stage is _SourceStage.RUNNING:
                self.group.check()
                self._is_blocked_by_recovery = recovery.must_wait()
                # Four cases: a rebalance is under way, crash recovery blocks all deliveries, it is careful, or all is
                # normal.
                if not self.group.is_assigned:
                    await self.group.wait_for_assignment()
                elif self._is_blocked_by_recovery:
                    await recovery.wait_for_progress()
                    self.group.raise_group_errors()
                elif recovery.is_careful():
                    if deliveries := await self._fetch_after_crash(limit, max_bytes):
                        return self._postpone_delayed(deliveries)
                elif deliveries := self._take_buffered(limit, max_bytes) or await self._read(limit, max_bytes):
                    # A rebalance during the read may have brought a partition whose owner crashed. The deliveries then
                    # go back to the queue.
                    if not (recovery.must_wait() or recovery.is_careful()):
                        return self._postpone_delayed(deliveries)
                    self._read_ahead.queue.extendleft(reversed(deliveries))
        finally:
            self._is_fetching = False
        self._require_open()
        return ()

    def _postpone_delayed(self, deliveries: list[KafkaDelivery]) -> list[KafkaDelivery]:
        """Let deliveries wait for the remainder of the retry delays that started with a former owner, and
        return them.
        """
        if any([partition.attempts.by_offset for partition in self.group.partitions.values()]):  # noqa: C419 - a list is faster
            for delivery in deliveries:
                if seconds := delivery.owned_partition.attempts.delay_left(delivery.offset):
                    self._subscription.pump.postpone(delivery, seconds)
        return deliveries

    async def _fetch_after_crash(self, limit: int, max_bytes: int) -> list[KafkaDelivery]:
        """Read ahead, and return the messages that may start after a crash; see `CrashRecovery`."""
        queue = self._read_ahead.queue
        recovery = self._recovery
        queue.extend(self._waiting_retries.pop_due(time.time()))
        needs_more = recovery.is_starved or len(queue) < MAX_READ_AHEAD  # other keys may follow those that wait
        if not queue or (needs_more and self._read_ahead.estimated_bytes() < max_bytes):
            count = MAX_RECORDS_PER_POLL if recovery.is_starved else max(CAREFUL_POLL_RECORDS, recovery.capacity)
            queue.extend(await self._read(count, sys.maxsize, wait=not queue))
        self._is_blocked_by_recovery = bool(queue)  # the monitor must not take this wait for a stall
        return await recovery.take(queue, limit) if queue and not recovery.must_wait() else []

    def _take_buffered(self, limit: int, max_bytes: int) -> list[KafkaDelivery]:
        """Return records that did not fit into the last fetch, and messages that have waited long enough."""
        if self._waiting_retries:
            self._read_ahead.queue.extend(self._waiting_retries.pop_due(time.time()))
        return self._read_ahead.take(limit, max_bytes)

    async def _read(self, limit: int, max_bytes: int, wait: bool = True) -> list[KafkaDelivery]:
        """Poll once, and return the new deliveries that fit into `max_bytes`.

        Return an empty list after an error that can be mended.
        """
        membership = self.group
        try:
            records = await self._poller.poll(membership, min(limit, MAX_RECORDS_PER_POLL), wait)
        except (NoOffsetForPartitionError, OffsetOutOfRangeError) as error:
            await self._handle_out_of_range(error)
            return []
        except UnicodeDecodeError:  # a header name that is not UTF-8
            tolerate_undecodable_headers()  # makes aiokafka decode them leniently from now on
            membership.rewind()  # the failed call has lost records, so read them again
            return []
        except Exception as error:
            if self._recover_from_read_error(membership, error):
                return []
            if not isinstance(error, KafkaError):
                raise
            raise translate_error(error, f"reading {self._subscription.name!r}") from error
        # There is no suspension from here on, nor since the client moved its position.
        if not membership.is_assigned:
            # Every partition is seeked before reading resumes. Comparing epochs would not be enough; see `membership`.
            return []
        return self._read_ahead.fit_into_budget(self._admit(membership, records), max_bytes)

    def _recover_from_read_error(self, membership: Membership, error: Exception) -> bool:
        """Undo a failed read. Return True if the source is stopping, or if only some damaged partitions have failed."""
        failed = [
            membership.partitions[tp]
            for tp in membership.consumer.pop_failed_partitions()
            if tp in membership.partitions
        ]
        membership.rewind()  # without a suspension, because the next commit would use the client's position
        if self._is_stopped():
            return True
        # If the read was interrupted for a failure in the background, raise that failure, which says more.
        membership.check()
        for partition in failed:
            self._damaged.record_error(partition, error, time.monotonic())
        return bool(failed)

    def _admit(self, membership: Membership, records: Records) -> list[KafkaDelivery]:
        """Mark records as open. Return those that are unfinished, meant for this group, and due."""
        deliveries: list[KafkaDelivery] = []
        for tp, batch in records.items():
            partition = membership.partitions[tp]
            partition.mark_open(batch)
            if self._damaged:
                self._damaged.record_success(tp)
            # Leave out what a former owner has finished, dead letters that were requeued for other groups, and the dead
            # letters and retries that a pattern does not ask for. All these count as settled.
            if partition.finished_earlier:
                batch = partition.without_finished(batch)
            if partition.has_requeued:
                batch = partition.without_foreign(batch, self._subscription.group)
            if self._joiner.topic.pattern is not None:
                batch = self._without_copies(partition, batch)
            deliveries += (
                self._waiting_retries.keep_early(batch, time.time())
                if tp.topic == self._joiner.retry_topic_name
                else batch
            )
            if partition.attempts.by_offset:
                partition.restore_attempts(batch)
        return deliveries

    def _without_copies(self, partition: OwnedPartition, deliveries: list[KafkaDelivery]) -> list[KafkaDelivery]:
        """Settle the dead letters and retries that the pattern does not name, and return the other deliveries."""
        pattern = str(self._joiner.topic.pattern)
        name = partition.tp.topic
        copies = {
            delivery.offset for delivery in deliveries if is_unasked_copy(pattern, name, delivery.headers, re.fullmatch)
        }
        if not copies:
            return deliveries

        if name not in self._topics_with_copies:
            self._topics_with_copies.add(name)
            level = logging.INFO if name.endswith((".dead", ".retry")) else logging.WARNING
            text = "%r passes over the dead letters and retries in %r; to read them, name that topic in the pattern"
            log.log(level, text, self._subscription, name)
        partition.watermark.resolve_all(sorted(copies))
        return [delivery for delivery in deliveries if delivery.offset not in copies]

    async def _handle_out_of_range(self, error: KafkaError) -> None:
        """Decide where to continue if the next offset does not exist, and log it."""
        # aiokafka's first argument has the affected partitions.
        if not self.group.is_assigned or not error.args or not isinstance(error.args[0], dict | Collection):
            await asyncio.sleep(0.05)  # before the first seek, or while the partition moves
            return
        for tp in [tp for tp in self.group.partitions if tp in error.args[0]]:
            await self._move_into_range(tp)

    async def _restart_at_lost(self, partition: OwnedPartition, first_lost: int) -> None:
        """Restart a partition after the server has lost records that were already read; see `FetchGuard`.

        Reading continues at the first lost offset, or at an unfinished message before it.
        """
        await partition.wait_for_commits()
        if not (partition.is_live and self.group.is_assigned):
            return  # the next fetch notices it again
        text = "%r: the server has lost offsets %d to %d of %s-%d; reading the records that have these offsets now"
        log.error(text, self._subscription, first_lost, partition.last_batch.end - 1, *partition.tp)
        self.group.restart(partition.tp, min(first_lost, partition.watermark.position))
        self.group.partitions[partition.tp].continue_from(partition, first_lost)
        self.jump_count += 1

    async def _move_into_range(self, tp: TopicPartition) -> None:
        """Move a partition whose next offset does not exist: records were lost or deleted, or the topic
        was recreated.
        """
        if (partition := self.group.partitions.get(tp)) is not None and partition.last_batch.first_lost is not None:
            await self._restart_at_lost(partition, partition.last_batch.first_lost)
            return
        earliest = (await self._joiner.cluster.earliest_offsets([tp]))[tp]
        latest = (await self._joiner.cluster.latest_offsets([tp]))[tp]
        partition = self.group.partitions.get(tp)
        if partition is None or not self.group.is_assigned:
            return
        if partition.watermark.end < earliest:  # records were deleted before they were read
            log.error(
                "%r: offsets %d to %d of %s-%d are gone", self._subscription, partition.watermark.end, earliest - 1, *tp
            )
            partition.watermark.skip(earliest)
            self.group.consumer.seek(tp, earliest)
        elif partition.watermark.end > latest:  # the topic was recreated, or the leader lost its last records
            continues_at_end = self._joiner.topic.truncated == "end"
            consequence = "reading on from there" if continues_at_end else "reading it again"
            log.error(
                "%r: %s-%d ends at %d, before %d; %s",
                self._subscription,
                *tp,
                latest,
                partition.watermark.end,
                consequence,
            )
            self.group.restart(tp, latest if continues_at_end else earliest)
        self.jump_count += 1

    # -- settling

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """Resolve the offsets of these deliveries, after publishing their retries. This is durable with the next
        commit.

        Return an error for each delivery that was already settled or whose partition is lost.
        """
        self._require_open()
        # Group the offsets by partition. This runs for every message, so the list is looked up only when the partition
        # changes.
        has_other_than_ack = False
        last_partition = None
        offsets: dict[OwnedPartition, list[int]] = {}
        for settlement in settlements:
            if settlement.outcome is not ACK:
                has_other_than_ack = True
            delivery: KafkaDelivery = settlement.delivery  # type: ignore[assignment]
            if delivery.owned_partition is not last_partition:
                last_partition = delivery.owned_partition
                add_offset = offsets.setdefault(last_partition, []).append
            add_offset(delivery.offset)
        if has_other_than_ack:
            await self._retry_writer.write(settlements)  # also refuses outcomes that Kafka lacks
        errors: list[SettleError] = []
        for partition, settled in offsets.items():
            if partition.attempts.by_offset:
                partition.attempts.forget(settled)
                self.group.committer.progress.set()  # crash recovery may wait for this
            # `resolve_all` returns the offsets that were not open. Of a lost partition, no offset can be resolved.
            if unresolved := partition.watermark.resolve_all(settled) if partition.is_live else settled:
                by_offset = {
                    candidate.offset: candidate  # type: ignore[attr-defined]
                    for settlement in settlements
                    if (candidate := settlement.delivery).owned_partition is partition  # type: ignore[attr-defined]
                }
                errors += [self._settle_error(by_offset[offset]) for offset in unresolved]
        self.group.committer.record_settled(len(settlements))
        return errors

    def note_attempt(self, delivery: Delivery) -> None:
        """Record a delivery's attempt and its retry delay. The next commit stores them."""
        assert isinstance(delivery, KafkaDelivery)
        delay = self._subscription.pump.pause_left(delivery)
        delivery.owned_partition.attempts.record_attempt(
            delivery.offset, delivery.attempt, AttemptState.WAITING, delay, delivery.last_error
        )
        self.group.committer.record_settled(1)

    async def commit_finished(self) -> None:
        """Commit what is settled now, within `commit_timeout`; see `Source.commit_finished`."""
        self._recovery.withdraw_announcements()
        await self.group.committer.flush(asyncio.get_running_loop().time() + self._joiner.settings.commit_timeout)

    def can_retry(self, delivery: Delivery) -> bool:
        """Return whether a copy of the delivery fits into the retry topic."""
        return self._retry_writer.can_retry(delivery)

    def _settle_error(self, delivery: Delivery) -> SettleError:
        assert isinstance(delivery, KafkaDelivery)
        if delivery.owned_partition.is_live:
            return StaleDelivery(delivery, "settled already")
        where = f"{delivery.owned_partition.tp.topic}-{delivery.owned_partition.tp.partition}"
        return PartitionRevoked(delivery, f"partition {where} was taken away before it was settled")

    def transaction(self, deliveries: Sequence[Delivery]) -> KafkaTransaction:
        """Return the transaction for these deliveries. Its `connection` is the partition's transactional producer."""
        self._require_open()
        transactions = self._joiner.transactions
        if transactions is None:
            raise Unsupported(f"{self._subscription!r}: it was not opened with transactional=True")
        return KafkaTransaction(
            self, transactions, [delivery for delivery in deliveries if isinstance(delivery, KafkaDelivery)]
        )

    def holds_back(self, delivery: Delivery) -> bool:
        """Return whether a queued delivery keeps finished later messages from being committed."""
        return holds_back(delivery)

    # -- seek

    async def seek(self, to: Position) -> None:
        """Move the partitions of the topic that this process has. Messages in the retry topic stay."""
        self._require_open()
        if (mistake := self._joiner.topic.seek_mistake(to)) is not None:
            raise ValueError(f"{self._subscription!r}: seek({to!r}): {mistake}")
        membership = self.group
        rebalances = membership.rebalance_count
        membership.check_not_rebalanced(rebalances)
        owned = [tp for tp in membership.partitions if tp.topic != self._joiner.retry_topic_name]
        if isinstance(to, Mapping) and (not_owned := sorted(set(to) - {tp.partition for tp in owned})):
            raise ValueError(f"{self._subscription!r}: partitions {not_owned} are not this process's")
        await membership.seek(await self._joiner.offsets_of(to, owned), rebalances)

    # -- closing

    async def flush(self, deadline: float) -> None:
        """Commit until everything is accepted, or the deadline has passed."""
        self._require_open()
        await self.group.committer.flush(deadline)

    async def stop(self) -> None:
        """Stop fetching, and interrupt a fetch that waits. Settlements are still accepted."""
        if self._stage is _SourceStage.RUNNING:
            self._stage = _SourceStage.STOPPED
        if hasattr(self, "group"):  # otherwise the first opening failed
            self.group.wake_fetch()
            await self._interrupt_fetch()

    async def _interrupt_fetch(self) -> None:
        """Interrupt a `getmany` that waits for records or for a rebalance."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + 2 * POLL_SECONDS
        while self._is_fetching and loop.time() < deadline:
            self.group.consumer.interrupt()  # repeated, because a call may be about to start
            await asyncio.sleep(0.01)

    def _require_open(self) -> None:
        if self._stage is _SourceStage.CLOSED:
            raise BrokerClosed("this subscription to Kafka was closed")

    async def close(self) -> None:
        """Leave the group, so that other members get the unsettled messages at once."""
        if self.closed:
            return
        await self.stop()
        self._stage = _SourceStage.CLOSED
        await self._leave()

    async def _leave(self) -> None:
        """Close the consumer and give up all partitions."""
        membership: Membership | None = getattr(self, "group", None)
        if membership is None or membership.closed:
            return
        await membership.start_leaving()
        await self._recovery.close()
        await membership.commit_and_drop_all()
        self._read_ahead.queue.clear()
        self._waiting_retries.clear()
        await membership.leave_group()
        if self._joiner.transactions is not None:  # last, because a rebalance that is under way may start producers
            await self._joiner.transactions.close()

    def health(self) -> Health:
        """Return the source's health: a failure, damaged partitions, or else what the monitor has found."""
        try:
            self._require_open()
            self.group.check()
        except BrokerError as error:
            return Health.of_error(error)
        if problem := self._damaged.describe_problem(self.group.partitions):
            return Health(False, problem, "blocked")
        return self.monitor.health()

    async def due_messages(self) -> Collection[Hashable]:
        """Return tokens for messages that are due but not delivered; see `Source.due_messages`.

        After a crash, messages may rightly wait for those that are being handled in careful mode, or that wait for a
        retry. No tokens are returned then.
        """
        pump = self._subscription.pump
        if not self.group.is_assigned or (self._is_blocked_by_recovery and (pump.at_work() or pump.held[0])):
            return ()
        buffered = self._read_ahead.first_live() or self._waiting_retries.first_due(time.time())
        if buffered is not None:
            return [id(buffered)]
        return await self.monitor.unread_positions()

    def partitions(self) -> list[PartitionStatus]:
        """Return the state of this source's partitions. Does no I/O. Call it in the source's event loop."""
        self._require_open()
        return [self.monitor.status(partition) for partition in self.group.partitions.values()]

    def gauges(self) -> Mapping[str, float]:
        """Return the lag, the number of open messages and the number of partitions, for metrics."""
        partitions = list(self.group.partitions.values())
        return {
            "lag": self.monitor.lag(),
            "open": sum(partition.watermark.open for partition in partitions),
            "partitions": len(partitions),
        }

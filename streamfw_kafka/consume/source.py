"""Source for a Kafka topic: delivers records, accepts settlements in any order, and commits one offset per partition.

    getmany (one at a time, from fetch) -> gate -> mark as open -> deliveries -> ... -> settle -> position
                                                                                   timer -> commit (see `membership`)

Theory of operation
    All steps that decide what is committed are synchronous: the return of ``getmany``, the check of the gate, and
    marking the offsets as open. So each record is either marked as open, or will be read again after a seek.

    `polling` chooses the partitions and the amount for each read.

A consumer fetches only from leaders. There is no ``client.rack``.
"""

from __future__ import annotations

import asyncio
import logging
import re
import sys
import time
from collections.abc import Collection, Hashable, Iterable, Mapping, Sequence
from enum import Enum, auto
from typing import Any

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
from streamfw_kafka.errors import translated
from streamfw_kafka.protocol.attempts import State
from streamfw_kafka.protocol.undecodable_headers import tolerate_undecodable_headers

from .damaged import DamagedPartitions
from .joining import GroupJoiner
from .membership import Membership, holds_back
from .monitor import SourceMonitor
from .partition import KafkaDelivery, OwnedPartition, maker_of
from .polling import MOST, POLL, Poller, ReadAhead, Records
from .recovery import MOST_AHEAD, Recovery
from .retry_topic import RetryWriter, Waiting
from .transactions import KafkaTransaction

log = logging.getLogger("streamfw.kafka")

FEW = 50  # records per getmany after a crash, so that all partitions get their turn
SIGN_OFF = 1.5  # seconds for the last commit
CLOSE = 3.0  # seconds to leave the group; both together are less than a drain waits


class _Stage(Enum):
    RUNNING = auto()
    STOPPED = auto()  # it fetches no more, and still accepts settlements
    CLOSED = auto()


class KafkaSource(Source):
    """See `streamfw.broker.Source`."""

    group: Membership

    def __init__(self, opening: GroupJoiner) -> None:
        self._opening = opening
        subscription = opening.subscription
        self._subscription = subscription
        settings = opening.settings
        bundled = subscription.batch is not None and not opening.topic.mixed_batches
        self._make = maker_of("partition" if subscription.transactional else subscription.ordered_by, bundled)
        opening.tasks = supervisor_of(self)
        self._damaged = DamagedPartitions(subscription, MOST, (settings.open_limit, settings.window_limit))
        self.watch = SourceMonitor(opening, lambda: self._fetching and not self._held_up, self._damaged.stands)
        self._waiting = Waiting(opening.topic.name)
        self._poller = Poller(opening, self._damaged, self._waiting)
        self._ahead = ReadAhead()
        self._retries = RetryWriter(opening)
        self._stage = _Stage.RUNNING
        self._fetching = False
        self._held_up = False  # by `recovery`, when the last fetch looked
        self._with_copies: set[str] = set()  # topics in which the pattern has passed over a record
        self.jumps = 0

    async def reopen(self) -> None:
        """See `Source.reopen`. Joins the group as a new member, so all earlier deliveries are lost."""
        self._require_open()
        if hasattr(self, "group") and self.group.ours and self.group.gate:
            self._subscription.pump.hold()
            await self.group.hand_over(time.monotonic())
            await self.group.committer.commit()  # so that settled messages do not come again
        await self._leave()
        self.group = await self._opening.join()
        self._recovery = Recovery(self._subscription, self.group, self._is_stopped)
        self.group.consumer.make = self._deliveries
        try:
            self._require_open()  # it may have been closed during the join
        except BrokerClosed:
            await self._leave()
            raise
        self.watch.begin(self.group, asyncio.get_running_loop().time())
        self.group.chores.repeat("committing", self.group.committer.keep_committing, retry=POLL)
        self.group.chores.repeat("monitoring the partitions", self.watch.step, retry=0.0)

    # -- fetch

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._stage is _Stage.CLOSED

    def _is_stopped(self) -> bool:
        return self._stage is not _Stage.RUNNING

    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """See `Source.fetch`."""
        self._fetching = True
        recovery = self._recovery
        try:
            while self._stage is _Stage.RUNNING:
                self.group.check()
                self._held_up = recovery.must_wait()
                if not self.group.gate:
                    await self.group.wait_opened()
                elif self._held_up:
                    await recovery.pause()
                    self.group.raise_errors()
                elif recovery.is_careful():
                    if found := await self._with_care(limit, max_bytes):
                        return self._with_pauses(found)
                elif found := self._from_before(limit, max_bytes) or await self._read(limit, max_bytes):
                    if not (recovery.must_wait() or recovery.is_careful()):  # a read may outlast a rebalance
                        return self._with_pauses(found)
                    self._ahead.queue.extendleft(reversed(found))
        finally:
            self._fetching = False
        self._require_open()
        return ()

    def _with_pauses(self, found: list[KafkaDelivery]) -> list[KafkaDelivery]:
        """Let deliveries wait for the rest of the pauses that began with a former owner."""
        if any([part.notes.by_offset for part in self.group.parts.values()]):  # noqa: C419 - a list is faster
            for delivery in found:
                if seconds := delivery.part.notes.pause_left(delivery.offset):
                    self._subscription.pump.postpone(delivery, seconds)
        return found

    async def _with_care(self, limit: int, max_bytes: int) -> list[KafkaDelivery]:
        """Read ahead, and return the messages that may begin after a crash; see `recovery`."""
        queue = self._ahead.queue
        recovery = self._recovery
        queue.extend(self._waiting.due(time.time()))
        wanted = recovery.starved or len(queue) < MOST_AHEAD  # other keys may follow those that wait
        if not queue or (wanted and self._ahead.estimated_bytes() < max_bytes):
            count = MOST if recovery.starved else max(FEW, recovery.capacity)
            queue.extend(await self._read(count, sys.maxsize, wait=not queue))
        self._held_up = bool(queue)
        return await recovery.take(queue, limit) if queue and not recovery.must_wait() else []

    def _from_before(self, limit: int, max_bytes: int) -> list[KafkaDelivery]:
        """Return records that did not fit into the last fetch, and messages that have waited long enough."""
        if self._waiting:
            self._ahead.queue.extend(self._waiting.due(time.time()))
        return self._ahead.take(limit, max_bytes)

    async def _read(self, limit: int, max_bytes: int, wait: bool = True) -> list[KafkaDelivery]:
        group = self.group
        try:
            records = await self._poller.poll(group, min(limit, MOST), wait)
        except (NoOffsetForPartitionError, OffsetOutOfRangeError) as error:
            await self._out_of_range(error)
            return []
        except UnicodeDecodeError:  # a header name that is not UTF-8
            tolerate_undecodable_headers()
            group.rewind()
            return []
        except Exception as error:
            if self._survives(group, error):
                return []
            if not isinstance(error, KafkaError):
                raise
            raise translated(error, f"reading {self._subscription.name!r}") from error
        # There is no suspension from here on, nor since the client moved its position.
        if not group.gate:
            # Every partition is seeked before the gate opens. Comparing epochs would not be enough; see `membership`.
            return []
        return self._ahead.fit(self._admit(group, records), max_bytes)

    def _survives(self, group: Membership, error: Exception) -> bool:
        """Undo a failed read. Return True if the source is stopping, or if only some damaged partitions have failed."""
        raised = [group.parts[tp] for tp in group.consumer.take_raised() if tp in group.parts]
        group.rewind()  # without a suspension, because the next commit would use the client's position
        if self._is_stopped():
            return True
        group.check()  # the reason of the interruption says more
        for part in raised:
            self._damaged.met(part, error, time.monotonic())
        return bool(raised)

    def _admit(self, group: Membership, records: Records) -> list[KafkaDelivery]:
        """Mark records as open. Return those that are unfinished, meant for this group, and due."""
        found: list[KafkaDelivery] = []
        for tp, some in records.items():
            part = group.parts[tp]
            part.hold(some)
            if some[0].offset == 0:
                part.first_time = some[0].published
            if self._damaged:
                self._damaged.read(tp)
            if part.finished:
                some = part.without_finished(some)
            if part.letters:
                some = part.without_foreign(some, self._subscription.group)
            if self._opening.topic.pattern is not None:
                some = self._without_copies(part, some)
            found += self._waiting.take(some, time.time()) if tp.topic == self._opening.retry_name else some
            if part.notes.by_offset:
                part.restore_attempts(some)
        return found

    def _without_copies(self, part: OwnedPartition, deliveries: list[KafkaDelivery]) -> list[KafkaDelivery]:
        """Settle the dead letters and retries that the pattern does not ask for, and return the other deliveries."""
        pattern = str(self._opening.topic.pattern)
        name = part.tp.topic
        copies = {one.offset for one in deliveries if is_unasked_copy(pattern, name, one.headers, re.fullmatch)}
        if not copies:
            return deliveries

        if name not in self._with_copies:
            self._with_copies.add(name)
            level = logging.INFO if name.endswith((".dead", ".retry")) else logging.WARNING
            text = "%r passes over the dead letters and retries in %r; to read them, name that topic in the pattern"
            log.log(level, text, self._subscription, name)
        part.mark.resolve_all(sorted(copies))
        return [one for one in deliveries if one.offset not in copies]

    def _deliveries(self, tp: TopicPartition, records: Iterable[Any]) -> list[Any]:
        """Return what ``getmany`` returns instead of records. While the gate is shut, the partition may be unknown."""
        part = self.group.parts.get(tp)
        return [*records] if part is None else self._make(part, records)

    async def _out_of_range(self, error: KafkaError) -> None:
        """Decide where to continue if the next offset does not exist, and log it."""
        if not self.group.gate or not error.args or not isinstance(error.args[0], dict | Collection):
            await asyncio.sleep(0.05)  # before the first seek, or while the partition moves
            return
        for tp in [tp for tp in self.group.parts if tp in error.args[0]]:
            await self._jump(tp)

    async def _go_back(self, part: OwnedPartition, lost: int) -> None:
        """Continue at the first lost offset, or at an unfinished message before it; see `epochs`."""
        while part.bound or part.asked:  # noqa: ASYNC110 - a late commit would undo ours; rarely, and for a moment
            await asyncio.sleep(0.01)
        if not (part.live and self.group.gate):
            return  # the next fetch notices it again
        text = "%r: the server has lost offsets %d to %d of %s-%d; reading the records that have these offsets now"
        log.error(text, self._subscription, lost, part.trail.end - 1, *part.tp)
        self.group.restart(part.tp, min(lost, part.mark.position))
        self.group.parts[part.tp].continue_from(part, lost)
        self.jumps += 1

    async def _jump(self, tp: TopicPartition) -> None:
        if (part := self.group.parts.get(tp)) is not None and part.trail.lost is not None:
            await self._go_back(part, part.trail.lost)
            return
        first = (await self._opening.cluster.earliest([tp]))[tp]
        last = (await self._opening.cluster.latest([tp]))[tp]
        part = self.group.parts.get(tp)
        if part is None or not self.group.gate:
            return
        if part.mark.end < first:  # records were deleted before they were read
            log.error("%r: offsets %d to %d of %s-%d are gone", self._subscription, part.mark.end, first - 1, *tp)
            part.mark.skip(first)
            self.group.consumer.seek(tp, first)
        elif part.mark.end > last:  # the topic was recreated, or the leader lost its last records
            goes_on = self._opening.topic.truncated == "end"
            what = "reading on from there" if goes_on else "reading it again"
            log.error("%r: %s-%d ends at %d, before %d; %s", self._subscription, *tp, last, part.mark.end, what)
            self.group.restart(tp, last if goes_on else first)
        self.jumps += 1

    # -- settling

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """See `Source.settle`. A settlement is durable with the next commit."""
        self._require_open()
        odd = False
        last = None
        offsets: dict[OwnedPartition, list[int]] = {}
        for settlement in settlements:
            if settlement.outcome is not ACK:
                odd = True
            delivery: KafkaDelivery = settlement.delivery  # type: ignore[assignment]
            if delivery.part is not last:
                last = delivery.part
                note = offsets.setdefault(last, []).append
            note(delivery.offset)
        if odd:
            await self._retries.write(settlements)
        errors: list[SettleError] = []
        for part, some in offsets.items():
            if part.notes.by_offset:
                part.notes.forget(some)
                self.group.committer.progress.set()
            if wrong := part.mark.resolve_all(some) if part.live else some:
                found = {d.offset: d for s in settlements if (d := s.delivery).part is part}  # type: ignore[attr-defined]
                errors += [self._not_ours(found[offset]) for offset in wrong]
        self.group.committer.note_resolved(len(settlements))
        return errors

    def note_attempt(self, delivery: Delivery) -> None:
        """See `Source.note_attempt`. The next commit stores it."""
        assert isinstance(delivery, KafkaDelivery)
        pause = self._subscription.pump.pause_left(delivery)
        delivery.part.notes.note(delivery.offset, delivery.attempt, State.WAITING, pause, delivery.last_error)
        self.group.committer.note_resolved(1)

    async def commit_finished(self) -> None:
        """See `Source.commit_finished`."""
        self._recovery.note_standing_aside()
        await self.group.committer.flush(asyncio.get_running_loop().time() + self._opening.settings.commit_timeout)

    def can_retry(self, delivery: Delivery) -> bool:
        """See `Source.can_retry`."""
        return self._retries.can_retry(delivery)

    def _not_ours(self, delivery: Delivery) -> SettleError:
        assert isinstance(delivery, KafkaDelivery)
        if delivery.part.live:
            return StaleDelivery(delivery, "settled already")
        where = f"{delivery.part.tp.topic}-{delivery.part.tp.partition}"
        return PartitionRevoked(delivery, f"partition {where} was taken away before it was settled")

    def transaction(self, deliveries: Sequence[Delivery]) -> KafkaTransaction:
        """See `Source.transaction`. The `connection` of the transaction is the partition's transactional producer."""
        self._require_open()
        transactions = self._opening.transactions
        if transactions is None:
            raise Unsupported(f"{self._subscription!r}: it was not opened with transactional=True")
        return KafkaTransaction(self, transactions, [d for d in deliveries if isinstance(d, KafkaDelivery)])

    def holds_back(self, delivery: Delivery) -> bool:
        """See `Source.holds_back`."""
        return holds_back(delivery)

    # -- seek

    async def seek(self, to: Position) -> None:
        """See `Source.seek`. Moves the partitions of the topic that this process has. Messages in the retry topic
        stay."""
        self._require_open()
        if (mistake := self._opening.topic.seek_mistake(to)) is not None:
            raise ValueError(f"{self._subscription!r}: seek({to!r}): {mistake}")
        group = self.group
        rebalances = group.rebalances
        group.check_still(rebalances)
        ours = [tp for tp in group.parts if tp.topic != self._opening.retry_name]
        if isinstance(to, Mapping) and (strange := sorted(set(to) - {tp.partition for tp in ours})):
            raise ValueError(f"{self._subscription!r}: partitions {strange} are not this process's")
        await group.move(await self._opening.offsets_of(to, ours), rebalances)

    # -- closing

    async def flush(self, deadline: float) -> None:
        """See `Source.flush`."""
        self._require_open()
        await self.group.committer.flush(deadline)

    async def stop(self) -> None:
        """See `Source.stop`."""
        if self._stage is _Stage.RUNNING:
            self._stage = _Stage.STOPPED
        if hasattr(self, "group"):  # otherwise the first opening failed
            self.group.opened.set()
            await self._end_fetch()

    async def _end_fetch(self) -> None:
        """Interrupt a `getmany` that waits for records or for a rebalance."""
        loop = asyncio.get_running_loop()
        end = loop.time() + 2 * POLL
        while self._fetching and loop.time() < end:
            self.group.consumer.interrupt()  # repeated, because a call may be about to start
            await asyncio.sleep(0.01)

    def _require_open(self) -> None:
        if self._stage is _Stage.CLOSED:
            raise BrokerClosed("this subscription to Kafka was closed")

    async def close(self) -> None:
        """See `Source.close`. Leaves the group, so other members get the unsettled messages at once."""
        if self.closed:
            return
        await self.stop()
        self._stage = _Stage.CLOSED
        await self._leave()

    async def _leave(self) -> None:
        """Close the consumer and give up all partitions."""
        group: Membership | None = getattr(self, "group", None)
        if group is None or group.closed:
            return
        group.begin_leaving()
        await group.chores.close()
        await self._recovery.close()
        if not group.rebalancing:  # otherwise it has signed off already
            await group.committer.sign_off(SIGN_OFF)
        group.drop_all()
        self._ahead.queue.clear()
        self._waiting.clear()
        await group.consumer.end(CLOSE)
        await group.tasks.close()
        if self._opening.transactions is not None:  # last, because a rebalance that is under way may start producers
            await self._opening.transactions.close()

    def health(self) -> Health:
        """See `Source.health`."""
        try:
            self._require_open()
            self.group.check()
        except BrokerError as error:
            return Health.of_error(error)
        if problem := self._damaged.problem(self.group.parts):
            return Health(False, problem, "blocked")
        return self.watch.health()

    async def due_messages(self) -> Collection[Hashable]:
        """See `Source.due_messages`. After a crash, messages wait for those that are being handled with care."""
        pump = self._subscription.pump
        if not self.group.gate or (self._held_up and (pump.at_work() or pump.held[0])):
            return ()
        read = self._ahead.first_live() or self._waiting.first_due(time.time())
        if read is not None:
            return [id(read)]
        return await self.watch.unread()

    def partitions(self) -> list[PartitionStatus]:
        """Return the state of this source's partitions. Does no I/O. Call it in the source's event loop."""
        self._require_open()
        return [self.watch.status(part) for part in self.group.parts.values()]

    def gauges(self) -> Mapping[str, float]:
        """See `Source.gauges`."""
        parts = list(self.group.parts.values())
        return {"lag": self.watch.lag(), "open": sum(part.mark.open for part in parts), "partitions": len(parts)}

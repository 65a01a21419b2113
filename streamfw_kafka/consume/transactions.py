"""Exactly once from Kafka to Kafka: commits what a handler publishes together with the offset of its message.

Theory of operation
    Each partition has a transactional producer. Its id is made from group, topic and partition. The new owner of a
    partition starts its producer *before* it reads the committed offset. The server then ends the old owner's
    transaction and refuses its later requests (KIP-98). So a transaction is bound to the owner, independent of the
    group's generation.

    A unit of work is one message or one batch of one partition. Transactional subscriptions are ordered by partition,
    so the units of a partition follow each other. An offset is committed when nothing before it is open. Dead letters
    and drops are committed outside of transactions.

    After a failure the producer is replaced. Starting a new one fences all older ones, even that of a rightful owner if
    this process is the one that was removed from the group. So the first step is to read the committed offset. If it is
    not the one that we left, another process owns the partition now. The same check tells what became of a commit
    without an answer.

The server answers a commit before the group's offset is visible. So committed offsets are always requested as stable
ones. Otherwise, after a rebalance at that moment, we would read the old offset and handle the unit again.

If a transaction and an ordinary commit set the same offset, the server keeps the one that arrived last, and the offsets
of a transaction arrive before it ends. So nothing else is committed for a partition while its transaction is
committing.

aiokafka may send the offsets before the records (#1004). So all records are acknowledged before the offsets are added.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Collection, Sequence
from types import TracebackType
from typing import Any, Protocol, cast

from aiokafka import AIOKafkaProducer, TopicPartition
from aiokafka.errors import IllegalOperation, KafkaError, MessageSizeTooLargeError, ProducerFenced
from aiokafka.structs import OffsetAndMetadata

from streamfw.broker import Connection, Settlement, UnitOfWork
from streamfw.contracts.store.watch import StatementWatch
from streamfw.errors import (
    BrokerError,
    BrokerUnavailable,
    PartitionRevoked,
    PublishError,
    SettleError,
    TooLarge,
    Unavailable,
)
from streamfw.message import Outgoing
from streamfw.outcome import Ack, Outcome
from streamfw.unit_of_work import too_late
from streamfw.util.conversions import exact_text
from streamfw_kafka.admin.cluster import Cluster
from streamfw_kafka.errors import response_error, translated
from streamfw_kafka.protocol.clients import throttled, use_links
from streamfw_kafka.protocol.finished import TEXTS
from streamfw_kafka.protocol.link import quota_text
from streamfw_kafka.protocol.records import KEY_HASHES
from streamfw_kafka.protocol.requests import FindCoordinatorRequest, InitProducerIdRequest
from streamfw_kafka.publish.publisher import kind_of, record_of
from streamfw_kafka.settings import Settings, client_arguments

from .membership import Membership
from .partition import UNKNOWN, KafkaDelivery, OwnedPartition
from .undoing import CALLS, UndoingProducer

log = logging.getLogger("streamfw.kafka")

START = 15.0  # seconds to start a producer; the server may have to end an older transaction first
EARLIER = 60.0  # seconds to wait for earlier messages, such as dead letters that are being published
OVERHEAD = 64 * 1024  # bytes of a record for key and headers
CLOSE = 2.0
# Coordinator type; CONCURRENT_TRANSACTIONS: an older transaction is being ended.
_TRANSACTIONS = 1
_CONCURRENT = 51
_LASTS = 60_000  # milliseconds


class GroupSource(Protocol):
    """What a transaction needs from its source. `group` is replaced when the source joins its group again."""

    group: Membership

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """See `Source.settle`."""


def id_of(prefix: str, tp: TopicPartition) -> str:
    """Return the transactional id of a partition's producer. Topic names cannot contain "/", so ids are unique. (With
    "-", group "a" with topic "b-c" and group "a-b" with topic "c" had the same id, and fenced each other.)"""
    return f"{prefix}/{tp.topic}/{tp.partition}"


class Transactions:
    """The transactional producers of one source. `prefix` is the beginning of their ids."""

    def __init__(self, owner: Connection, settings: Settings, cluster: Cluster, group: str, prefix: str) -> None:
        self.owner = owner
        self.cluster = cluster
        self.group = group
        self._settings = settings
        self._prefix = prefix
        self._producers: dict[TopicPartition, UndoingProducer] = {}
        self._ending = cluster.tasks.child()

    async def fence(self, assigned: Collection[TopicPartition]) -> None:
        """Start producers for exactly these partitions, and so fence their former owners."""
        for tp in [tp for tp in self._producers if tp not in assigned]:
            self.discard(tp)
        missing = [tp for tp in assigned if tp not in self._producers]
        starts = self.cluster.tasks.child()
        try:
            await asyncio.gather(*(starts.call("starting a producer", self._start(tp)) for tp in missing))
        finally:
            await starts.close()  # a late start would fence the partition's next owner

    async def _start(self, tp: TopicPartition) -> UndoingProducer:
        settings = self._settings
        what = f"starting the transactions of {tp.topic}-{tp.partition}"
        former = f"{self._prefix}-{tp.topic}-{tp.partition}"
        try:
            async with asyncio.timeout(START):
                await self.cluster.patiently(what, lambda: self._fence_former(former, what))
        except TimeoutError as error:
            raise self.cluster.nodes.late(what) from error
        producer = UndoingProducer(
            transactional_id=id_of(self._prefix, tp),
            compression_type=None if settings.compression == "none" else settings.compression,
            max_request_size=settings.max_body + OVERHEAD,
            partitioner=self._partition_of,
            **client_arguments(settings),
        )
        use_links(producer.client, self.cluster.nodes)
        producer.client.add_topic(tp.topic)  # a client without any topic asks for all of them
        try:
            async with asyncio.timeout(START):
                await producer.start()
        except (KafkaError, OSError, TimeoutError) as error:
            self._end(producer)
            raise translated(error, what) from error
        except BaseException:
            self._end(producer)
            raise
        self.discard(tp)  # discard a producer that was being started; it is fenced now
        self._producers[tp] = producer
        return producer

    def _partition_of(self, key: bytes | None, partitions: Sequence[int], available: Sequence[int]) -> int:
        if key is None:
            return random.choice(available or partitions)
        hashed, mask = KEY_HASHES[self._settings.partitioner]
        return (hashed(key) & mask) % len(partitions)

    async def _fence_former(self, former: str, what: str) -> None:
        """Fence a former owner that uses the transactional id of streamfw 0.1, and end its transaction."""
        nodes = self.cluster.nodes
        while True:
            answer = await nodes.ask(FindCoordinatorRequest(former, _TRANSACTIONS), what)
            if not answer.error_code:
                request = InitProducerIdRequest(former, _LASTS)
                answer = await nodes.ask(request, what, node=answer.coordinator_id)
            if not answer.error_code:
                return
            error = response_error(answer.error_code)
            if not error.retriable and answer.error_code != _CONCURRENT:
                log.debug("%s: %r could not be fenced: %s", what, former, error)
                return  # we must not use that id, so none of our processes did
            await asyncio.sleep(0.02)

    async def producer(self, source: GroupSource, part: OwnedPartition) -> UndoingProducer:
        """Return the producer of a partition. After a failure, start a new one if the partition is still ours."""
        producer = self._producers.get(part.tp)
        if producer is None or producer._sender.sender_task.done():
            self.discard(part.tp)
            producer = await self._start(part.tp)
            left = part.committed
            if not part.is_still_ours(await self.committed(source, part), left):
                self.discard(part.tp)
                raise BrokerUnavailable(f"{part!r}: somebody else has committed; it is not ours any more")
            part.unsure = UNKNOWN
        return producer

    async def committed(self, source: GroupSource, part: OwnedPartition) -> int:
        """Return the committed offset. Call it after the producer has started, because then nobody else can change
        it."""
        found = await source.group.consumer.committed_offsets([part.tp], stable=True)
        return found[part.tp][0] if part.tp in found else UNKNOWN

    def discard(self, tp: TopicPartition) -> None:
        """Stop using a producer. The server ends its transaction when the next producer starts."""
        producer = self._producers.pop(tp, None)
        if producer is not None:
            self._end(producer)

    def _end(self, producer: AIOKafkaProducer) -> None:
        self._ending.spawn("stopping a producer", _stopped(producer))

    async def close(self) -> None:
        """Stop all producers. Call it when no more can be started."""
        for tp in list(self._producers):
            self.discard(tp)
        await self._ending.wait(2 * CLOSE)

    # -- publishing

    async def publish(self, producer: AIOKafkaProducer, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """Return one answer per message, within `publish_timeout`, when all are acknowledged. The messages become
        visible with the commit."""
        deadline = asyncio.get_running_loop().time() + self._settings.publish_timeout
        sent = [await self._sent(producer, message, deadline) for message in messages]
        return [
            await self._acknowledged(producer, answer, message, deadline)
            if isinstance(answer, asyncio.Future)
            else answer
            for answer, message in zip(sent, messages, strict=True)
        ]

    async def _sent(
        self, producer: AIOKafkaProducer, message: Outgoing, deadline: float
    ) -> PublishError | asyncio.Future[Any]:
        topic = exact_text(message.name)  # aiokafka would send the `str` of an enum's member
        about = {"name": message.name, "message_id": message.message_id}
        try:
            key, value, headers = record_of(message, self._settings, moves=False)
            async with asyncio.timeout_at(deadline):
                await self.cluster.patiently("publishing", lambda: self.cluster.ensure(topic, message.kept))
                future: asyncio.Future[Any] = await producer.send(topic, value, key=key, headers=headers)
        except IllegalOperation:  # the commit has begun
            return cast(PublishError, too_late([message])[0])
        except MessageSizeTooLargeError as error:
            text = f"the record is too large: {error}"
            return TooLarge(text, name=message.name, message_id=message.message_id)
        except PublishError as error:
            return error.with_traceback(None)
        except BrokerError as error:
            failure = kind_of(error)(str(error), **about)
            failure.__cause__ = error.with_traceback(None)
            return failure
        except (KafkaError, TimeoutError) as error:
            return self._refused(producer, message, error)
        return future

    async def _acknowledged(
        self, producer: AIOKafkaProducer, future: asyncio.Future[Any], message: Outgoing, deadline: float
    ) -> PublishError | None:
        try:
            async with asyncio.timeout_at(deadline):
                await future
        except (KafkaError, TimeoutError) as error:
            # The transaction cannot be committed after this, so consumers will not see the record.
            return self._refused(producer, message, error)
        return None

    def _refused(self, producer: AIOKafkaProducer, message: Outgoing, error: Exception) -> PublishError:
        what = f"publishing to {message.name!r}"
        said = str(translated(error, what))
        if isinstance(error, TimeoutError):
            pause = throttled(producer.client)
            said = f"Kafka: {what}: {quota_text(pause)}" if pause else str(self.cluster.nodes.late(what))
        refused = Unavailable(said, name=message.name, message_id=message.message_id)
        refused.__cause__ = error.with_traceback(None)
        return refused


def _is_outage(cause: BaseException | None) -> bool:
    """Return whether a publish failed for a reason outside of its message. A plain `KafkaError` is the end of
    aiokafka's sender, for example after a connection broke while it looked for its coordinator."""
    if isinstance(cause, KafkaError):
        return bool(cause.retriable) or type(cause) is KafkaError
    return isinstance(cause, TimeoutError | BrokerUnavailable)


async def _stopped(producer: AIOKafkaProducer) -> None:
    try:
        async with asyncio.timeout(CLOSE):
            await producer.stop()
    except Exception as error:  # the producer was given up anyway
        log.debug("a transactional producer did not stop: %r", error)
    finally:
        _fail_transaction(producer)
        await producer.client.close()


def _fail_transaction(producer: AIOKafkaProducer) -> None:
    """Make a commit or an abort on a stopped producer fail. aiokafka would let it wait for ever."""
    manager = producer._txn_manager
    if manager is None or manager._transaction_waiter is None:
        return
    earlier = manager._transaction_waiter
    manager.fatal_error(KafkaError("its producer was stopped"))
    for waiter in (earlier, manager._transaction_waiter):
        if not waiter.cancelled():
            waiter.exception()  # or asyncio would report it


class KafkaTransaction(UnitOfWork):
    """The transaction of a message or a batch. `connection` is the producer of its partition."""

    publishes = True
    _is_of_database = False
    connection: UndoingProducer

    def __init__(self, source: GroupSource, transactions: Transactions, deliveries: Sequence[KafkaDelivery]) -> None:
        self._source = source
        self._transactions = transactions
        self._deliveries = deliveries
        self._part = deliveries[0].part
        self._open = False
        # Whether the server refused a record.
        self._refused = False
        self._unanswered = False
        self._outage: str | None = None  # why a publish did not reach the server
        self._not_undone: str | None = None  # why a failed call could not be undone
        self.watch = StatementWatch()

    def belongs_to(self, connection: object) -> bool:
        """See `UnitOfWork.belongs_to`."""
        return connection is self._transactions.owner

    async def __aenter__(self) -> KafkaTransaction:
        """Begin the transaction. Raises `PartitionRevoked`, or `BrokerError` if the producer cannot be started."""
        self._still_ours()
        try:
            self.connection = await self._transactions.producer(self._source, self._part)
            await self.connection.begin_transaction()
        except (KafkaError, IllegalOperation, AssertionError) as error:
            raise self._broken(error, "beginning a transaction") from error
        except BrokerUnavailable as error:
            self._still_ours()
            self._source.group.fail(error, "")  # joining the group again shows who owns the partition
            raise
        self.connection.forget()  # a task may have sent a record during the last abort
        self._open = True
        return self

    def _still_ours(self) -> None:
        if not self._part.live:
            for delivery in self._deliveries:
                delivery.lost = True
            where = f"{self._part.tp.topic}-{self._part.tp.partition}"
            raise PartitionRevoked(self._deliveries[0], f"partition {where} was taken away from its transaction")

    def _broken(self, error: BaseException, what: str) -> BrokerError:
        """Discard the producer, and return the error to raise."""
        self._open = False
        self._transactions.discard(self._part.tp)
        self._still_ours()
        if isinstance(error, ProducerFenced):
            return BrokerUnavailable(f"{self._part!r}: {what}: the server has ended it (was it open for too long?)")
        return translated(error, what) if isinstance(error, KafkaError) else BrokerUnavailable(f"{what}: {error!r}")

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """See `UnitOfWork.publish`."""
        if not self._open:
            return too_late(messages)
        answers = await self._transactions.publish(self.connection, messages)
        causes = [answer.__cause__ for answer in answers if answer is not None]
        self._refused = self._refused or any(isinstance(cause, KafkaError | TimeoutError) for cause in causes)
        self._unanswered = self._unanswered or any(isinstance(cause, TimeoutError) for cause in causes)
        for answer in answers:
            if answer is not None and _is_outage(answer.__cause__):
                self._outage = str(answer)
        return answers

    async def execute(self, sql: str, values: Sequence[object]) -> None:
        """Take a savepoint for a middleware's call, or undo that call; see `undoing`."""
        command, _, call = sql.rpartition(" ")
        if command == "savepoint":
            await self.join()
            CALLS.set((*CALLS.get(), call))
        elif command == "rollback to savepoint":
            await self._undo(call)
        else:
            await super().execute(sql, values)

    def _end_call(self) -> None:
        CALLS.set(CALLS.get()[:-1])

    async def _undo(self, call: str) -> None:
        """A failure is kept for `finish`, because the middleware might swallow it."""
        if self._refused:  # an abort would wait for the refused record
            self._not_undone = "a failed call cannot be undone after a record that the server has not accepted"
        if self._not_undone is not None or not self._open:
            return
        try:
            async with asyncio.timeout(self._transactions.cluster.nodes.settings.publish_timeout):
                await self.connection.undo(call)
        except BaseException as error:
            self._not_undone = f"undoing a failed call: {error!r}"
            self._outage = self._not_undone
            if not isinstance(error, Exception):
                raise

    async def finish(self, outcome: Outcome) -> None:
        """See `UnitOfWork.finish`. Raises `PartitionRevoked`, or `BrokerError` if nothing was committed."""
        if not isinstance(outcome, Ack):
            await self._abort()
            errors = await self._source.settle([Settlement(delivery, outcome) for delivery in self._deliveries])
            if errors:
                raise errors[0]
            return
        if self._not_undone is not None:
            raise self._broken(BrokerUnavailable(self._not_undone), "committing a transaction")
        if self._unanswered:
            raise self._broken(TimeoutError("it was not answered in time"), "committing a transaction with a record")
        part = self._part
        position = self._deliveries[-1].offset + 1
        await self._wait_for_earlier(position)
        part.bound = True
        try:
            while part.asked:  # noqa: ASYNC110 - rarely, for a moment, and nobody else wants to know
                await asyncio.sleep(0.001)
            await self._commit(part, position)
        finally:
            part.bound = False

    async def _commit(self, part: OwnedPartition, position: int) -> None:
        self._still_ours()
        part.unsure = position
        try:
            # A refused text would break the transaction, so it stays within the smaller of the known limits.
            facts = part.facts(len(self._deliveries), position, min(self._source.group.committer.limits.room, TEXTS[1]))
            offsets = {part.tp: OffsetAndMetadata(position, facts)}
            await self.connection.send_offsets_to_transaction(offsets, self._transactions.group)
            await self.connection.commit_transaction()
        except (KafkaError, IllegalOperation, AssertionError) as error:
            if not await self._was_committed(error, position):
                part.unsure = UNKNOWN
                raise self._broken(error, "committing a transaction") from error
        self._open = False
        self._let_go_refused()
        part.committed = max(part.committed, position)
        part.sent = part.committed
        for delivery in self._deliveries:
            part.mark.resolve(delivery.offset)
        part.notes.forget(delivery.offset for delivery in self._deliveries)
        self._source.group.committer.progress.set()

    async def _wait_for_earlier(self, position: int) -> None:
        """Wait for earlier messages that are not part of this unit, for example dead letters that are being published.
        Committing an offset behind them would lose them."""
        mark = self._part.mark
        mine = len(self._deliveries)
        deadline = asyncio.get_running_loop().time() + EARLIER
        while self._part.live and mark.open_below(position) > mine:
            if asyncio.get_running_loop().time() > deadline:
                await self._abort()
                raise BrokerUnavailable(f"{self._part!r}: offset {mark.position} is not settled, and is before this")
            await asyncio.sleep(0.005)

    async def _was_committed(self, error: BaseException, position: int) -> bool:
        """Return whether a commit without an answer took effect. Starting a new producer ends the transaction either
        way, and then the committed offset tells."""
        self._transactions.discard(self._part.tp)
        if isinstance(error, IllegalOperation | AssertionError):
            return False  # the commit was never requested
        self._still_ours()
        await self._transactions._start(self._part.tp)
        left = self._part.committed
        committed = await self._transactions.committed(self._source, self._part)
        if committed != position and not self._part.is_still_ours(committed, left):
            self._transactions.discard(self._part.tp)
        return committed == position

    def _let_go_refused(self) -> None:
        """Discard the producer if the server refused a record. aiokafka leaves a gap in the sequence numbers, and the
        server would accept nothing more. The next producer ends the transaction."""
        if self._refused:
            self._transactions.discard(self._part.tp)

    async def _abort(self) -> None:
        if not self._open:
            return
        self._open = False
        if self._refused:
            self._let_go_refused()  # an abort would wait for the refused record
            return
        try:
            await self.connection.abort_transaction()
        except (KafkaError, IllegalOperation, AssertionError):
            self._transactions.discard(self._part.tp)

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Abort, unless `finish` was called. Raises `BrokerUnavailable` if the handler failed after an outage, so that
        the runtime counts a broken transaction and no attempt."""
        self.connection.forget()
        if self._open and self._outage is not None and isinstance(error, Exception):
            self._open = False
            self._transactions.discard(self._part.tp)
            raise BrokerUnavailable(self._outage) from error
        await self._abort()

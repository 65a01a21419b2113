"""Sends batches of records to the leaders of their partitions: idempotent, in order, with a definite answer per
message.

Theory of operation
    Each partition has a `SendQueue` with batches. Records are appended to the last batch until it is full or sent. Each
    node has one task. It takes the first batch of every partition that the node leads, sends them in one request, and
    continues when the response has arrived. Records that arrive meanwhile go into the next request. A partition never
    has more than one batch under way, so retries do not change the order.

    A batch carries the producer id and a sequence number (`ProducerIdentity`), so the server recognises a batch that it
    has stored already. A batch without a response is sent again unchanged until it is answered or expires. From then on
    it is `maybe_stored`.

    The server expects sequence numbers without gaps. If a batch was certainly not stored, its number is used again. If
    that is uncertain, or the server has forgotten our numbers, everything continues from 0 in the next epoch of our
    producer id. The server refuses batches of an older epoch. So a request that is still on its way, on a connection
    that we have closed, cannot be stored after later messages (KIP-360).

    If the server rejects a batch for its content, it is sent again in halves until the bad record is alone.

aiokafka's own producer retries an idempotent batch without end, does not say whether it was sent, and leaves a gap
after a rejected batch, which blocks the partition. We use its record builder, its requests and its connections.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Final

from aiokafka.errors import ClusterAuthorizationFailedError, TopicAuthorizationFailedError
from aiokafka.record import default_records
from aiokafka.record.default_records import DefaultRecordBatchBuilder

from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import (
    BrokerError,
    BrokerRefused,
    BrokerUnavailable,
    OutcomeUnknown,
    PublishError,
    Rejected,
    Unavailable,
    Unroutable,
)
from streamfw_kafka.errors import DRIVER_ERRORS, concerns_message, response_error, translated
from streamfw_kafka.protocol.link import quota_text
from streamfw_kafka.protocol.nodes import Nodes
from streamfw_kafka.protocol.records import KEY_HASHES, Pairs, encoded, value_of
from streamfw_kafka.protocol.requests import InitProducerIdRequest, ProduceRequest
from streamfw_kafka.settings import Compression, Settings

from .batches import Batch, Entry, ProducerIdentity, SendQueue, TargetTopic

log = logging.getLogger("streamfw.kafka")

_REQUEST_BYTES: Final = 8 * 1024 * 1024
_USE: Final = "publishing"
_FOR_EVER: Final = 2**31 - 1
_NO_LIMIT: Final = 2**31 - 1
_CODECS: Final[dict[Compression, int]] = {"none": 0, "gzip": 1, "snappy": 2, "lz4": 3, "zstd": 4}

# Error codes of a produce response (protocol guide, "Error Codes").
_STORED: Final = frozenset({0, 46})  # no error; DUPLICATE_SEQUENCE_NUMBER: an earlier attempt was stored
# Certainly not stored: CORRUPT_MESSAGE, UNKNOWN_TOPIC_OR_PARTITION, NOT_ENOUGH_REPLICAS.
_NOT_YET: Final = frozenset({2, 3, 19})
# May be stored, because the leader may have written the batch before the error: unknown errors, a moving leader,
# timeouts, too few replicas after the write, disk errors, changes of epochs or listeners.
_DOUBTFUL: Final = frozenset({-1, 5, 6, 7, 8, 9, 13, 14, 15, 16, 20, 41, 56, 72, 74, 75, 78, 84, 100})
# The server does not know our sequence numbers: OUT_OF_ORDER_SEQUENCE_NUMBER, INVALID_PRODUCER_EPOCH,
# INVALID_PRODUCER_ID_MAPPING, UNKNOWN_PRODUCER_ID, PRODUCER_FENCED.
_IDENTITY: Final = frozenset({45, 47, 49, 59, 90})
_TOO_LARGE: Final = frozenset({10, 18})  # MESSAGE_TOO_LARGE, RECORD_LIST_TOO_LARGE
_RIGHTS: Final = frozenset({TopicAuthorizationFailedError.errno, ClusterAuthorizationFailedError.errno})


class _Node:
    """A node that leads partitions."""

    __slots__ = ("number", "ready", "waiter")

    def __init__(self, number: int) -> None:
        self.number = number
        self.ready: deque[SendQueue] = deque()
        self.waiter: asyncio.Future[None] | None = None


class Sender:
    """Sends for one connection. Calls `stale` with a topic whose leaders have to be looked up again, and `too_large`
    with a record that its topic does not accept. `too_large` has to answer that record's publisher."""

    def __init__(
        self,
        nodes: Nodes,
        settings: Settings,
        stale: Callable[[TargetTopic], None],
        too_large: Callable[[TargetTopic, Entry, BrokerError], None],
        owner: Supervisor,
    ) -> None:
        self._nodes = nodes
        self._settings = settings
        self._stale = stale
        self._too_large = too_large
        self._loop = asyncio.get_running_loop()
        # Arguments of a batch: format version, codec, not transactional, no producer id yet.
        self._form = (2, _CODECS[settings.compression], 0, -1, -1, 0)
        self._hash, self._mask = KEY_HASHES[settings.partitioner]
        self._request_bytes = min(_REQUEST_BYTES, settings.max_batch or _NO_LIMIT)
        self._tasks = owner.child()
        self._leaders: dict[int, _Node] = {}
        self._identity: ProducerIdentity | None = None
        self._busy: dict[SendQueue, None] = {}  # queues that are active
        self._idle: asyncio.Future[None] | None = None
        self.abandoned = False
        """Whether a caller has given up while something waited to be sent."""

    # -- adding records

    def add(self, target: TargetTopic, entry: Entry, key: bytes | None, body: bytes | None, headers: Pairs) -> None:
        """Append a record to the partition of its key, or to the current one if it has no key.

        Records without a key stay with one partition until its batch is full or sent (KIP-480). So messages that are
        published together share a batch, and over time all partitions get the same share.
        """
        if key is None:
            queue = target.queues[target.sticky]
        else:
            queue = target.queues[(self._hash(key) & self._mask) % len(target.leaders)]
        now = self._loop.time()
        if queue.batches:
            batch = queue.batches[-1]
            if batch.data is None and now < batch.until:
                if self._append(batch, entry, key, body, headers):
                    return
                batch.until = now  # full
                if key is None:
                    target.next_partition()
                    queue = target.queues[target.sticky]
        batch = self._batch(target, now, now + self._settings.publish_timeout)
        if not self._append(batch, entry, key, body, headers):
            batch = self._rebuilt(batch, [entry])
        queue.batches.append(batch)
        if not queue.active:
            queue.active = True
            self._busy[queue] = None
            self._schedule(queue)

    @staticmethod
    def _append(batch: Batch, entry: Entry, key: bytes | None, body: bytes | None, headers: Pairs) -> bool:
        """Append a record, and return whether the batch took it."""
        entries = batch.entries
        try:
            if batch.builder.append(len(entries), None, key, body, headers) is None:
                return False
        except TypeError:  # an `EscapedName`
            return False
        entries.append(entry)
        return True

    def _batch(self, target: TargetTopic, now: float, deadline: float) -> Batch:
        return Batch(DefaultRecordBatchBuilder(*self._form, min(target.limit, self._request_bytes)), now, deadline)

    def _schedule(self, queue: SendQueue) -> None:
        """Schedule the first batch with the node that leads the partition."""
        number = queue.target.leader(queue.partition)
        if number < 0:
            self._pause(queue, BrokerUnavailable(f"Kafka: {queue.target.name}-{queue.partition} has no leader"))
            return
        node = self._leaders.get(number)
        if node is None:
            node = _Node(number)
            self._leaders[number] = node
            self._tasks.repeat(f"publishing to node {number}", partial(self._serve, node), retry=0.05)
        node.ready.append(queue)
        if node.waiter is not None and not node.waiter.done():
            node.waiter.set_result(None)

    # -- sending

    async def _serve(self, node: _Node) -> None:
        while True:
            if not node.ready:
                node.waiter = self._loop.create_future()
                await node.waiter
                node.waiter = None
            if self._settings.linger and not any(len(queue.batches) > 1 for queue in node.ready):
                await asyncio.sleep(self._settings.linger)
            if pause := self._nodes.throttled(node.number, _USE):
                await self._wait_for_quota(node, pause)
                continue
            taken: list[tuple[SendQueue, Batch]] = []
            try:
                identity = self._identity or await self._identified(node)
                self._take(node, identity, taken)
                if taken:
                    await self._send(node, taken)
            except BrokerError as error:
                queues = [queue for queue, _ in taken] or [*node.ready]
                if not taken:
                    node.ready.clear()
                for queue in queues:
                    self._failed(queue, error)
            except Exception as error:  # a bug; publishers must get an answer, and other batches go on
                for queue, batch in taken:
                    batch.maybe_stored |= batch.data is not None
                    self._failed(queue, BrokerUnavailable(f"Kafka: publishing: {error!r}"))
                raise

    async def _wait_for_quota(self, node: _Node, pause: float) -> None:
        """Wait for a part of a throttle. Batches that expire meanwhile were never sent."""
        await asyncio.sleep(min(pause, 0.1))
        for queue in node.ready:
            where = f"{queue.target.name}-{queue.partition}"
            queue.error_before = BrokerUnavailable(f"Kafka: publishing to {where}: {quota_text(pause)}")
        node.ready = deque(queue for queue in node.ready if self._first(queue) is not None)

    async def _identified(self, node: _Node) -> ProducerIdentity:
        """Return the producer id, and ask for one if needed. Each task asks its own node, and the first answer counts
        for all. So a node that does not answer delays only its own partitions."""
        what = "asking for a producer id"
        response = await self._nodes.ask(InitProducerIdRequest(None, _FOR_EVER), what, node=node.number, use=_USE)
        if self._identity is None:
            if response.error_code:
                error = response_error(response.error_code)
                raise translated(error, what) from error
            self._identity = ProducerIdentity(response.producer_id, response.producer_epoch)
        return self._identity

    def start_next_epoch(self) -> None:
        """Continue in the next epoch. A forgotten topic that is found again has sequence numbers from 0. In the same
        epoch, the server would take such a batch for a duplicate."""
        self._end_epoch(self._identity)

    def _take(self, node: _Node, identity: ProducerIdentity, taken: list[tuple[SendQueue, Batch]]) -> None:
        """Take the first batch of each scheduled queue, as many as fit into one request."""
        size = 0
        while node.ready and size < self._request_bytes:
            queue = node.ready.popleft()
            batch = self._first(queue)
            if batch is None:
                continue
            if queue.partition == queue.target.sticky:
                queue.target.next_partition()
            taken.append((queue, batch))
            size += len(batch.data or self._numbered(queue, batch, identity))

    def _numbered(self, queue: SendQueue, batch: Batch, identity: ProducerIdentity) -> bytearray:
        if queue.identity is not identity:
            queue.identity = identity
            queue.sequence = 0
        batch.identity = identity
        batch.sequence = queue.sequence
        batch.builder.set_producer_state(identity.number, identity.epoch, queue.sequence)
        data: bytearray = batch.builder.build()
        batch.data = data
        queue.sequence = (queue.sequence + len(batch.entries)) & 0x7FFFFFFF
        return data

    async def _send(self, node: _Node, taken: list[tuple[SendQueue, Batch]]) -> None:
        """Send one request and handle the response. Raises `BrokerError` without a response, and then the batches are
        marked `maybe_stored` if the request may have arrived."""
        connection = None
        timer = self._loop.call_at(min(batch.deadline for _, batch in taken), self._out_of_time, taken)
        try:
            async with asyncio.timeout_at(max(batch.deadline for _, batch in taken)):
                connection = await self._nodes.connection(node.number, _USE)
                response = await self._nodes.sent(connection, self._request(taken))
        except DRIVER_ERRORS as error:
            what = f"publishing to node {node.number}"
            failure = self._nodes.late(what) if isinstance(error, TimeoutError) else translated(error, what)
            if connection is not None:
                connection.close()
                for _, batch in taken:
                    batch.maybe_stored = True
            raise failure from error
        finally:
            timer.cancel()
        answers = {(topic, answer[0]): answer for topic, answers in response.topics for answer in answers}
        for queue, batch in taken:
            _, code, *rest = answers.get((queue.target.name, queue.partition), (queue.partition, -1))
            self._answered(queue, batch, code, rest[4] if len(rest) > 4 else None)

    def _out_of_time(self, taken: list[tuple[SendQueue, Batch]]) -> None:
        """Answer the publishers of expired batches. The other batches of the request continue to wait."""
        now = self._loop.time()
        for queue, batch in taken:
            if batch.deadline <= now and batch.entries:
                late = self._nodes.late(f"publishing to {queue.target.name}-{queue.partition}")
                self._answer_all(batch, OutcomeUnknown, late)
                batch.entries = []
                batch.maybe_stored = True

    def _request(self, taken: Iterable[tuple[SendQueue, Batch]]) -> ProduceRequest:
        topics: dict[str, list[tuple[int, Any]]] = {}
        for queue, batch in taken:
            topics.setdefault(queue.target.name, []).append((queue.partition, batch.data))
        # The server stops waiting for replicas before our own timeout, so its answer can name the reason.
        return ProduceRequest(None, -1, round(self._settings.request_timeout * 900), list(topics.items()))

    # -- responses

    def _answered(self, queue: SendQueue, batch: Batch, code: int, said: str | None) -> None:
        if code in _STORED:
            queue.batches.popleft()
            queue.pause = 0.0
            for call, _, _ in batch.entries:
                call.left -= 1
                if not call.left and not call.done.done():
                    call.done.set_result(None)
            self._next(queue)
            return
        what = f"publishing to {queue.target.name}-{queue.partition}"
        cause = response_error(code, said)
        error = translated(cause, what)
        error.__cause__ = cause
        if code in _DOUBTFUL or code in _NOT_YET:
            batch.maybe_stored |= code in _DOUBTFUL
            self._failed(queue, error)
        elif code in _IDENTITY:
            queue.batches.popleft()
            self._end_epoch(batch.identity)
            if batch.maybe_stored:
                self._answer_all(batch, OutcomeUnknown, error)
                self._next(queue)
            else:
                self._requeue(queue, batch, batch.entries)
                self._pause(queue, error)
        else:
            self._refused(queue, batch, error, alone=code not in _RIGHTS, too_large=code in _TOO_LARGE)

    def _refused(self, queue: SendQueue, batch: Batch, error: BrokerError, *, alone: bool, too_large: bool) -> None:
        """Handle a rejected batch. `alone`: a single record may be the reason."""
        queue.batches.popleft()
        queue.pause = 0.0
        if batch.maybe_stored and not alone:
            self._answer_all(batch, OutcomeUnknown, error)
            self._end_epoch(batch.identity)
        elif alone and len(batch.entries) > 1:
            self._return_sequence(queue, batch)
            middle = len(batch.entries) // 2
            for half in (batch.entries[middle:], batch.entries[:middle]):
                self._requeue(queue, batch, half)
        else:
            self._return_sequence(queue, batch)
            if too_large and batch.entries:
                self._too_large(queue.target, batch.entries[0], error)
            else:
                self._answer_all(batch, Rejected, error)
        self._next(queue)

    def _requeue(self, queue: SendQueue, batch: Batch, entries: list[Entry]) -> None:
        """Put records of a batch that was not stored back to the front."""
        queue.batches.appendleft(self._rebuilt(batch, entries))

    def _rebuilt(self, batch: Batch, entries: list[Entry]) -> Batch:
        """Build a new closed batch from these records, in place of `batch`. The builder in Python also accepts
        undecodable header names."""
        again = Batch(default_records._DefaultRecordBatchBuilderPy(*self._form, _NO_LIMIT), 0.0, batch.deadline)
        again.until = 0.0
        again.entries = entries
        for index, (_, _, message) in enumerate(entries):
            key, headers = encoded(message)
            again.builder.append(index, None, key, value_of(message.body), headers)
        return again

    def _next(self, queue: SendQueue) -> None:
        if queue.batches:
            self._schedule(queue)
        else:
            self._release(queue)

    def _release(self, queue: SendQueue) -> None:
        # Without a reset of the pause, records without a key would avoid this partition for ever.
        queue.active = False
        queue.pause = 0.0
        queue.error_before = None
        del self._busy[queue]
        if not self._busy:
            self.abandoned = False
        if self._idle is not None and not self._busy and not self._idle.done():
            self._idle.set_result(None)

    # -- failures

    def _failed(self, queue: SendQueue, error: BrokerError) -> None:
        """Handle a batch that could not be sent, or has no definite answer."""
        self._stale(queue.target)
        if error.transient or (isinstance(error, BrokerError) and type(error) is BrokerError):
            self._pause(queue, error)
            return
        batch = queue.batches.popleft()
        self._drop(queue, batch, Rejected if concerns_message(error) else Unavailable, error)
        self._next(queue)

    def _pause(self, queue: SendQueue, error: BrokerError) -> None:
        """Try again after a pause, which doubles up to one second."""
        queue.error_before = error
        queue.pause = min(queue.pause * 2 or 0.05, 1.0)
        if queue.partition == queue.target.sticky:
            queue.target.next_partition()
        self._stale(queue.target)
        end = self._loop.time() + queue.pause * random.uniform(0.5, 1.0)
        self._loop.call_at(min(end, queue.batches[0].deadline), self._after_pause, queue)

    def _after_pause(self, queue: SendQueue) -> None:
        if queue.active and self._first(queue) is not None:
            self._schedule(queue)

    def _first(self, queue: SendQueue) -> Batch | None:
        """Return the first batch that has not expired. If there is none, release the queue and return None."""
        now = self._loop.time()
        while queue.batches:
            batch = queue.batches[0]
            if batch.deadline > now and not queue.target.deleted:
                if not self.abandoned or batch.data is not None or self._drop_abandoned(queue, batch):
                    return queue.batches[0]
                continue
            queue.batches.popleft()
            if queue.target.deleted:
                deleted = BrokerRefused(f"Kafka: topic {queue.target.name!r} does not exist any more")
                self._drop(queue, batch, Unroutable, deleted)
            else:
                late = self._nodes.late(f"publishing to {queue.target.name}-{queue.partition}")
                self._drop(queue, batch, Unavailable, queue.error_before or late)
        self._release(queue)
        return None

    def _drop_abandoned(self, queue: SendQueue, batch: Batch) -> bool:
        """Drop records whose callers have given up from a batch that was never sent. Return whether any records are
        left."""
        waited_for = [entry for entry in batch.entries if not entry[0].done.cancelled()]
        if len(waited_for) < len(batch.entries):
            queue.batches.popleft()
            if waited_for:
                self._requeue(queue, batch, waited_for)
        return bool(waited_for)

    def _drop(self, queue: SendQueue, batch: Batch, kind: type[PublishError], error: BrokerError) -> None:
        """Answer the publishers of a removed batch with an error."""
        self._return_sequence(queue, batch)
        self._answer_all(batch, OutcomeUnknown if batch.maybe_stored else kind, error)

    def _return_sequence(self, queue: SendQueue, batch: Batch) -> None:
        """Use the sequence number of a batch again, so that there is no gap. If the batch may be stored, a new epoch
        begins."""
        if batch.maybe_stored:
            self._end_epoch(batch.identity)
        elif batch.data is not None and batch.identity is queue.identity:
            queue.sequence = batch.sequence

    def _end_epoch(self, identity: ProducerIdentity | None) -> None:
        """Continue in the next epoch, if `identity` is the current one."""
        if identity is not None and identity is self._identity:
            self._identity = identity.next_epoch()

    @staticmethod
    def _answer_all(batch: Batch, kind: type[PublishError], error: BrokerError) -> None:
        for call, index, message in batch.entries:
            failure = kind(str(error), name=message.name, message_id=message.message_id)
            failure.__cause__ = error
            call.answer(index, failure)

    # -- the end

    async def close(self, deadline: float) -> None:
        """Send what is queued, until `deadline` (loop time). The rest is answered with an error."""
        if self._busy:
            self._idle = self._loop.create_future()
            await asyncio.wait([self._idle], timeout=max(0.0, deadline - self._loop.time()))
        await self._tasks.close()
        closed = BrokerUnavailable("Kafka: publishing was closed before the server had answered")
        for queue in self._busy:
            while queue.batches:
                batch = queue.batches.popleft()
                # A batch that is being sent may have arrived.
                batch.maybe_stored |= batch.data is not None
                self._answer_all(batch, OutcomeUnknown if batch.maybe_stored else Unavailable, closed)
            queue.active = False
        self._busy.clear()

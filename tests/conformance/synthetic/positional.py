"""An in-process partitioned log like Kafka's: one of the two synthetic brokers of `tests.conformance.synthetic`.

It is "positional": a group does not acknowledge single messages, but commits one position per partition. That position
is the watermark, the lowest offset that is not settled yet.

It lets the runtime be tested against that model without a server. `PositionalBroker` is the server, and
`PositionalSource` is one consumer. A source's *pump* is the subscriber's loop that fetches messages and runs their
handlers.
"""

import asyncio
import time
import zlib
from collections.abc import Iterable, Sequence

import msgspec

from streamfw.broker import Broker, Capabilities, Connection, Delivery, Health, Settlement, Source, Subscription
from streamfw.brokerkit.watermark import Watermark
from streamfw.errors import (
    BrokerClosed,
    BrokerRefused,
    BrokerUnavailable,
    PartitionRevoked,
    PublishError,
    Rejected,
    SettleError,
    StaleDelivery,
    TooLarge,
    Unroutable,
    Unsupported,
)
from streamfw.message import Outgoing
from streamfw.outcome import Ack, Drop

from .positional_group import Group

MARKER_EVERY = 8
"""Every eighth offset of a partition is a marker without a message. Real logs have such gaps too."""


class PositionalBroker(Broker):
    """A log with `partitions` partitions per topic. Messages are never deleted. Groups have a committed position per
    partition.

    A key belongs to one partition, and a partition to one source of a group. When a source joins or leaves, partitions
    move. The former owner pauses its pump, lets running handlers finish for at most `drain` seconds, commits, and drops
    queued messages. It commits when nothing is in flight, and after `commit_every` settlements. There are no retries,
    releases, delays or dead letters on the server.
    """

    capabilities = Capabilities(
        settlement="positional",
        ordered_by=frozenset({"key", "partition"}),
        prefetch=500,
        max_body=1024 * 1024,
    )

    def __init__(
        self, url: str = "positional://", *, partitions: int = 4, commit_every: int = 100, drain: float = 1.0
    ) -> None:
        super().__init__(url)
        if partitions < 1 or commit_every < 1 or drain < 0:
            raise ValueError(f"{partitions=}, {commit_every=}: at least 1; {drain=}: seconds, zero or more")
        self.partitions = partitions
        self.commit_every = commit_every
        self.drain = drain
        # By topic, then by partition and offset. None is a marker.
        self._logs: dict[str, list[list[Record | None]]] = {}
        self._groups: dict[tuple[str, str], Group[PositionalSource]] = {}  # by topic and group
        self._round_robin = 0  # spreads messages without a key over the partitions

    def new_connection(self) -> Connection:
        return PositionalConnection(self)

    # Faults and queries for tests

    async def revoke(self, name: str, group: str = "default", *, abrupt: bool = False) -> None:
        """Move every partition to the next member, or back to the only one.

        With `abrupt` it happens without warning, as after a session timeout: nothing is paused, drained or committed.
        """
        await self.group(name, group).rebalance(rotate=True, abrupt=abrupt)

    async def cut(self) -> None:
        """End every session. Sources lose their partitions, and their `fetch` raises until they are reopened."""
        for group in self._groups.values():
            for member in list(group.members):
                member.lose_session()
            await group.rebalance()

    def committed(self, name: str, group: str = "default") -> dict[int, int]:
        """Return the committed position per partition."""
        return dict(self.group(name, group).committed)

    # The server's side

    def log(self, name: str) -> list[list[Record | None]]:
        """Return the partitions of the topic `name`, and create it if it is missing."""
        if name not in self._logs:
            self._logs[name] = [[] for _ in range(self.partitions)]
        return self._logs[name]

    def group(self, name: str, group: str) -> Group[PositionalSource]:
        """Return the consumer group `group` of the topic `name`, and create it if it is missing."""
        key = (name, group)
        if key not in self._groups:
            self._groups[key] = Group(self.partitions, self.drain)
        return self._groups[key]

    def has_groups(self, name: str) -> bool:
        return any(topic == name for topic, _ in self._groups)

    def append(self, message: Outgoing, stamp: float) -> None:
        """Append `message` with the timestamp `stamp` to the partition of its key, and wake that partition's owners."""
        if message.key is None:
            self._round_robin += 1
            partition = self._round_robin % self.partitions
        else:
            partition = zlib.crc32(message.key.encode(errors="surrogatepass")) % self.partitions
        log = self.log(message.name)[partition]
        log.append(Record(message, stamp))
        if len(log) % MARKER_EVERY == MARKER_EVERY - 1:
            log.append(None)
        for (name, _), group in self._groups.items():
            if name == message.name and (owner := group.owner.get(partition)) is not None:
                owner.wake()


class Record(msgspec.Struct, frozen=True, gc=False):
    """One message of the log. Its offset is its index."""

    message: Outgoing
    timestamp: float


class PositionalConnection(Connection):
    """A connection to a `PositionalBroker`."""

    def __init__(self, broker: PositionalBroker) -> None:
        self._broker = broker
        self._sources: list[PositionalSource] = []
        self.closed = False

    def require_open(self) -> None:
        if self.closed:
            raise BrokerClosed("this connection to the positional broker was closed")

    async def open(self, subscription: Subscription) -> Source:
        self.require_open()
        for mistake in self._broker.mistakes(subscription):
            raise BrokerRefused(f"{subscription!r}: {mistake}")
        source = PositionalSource(self, self._broker, subscription)
        self._sources.append(source)
        await source.reopen()
        return source

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        self.require_open()
        errors = [self._refusal_of(message) for message in messages]
        timestamp = time.time()
        for message, error in zip(messages, errors, strict=True):
            if error is None:
                self._broker.append(message, timestamp)
        return errors

    def _refusal_of(self, message: Outgoing) -> PublishError | None:
        if not message.kept and not self._broker.has_groups(message.name):
            return Unroutable("nobody has subscribed to it", name=message.name, message_id=message.message_id)
        limit = self._broker.capabilities.max_body
        if limit is not None and len(message.body) > limit:
            reason = f"the body has {len(message.body)} bytes, and the limit is {limit}"
            return TooLarge(reason, name=message.name, message_id=message.message_id)
        if message.delay > 0:
            reason = f"delay={message.delay}: a log has no delayed publishing"
            return Rejected(reason, name=message.name, message_id=message.message_id)
        return None

    async def check(self) -> Health:
        self.require_open()
        return Health(True)

    async def close(self) -> None:
        for source in self._sources:
            await source.close()
        self.closed = True


class Assignment:
    """One partition while it is assigned to a source. Deliveries refer to it, so late settlements are recognised."""

    __slots__ = ("is_owned", "partition", "watermark")

    def __init__(self, partition: int, start: int) -> None:
        self.partition = partition
        self.watermark = Watermark(start)
        self.is_owned = True


class PositionalDelivery(Delivery, gc=False, kw_only=True):
    """A message with its position in the log."""

    assignment: Assignment
    offset: int


class PositionalSource(Source):
    """One member of a consumer group. It reads the partitions that the group assigns to it."""

    def __init__(self, connection: PositionalConnection, broker: PositionalBroker, subscription: Subscription) -> None:
        self._connection = connection
        self._broker = broker
        self._group = broker.group(subscription.name, subscription.group)
        self._log = broker.log(subscription.name)
        self._subscription = subscription
        self._assigned: dict[int, Assignment] = {}  # by partition
        # Unsettled deliveries, by assignment and offset.
        self._in_flight: dict[Assignment, dict[int, PositionalDelivery]] = {}
        self._settled_since_commit = 0  # counts towards `commit_every`
        self._waiter: asyncio.Future[None] | None = None  # what a `fetch` without messages waits for
        self._stopped = False  # `fetch` returns nothing any more
        self._closed = False  # it has left its group for good
        self._session_lost = False  # the group has removed it, and `fetch` raises until `reopen`

    async def reopen(self) -> None:
        self._connection.require_open()
        self._session_lost = False
        if self not in self._group.members:
            self._group.members.append(self)
        await self._group.rebalance()

    # Reading

    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        while True:
            self._connection.require_open()
            if self._stopped:
                return ()
            if self._session_lost:
                raise BrokerUnavailable(f"{self._subscription!r}: the session in the consumer group is over")
            if deliveries := self._read(limit, max_bytes):
                return deliveries
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter

    def _read(self, limit: int, max_bytes: int) -> list[PositionalDelivery]:
        """Read the partitions round-robin, so that each gets its share."""
        deliveries: list[PositionalDelivery] = []
        for partition in list(self._assigned):
            assignment = self._assigned.pop(partition)
            self._assigned[partition] = assignment  # moves it to the end, so the next read starts with another one
            max_bytes -= self._read_partition(assignment, deliveries, limit, max_bytes)
            if len(deliveries) >= limit or max_bytes <= 0:
                break
        return deliveries

    def _read_partition(
        self, assignment: Assignment, deliveries: list[PositionalDelivery], limit: int, max_bytes: int
    ) -> int:
        """Append the partition's available messages to `deliveries`, and return the size of their bodies in bytes.

        Each offset stays open in the watermark until it is settled.
        """
        log = self._log[assignment.partition]
        watermark = assignment.watermark  # its `end` is the next offset to read
        size = 0
        in_flight = self._in_flight[assignment]
        while watermark.end < len(log) and len(deliveries) < limit:
            record = log[watermark.end]
            if record is None:
                watermark.skip(watermark.end + 1)
                continue
            if deliveries and size + len(record.message.body) > max_bytes:
                break
            size += len(record.message.body)
            offset = watermark.end
            watermark.hold(offset)  # the offset stays open until it is settled
            in_flight[offset] = self._make_delivery(record, assignment, offset)
            deliveries.append(in_flight[offset])
        return size

    def _make_delivery(self, record: Record, assignment: Assignment, offset: int) -> PositionalDelivery:
        message = record.message
        lanes = {"key": message.key, "partition": assignment.partition, None: None}
        return PositionalDelivery(
            name=message.name,
            body=message.body,
            message_id=message.message_id,
            key=message.key,
            timestamp=record.timestamp,
            raw_headers=message.headers,
            lane=lanes[self._subscription.ordered_by],
            assignment=assignment,
            offset=offset,
        )

    def wake(self) -> None:
        """Wake a fetch, because there may be a message or a reason to end."""
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    # Settling

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        self._connection.require_open()
        for settlement in settlements:
            if not isinstance(settlement.outcome, Ack | Drop):
                raise Unsupported(f"a log cannot settle with {settlement.outcome!r}: it only moves on")
        errors = [error for settlement in settlements if (error := self._resolve(settlement.delivery)) is not None]
        for assignment in self._assigned.values():
            # Or nothing of this partition is in flight.
            if self._settled_since_commit >= self._broker.commit_every or not assignment.watermark.open:
                self._commit(assignment)
        if self._settled_since_commit >= self._broker.commit_every:
            self._settled_since_commit = 0
        return errors

    def _resolve(self, delivery: Delivery) -> SettleError | None:
        """Mark `delivery` as settled. Return an error if its partition is lost, or if it was settled before."""
        assert isinstance(delivery, PositionalDelivery)
        assignment = delivery.assignment
        if not assignment.is_owned:
            return PartitionRevoked(delivery, f"partition {assignment.partition} was taken away before it was settled")
        if not assignment.watermark.resolve(delivery.offset):
            return StaleDelivery(delivery, "settled already")
        del self._in_flight[assignment][delivery.offset]
        self._settled_since_commit += 1
        return None

    def _commit(self, assignment: Assignment) -> None:
        """Commit the watermark of a partition, but never a lower position than before.

        Only the owner commits: `give_up` does so before the partition moves.
        """
        committed = self._group.committed
        committed[assignment.partition] = max(assignment.watermark.position, committed.get(assignment.partition, 0))

    async def flush(self, deadline: float) -> None:
        self._connection.require_open()
        for assignment in self._assigned.values():
            self._commit(assignment)

    # Rebalancing

    def take_on(self, partition: int, start: int) -> None:
        """Start reading `partition` at the position `start`."""
        assignment = Assignment(partition, start)
        self._assigned[partition] = assignment
        self._in_flight[assignment] = {}
        self.wake()

    async def give_up(self, partitions: Iterable[int], drain: float, abrupt: bool) -> None:
        """Give up those of `partitions` that this source owns.

        Unless the change is `abrupt`: pause the pump, let running handlers finish for at most `drain` seconds, commit,
        and drop queued messages.
        """
        pump = self._subscription.pump
        if not abrupt:
            pump.hold()  # pauses it
            await pump.quiesce(drain, self.holds_back)  # waits for the running handlers
        for partition in partitions:
            self._unassign(partition, commit=not abrupt)
        if not abrupt:
            pump.release(drop=lambda delivery: delivery.lost)  # resumes it

    def holds_back(self, delivery: Delivery) -> bool:
        """Return whether `delivery` keeps a later, settled offset of its partition from being committed."""
        assert isinstance(delivery, PositionalDelivery)
        return delivery.assignment.is_owned and delivery.assignment.watermark.behind(delivery.offset)

    def _unassign(self, partition: int, commit: bool) -> None:
        """Stop owning `partition`, and mark its unsettled deliveries as lost."""
        assignment = self._assigned.pop(partition, None)
        if assignment is None:
            return
        if commit:
            self._commit(assignment)
        assignment.is_owned = False
        for delivery in self._in_flight.pop(assignment).values():
            delivery.lost = True

    def lose_session(self) -> None:
        """Record that the group has removed this source. Nothing can be committed any more."""
        self._session_lost = True
        self._leave_group(commit=False)

    def _leave_group(self, commit: bool) -> None:
        if self in self._group.members:
            self._group.members.remove(self)
        for partition in list(self._assigned):
            self._unassign(partition, commit)
        for partition in [partition for partition, owner in self._group.owner.items() if owner is self]:
            del self._group.owner[partition]
        self.wake()

    # Stopping

    async def stop(self) -> None:
        self._stopped = True
        self.wake()

    async def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        self._stopped = True
        self._leave_group(commit=True)
        await self._group.rebalance()

    def health(self) -> Health:
        if self._closed or self._session_lost:
            return Health(False, "closed" if self._closed else "the session in the consumer group is over")
        return Health(True, f"partitions {sorted(self._assigned)}")

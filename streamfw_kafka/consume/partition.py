"""An owned partition for one epoch, from its assignment to its loss, and the deliveries that come from it."""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from aiokafka import TopicPartition

from streamfw.broker import Delivery
from streamfw.brokerkit.watermark import Watermark
from streamfw.contracts.logs import ONLY_FOR, is_for
from streamfw.message import EXPIRES, NO_HEADERS, ORIGIN_OFFSET, ORIGIN_PARTITION, REPLY_TO, TOMBSTONE, Headers
from streamfw_kafka.admin.group_status import SELECTIVE
from streamfw_kafka.protocol.attempts import AttemptNotes
from streamfw_kafka.protocol.epochs import NO_EPOCH, Trail
from streamfw_kafka.protocol.finished import MOST, TEXTS, finished_in, finished_word, offsets_within
from streamfw_kafka.protocol.records import key_of, message_id_in, visible_headers

Maker = Callable[["OwnedPartition", Iterable[Any]], "list[KafkaDelivery]"]

UNKNOWN = -1


class OwnedPartition:
    """A partition that this member owns, for one epoch. Each delivery refers to it, so a late settlement sees at once
    whether the epoch is over (`live`).

    - `mark`: which offsets are open.
    - `committed`: the offset that the group has committed, as far as we know (-1: none). `sent`: the highest offset
      that we tried to commit, because a commit that timed out may have arrived.
    - `gaps`: how many offsets had no message (transaction markers, compacted records).
    - `low`: the position when it was last computed.
    - `blocking`: the oldest open offset when it was last checked (-1: none), and `since` when (seconds since 1970).
    - `asked`: how many commits of it are under way. `bound`: a transaction is committing it, so nothing else may.
    - `shut`: it must not be read further, whatever its limits say.
    - `told`, `told_at`, `told_done`: the facts of the last commit, its time, and `done_behind` at that time.
    - `finished`: which offsets were finished before this epoch, as a digit per offset from `start` on (0: finished).
    - `due`: in a retry topic, when the waiting messages may run (milliseconds since 1970), as a heap.
    - `letters`: the deliveries that were just made include a requeued dead letter.
    - `notes`: the attempts of its unfinished messages.
    - `trail`: the leader epoch of its last fetched batch. `told_epoch`: that epoch at the last commit.
    - `unsure`: the offset of a transaction that may have been committed (-1: none). A lower commit would undo it.
    - `topic_id`: see `recreated`. `pattern_word`: see `new_topics`. Both may be empty.
    - `first_time`: when the record at offset 0 was published, if this epoch has read it.
    """

    __slots__ = (
        "asked", "blocking", "bound", "committed", "due", "epoch", "finished", "first_time", "gaps", "letters", "live",
        "low", "mark", "notes", "pattern_word", "sent", "shut", "since", "start", "told", "told_at", "told_done",
        "told_epoch", "topic_id", "tp", "trail", "unsure",
    )  # fmt: skip

    def __init__(
        self, tp: TopicPartition, start: int, committed: int, epoch: int, text: str = "", holder: str = ""
    ) -> None:
        self.tp = tp
        self.start = start
        self.epoch = epoch
        self.mark = Watermark(start)
        self.committed = committed
        self.sent = committed
        self.low = start
        self.blocking = UNKNOWN
        self.since = 0.0
        self.told = ""
        self.told_at = 0.0
        self.told_done = 0
        self.finished = finished_in(text, start)
        self.notes = AttemptNotes(text, start, holder)
        self.trail = Trail(text, start)
        self.told_epoch = NO_EPOCH
        self.unsure = UNKNOWN
        self.topic_id = text.partition(" topic=")[2].partition(" ")[0]
        self.pattern_word = ""
        self.first_time: int | None = None
        self.gaps = 0
        self.live = True
        self.shut = False
        self.bound = False
        self.letters = False
        self.asked = 0
        self.due: list[int] = []

    def continue_from(self, old: OwnedPartition, lost: int) -> None:
        """Keep what `old` knew about the offsets before `lost`. From there on, the partition has other records."""
        if self.start < lost:
            self.finished = old.finished_digits()[: lost - self.start]
            self.notes.by_offset = {at: note for at, note in old.notes.by_offset.items() if at < lost}
            self.notes.suspects = {at for at in old.notes.suspects if at < lost}
            self.notes.changes += 1
        self.unsure = min(old.unsure, lost)

    def hold(self, records: Sequence[Any]) -> None:
        """Mark the offsets of these records as open."""
        mark = self.mark
        first = records[0].offset
        count = len(records)
        gap = first - mark.end
        if records[-1].offset - first == count - 1:
            mark.hold(first, count)
        else:
            for record in records:
                mark.hold(record.offset)
            gap += records[-1].offset - first - count + 1
        self.gaps += gap

    def was_finished(self, offset: int) -> bool:
        """Return whether a message was finished before this epoch."""
        index = offset - self.start
        return self.finished[index : index + 1] == "0"

    def without_finished(self, deliveries: Sequence[KafkaDelivery]) -> list[KafkaDelivery]:
        """Return the deliveries that were not finished before this epoch. The others count as settled."""
        left: list[KafkaDelivery] = []
        for delivery in deliveries:
            if self.was_finished(delivery.offset):
                self.mark.resolve(delivery.offset)
            else:
                left.append(delivery)
        if self.mark.end - self.start >= len(self.finished):
            self.finished = ""
        return left

    def meet_letter(self) -> bool:
        """Note that a record has the header `ONLY_FOR`. Returns True."""
        self.letters = True
        return True

    def without_foreign(self, deliveries: Sequence[KafkaDelivery], group: str) -> list[KafkaDelivery]:
        """Return the deliveries except the requeued letters of other groups, which count as settled."""
        self.letters = False
        foreign = {one.offset for one in deliveries if one.may_ask and not is_for(one, group)}
        self.mark.resolve_all(sorted(foreign))
        return [one for one in deliveries if one.offset not in foreign]

    def restore_attempts(self, deliveries: Sequence[KafkaDelivery]) -> None:
        """Continue the count of messages that a former owner has tried."""
        for delivery in deliveries:
            if (note := self.notes.by_offset.get(delivery.offset)) is not None:
                delivery.attempt = max(delivery.attempt, note.used + 1)
                delivery.last_error = note.error or delivery.last_error

    @property
    def done_behind(self) -> int:
        """The number of finished offsets behind the position."""
        mark = self.mark
        count = mark.end - mark.position - mark.open
        return count + self._not_read().count("0") if self.finished else count

    def _not_read(self) -> str:
        """Return the part of `finished` that has not been read yet."""
        return self.finished[self.mark.end - self.start :]

    def finished_digits(self) -> str:
        """Return a digit per offset from the position on (0: finished)."""
        digits = self.mark.pattern(MOST)
        return digits + self._not_read() if len(digits) == self.mark.window else digits

    def position(self, read_to: int | None) -> int:
        """Return the offset that may be committed. If nothing is open, that is where reading continues, behind
        transaction markers, so that a group that has handled everything has a lag of 0."""
        mark = self.mark
        if read_to is not None and not mark.open and read_to > mark.end:
            self.gaps += read_to - mark.end
            mark.skip(read_to)
        self.low = mark.position
        return self.low

    def full(self, open_limit: int, window_limit: int) -> bool:
        """Return whether the partition must not be read further for now."""
        mark = self.mark
        if mark.open >= open_limit or self.shut:
            return True
        if mark.end - self.low < window_limit:
            return False
        self.low = mark.position
        return mark.end - self.low >= window_limit

    def look(self, now: float) -> None:
        """Note the oldest open offset, and since when it has been that."""
        low = self.mark.position if self.mark.open else UNKNOWN
        if low != self.blocking:
            self.blocking = low
            self.since = now

    def facts(self, done: int = 0, position: int = UNKNOWN, room: int = TEXTS[0]) -> str:
        """Return the facts that are stored beside a committed offset; see `group_status.Facts`. `done` of the open
        messages count as settled, by a transaction that commits `position`. The text has at most `room` characters."""
        if not room:
            return ""
        position = position if done else self.mark.position
        known = f"open={self.mark.open - done} read={self.mark.end} {SELECTIVE}{self.pattern_word}"
        if self.topic_id:
            known += f" topic={self.topic_id}"
        if self.due:
            known += f" due={-(-self.due[0] // 1000)}"
        known += f"{self.trail.word(position)} {self.notes.words(position, room // 2)}"
        if done:
            return known
        if self.blocking != UNKNOWN:
            known += f" since={int(self.since)}"
        if self.done_behind:
            digits = self.finished_digits()
            word = finished_word(position, digits)
            if len(known) + len(word) >= room:
                word = finished_word(position, digits[: offsets_within(room - len(known))])
            known += f" {word}"
        return known

    def is_still_ours(self, committed: int, left: int) -> bool:
        """Return whether nobody else has committed since we lost this partition. `left`: the value of `committed` when
        the group was asked, because a transaction may have committed more since."""
        return self.live and left <= committed <= self.sent

    def __repr__(self) -> str:
        return f"Part({self.tp.topic}-{self.tp.partition}, epoch {self.epoch}, from {self.start})"


class KafkaDelivery(Delivery, gc=False):
    """A record as a delivery. The key's text, the message id and the time are computed when they are first used,
    because together they would cost as much as everything else.

    - `raw_key`, `published`: the record's key and time (milliseconds since 1970).
    - `identity`: the message id, once it is known.

    The inherited fields are repeated to make them positional, which is cheaper than keywords.
    """

    name: str
    body: Any
    raw_headers: Any
    lane: Hashable | None
    bundle: Hashable | None
    may_ask: bool
    may_expire: bool
    offset: int
    raw_key: bytes | None
    published: int
    part: OwnedPartition
    place: Mapping[str, str] | None = None
    identity: str | None = None

    @property
    def partition(self) -> int:
        """The number of the record's partition."""
        partition: int = self.part.tp.partition
        return partition

    @property
    def headers(self) -> Headers:
        """See `Message.headers`. Leaves out streamfw's own headers."""
        raw = self.raw_headers
        if type(raw) is not Headers:
            self.identity = self.message_id
            raw = visible_headers(raw)
            self.raw_headers = raw
        return raw

    if not TYPE_CHECKING:  # type checkers see the fields of `Message`

        @property
        def message_id(self) -> str:
            """The publisher's message id, or one made from topic, partition and offset."""
            if self.identity is None:
                raw = self.raw_headers
                self.identity = message_id_in(() if type(raw) is Headers else raw, self.part.tp, self.offset)
            return self.identity

        @property
        def key(self) -> str | None:
            """The key as text. Bytes that are not UTF-8 become surrogate escapes."""
            return key_of(self.raw_key)

        @property
        def timestamp(self) -> float:
            """When the record was published, or appended if the topic says so, in seconds since 1970. Records of
            the oldest message format have no time."""
            return (self.published or 0) / 1000

    def id_is_position(self) -> bool:
        """See `Delivery.id_is_position`."""
        return self.message_id == "-".join((self.name, *self.origin_headers().values()))

    def origin_headers(self) -> Mapping[str, str]:
        """See `Delivery.origin_headers`."""
        if self.place is not None:  # it came through the retry topic
            return self.place
        return {ORIGIN_PARTITION: str(self.partition), ORIGIN_OFFSET: str(self.offset)}


def maker_of(order: str | None, bundled: bool) -> Maker:
    """Return the function that makes deliveries from records, for this order, and bundled by partition or not.

    It is a single comprehension, because this cost occurs for every message. The deliveries keep no
    reference to the records: the garbage collector tracks records but not deliveries, and keeping a thousand of them
    cost 0.25 us each.
    """
    by_key = order == "key"  # the raw key, which needs no decoding

    def make(part: OwnedPartition, records: Iterable[Any]) -> list[KafkaDelivery]:
        name = part.tp.topic
        lane = part.tp if order == "partition" else None
        bundle = part.tp if bundled else None
        return [
            KafkaDelivery(
                name,
                TOMBSTONE if (value := r.value) is None else value,
                (pairs := r.headers) or NO_HEADERS,
                r.key if by_key else lane,
                bundle,
                ((ONLY_FOR in (names := dict(pairs)) and part.meet_letter()) or REPLY_TO in names) if pairs else False,
                EXPIRES in names if pairs else False,
                r.offset,
                r.key,
                r.timestamp,
                part,
            )
            for r in records
        ]

    return make

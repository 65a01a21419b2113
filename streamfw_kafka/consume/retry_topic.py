"""Retries after long pauses, through a separate topic.

A message that waits an hour for its next attempt must not hold back its partition for an hour. So the message is
published to the group's retry topic, with its next attempt and the time of it. When that is confirmed, the original is
settled. The group also reads its retry topic. Messages that arrive too early wait in memory, and their offsets stay
open, so the next owner of the partition reads them again.

A partition is not read further while too many messages wait, but a pause of an hour must not delay a pause of a minute.
So if there is more to read, `LongPauseRewriter` writes messages with long pauses again at the end of the topic and
settles their old offsets. Because each time costs a copy, it writes at most `PACE` messages per second. With very many
waiting messages, a retry may therefore be late, but never early.

The server deletes records after the topic's retention, whether or not they wait. So a message is also written again
when half of the retention has passed.

The headers for attempt and time count only in this topic. Elsewhere, any publisher could forge them.
"""

from __future__ import annotations

import heapq
import logging
import math
import time
from collections.abc import Iterable, Sequence
from typing import Final, TypeAlias

from streamfw.broker import Delivery, Settlement
from streamfw.brokerkit.patterns import RETRY_ATTEMPT
from streamfw.errors import BrokerError, BrokerUnavailable, PublishError, Unsupported
from streamfw.message import LAST_ERROR, ORIGIN_OFFSET, ORIGIN_PARTITION, Headers, Outgoing
from streamfw.outcome import Ack, Drop, Retry
from streamfw.util.printable import one_line
from streamfw_kafka.protocol.records import NOT_BEFORE, number_in
from streamfw_kafka.publish.publisher import size_of

from .joining import GroupJoiner
from .membership import Membership
from .partition import KafkaDelivery, OwnedPartition
from .retention import ASSUMED

__all__ = [
    "ADDED",
    "ATTEMPT",
    "NOT_BEFORE",
    "PUBLISHED",
    "LongPauseRewriter",
    "RetryWriter",
    "Waiting",
    "restore_copy",
    "retry_copy",
]

log = logging.getLogger("streamfw.kafka")

ATTEMPT: Final = RETRY_ATTEMPT
PUBLISHED: Final = "streamfw-published"
ADDED: Final = 400
"""The size of the headers that a copy has in addition, in bytes, at most. The text of its error is not included."""
PACE: Final = 500
"""The number of messages per second that may be written again."""
SOON: Final = 10.0
"""Pauses that end within this number of seconds are not written again."""
_OURS: Final = frozenset({ATTEMPT, LAST_ERROR, NOT_BEFORE, PUBLISHED, ORIGIN_PARTITION, ORIGIN_OFFSET})
_Entry: TypeAlias = "tuple[int, int, KafkaDelivery, int]"
"""When a delivery may run, a serial number, the delivery, and when its record was written (milliseconds since 1970)."""


def retry_copy(delivery: KafkaDelivery, topic: str, retry: Retry) -> Outgoing:
    """Return the message for the retry topic: the same id, key, body and headers, with the next attempt and its
    time."""
    when = round((time.time() + (retry.after or 0.0)) * 1000)
    return _copy(delivery, topic, delivery.attempt + retry.counted, when)


def _copy(delivery: KafkaDelivery, topic: str, attempt: int, when: int) -> Outgoing:
    """Return the message for the retry topic. It may run at `when` (milliseconds since 1970)."""
    told: dict[str, str | bytes] = {
        ATTEMPT: str(attempt),
        NOT_BEFORE: str(when),
        PUBLISHED: str(delivery.published),
        **delivery.origin_headers(),
    }
    if delivery.last_error:
        told[LAST_ERROR] = _error_of(delivery)
    return Outgoing(
        name=topic,
        body=delivery.body,
        message_id=delivery.message_id,
        key=delivery.key,
        headers=delivery.headers.merged(told),
        stored=True,
    )


def _error_of(delivery: Delivery) -> bytes:
    return delivery.last_error.encode("utf-8", "replace")


def restore_copy(delivery: KafkaDelivery, name: str) -> int:
    """Turn a delivery of the retry topic into one of the topic `name`, with its attempt. Return when it may run
    (milliseconds since 1970)."""
    headers = delivery.headers
    places = ((each, number_in(headers, each, -1)) for each in (ORIGIN_PARTITION, ORIGIN_OFFSET))
    delivery.name = name
    delivery.attempt = number_in(headers, ATTEMPT, 1)
    delivery.last_error = one_line((headers.raw(LAST_ERROR) or b"")[:2000].decode("utf-8", "replace"))
    delivery.raw_headers = Headers.of(tuple(pair for pair in headers.pairs if pair[0] not in _OURS))
    delivery.published = number_in(headers, PUBLISHED, 0) or delivery.published
    delivery.place = {each: str(number) for each, number in places if number >= 0}
    return number_in(headers, NOT_BEFORE, 0)


class RetryWriter:
    """Publishes the retries of settlements to the retry topic."""

    def __init__(self, opening: GroupJoiner) -> None:
        self._opening = opening
        self._subscription = opening.subscription
        self._settings = opening.settings
        self._sent: set[tuple[OwnedPartition, int]] = set()  # already published by a settlement that is being repeated
        self._has_warned = False

    async def write(self, settlements: Sequence[Settlement]) -> None:
        """Handle settlements that are not plain acknowledgements. Unsupported ones are refused before anything is done,
        and retries are published before anything is settled. After an error, the whole group of settlements is
        repeated."""
        retry = self._opening.retry_name
        again: list[tuple[KafkaDelivery, Retry]] = []
        for settlement in settlements:
            delivery = settlement.delivery
            outcome = settlement.outcome
            if isinstance(outcome, Retry) and retry is not None:
                assert isinstance(delivery, KafkaDelivery)
                if delivery.part.live and (delivery.part, delivery.offset) not in self._sent:
                    again.append((delivery, outcome))
            elif not isinstance(outcome, Ack | Drop):
                raise Unsupported(f"Kafka cannot settle with {outcome!r}: a log only moves on")
        if again and retry is not None:
            await self._publish_retries(again, retry)
        self._sent.clear()

    async def _publish_retries(self, again: Sequence[tuple[KafkaDelivery, Retry]], topic: str) -> None:
        self._warn_of_retention(topic, max(outcome.after or 0.0 for _, outcome in again))
        answers = await self._opening.publish([retry_copy(delivery, topic, outcome) for delivery, outcome in again])
        failed: PublishError | None = None
        for (delivery, _), error in zip(again, answers or [None] * len(again), strict=True):
            if error is None:
                self._sent.add((delivery.part, delivery.offset))
            else:
                failed = error
        if failed is not None:
            raise BrokerUnavailable(f"{self._subscription!r}: publishing to its retry topic: {failed}") from failed

    def _warn_of_retention(self, topic: str, pause: float) -> None:
        retention = self._opening.retry_retention
        if self._has_warned or pause < (ASSUMED if retention is None else retention):
            return
        self._has_warned = True
        log.warning(
            "%r: a pause of %g s needs a longer retention of %r, which is %s. The retry is written again in time while "
            "the subscriber runs, but a stop of half the retention can lose it; set retention.ms well above the pause",
            self._subscription, pause, topic,
            "unknown without the right DescribeConfigs" if retention is None else f"{retention:g} s",
        )  # fmt: skip

    def can_retry(self, delivery: Delivery) -> bool:
        """See `Source.can_retry`. A copy has additional headers, and the retry topic has a size limit. With compression
        the size is unknown."""
        limit = self._opening.retry_limit
        most = self._settings.max_batch
        size = size_of(delivery) + ADDED + len(_error_of(delivery))
        if most is not None and size > most:
            return False
        if limit is None or self._settings.compression != "none":
            return True
        return size <= limit


class Waiting:
    """Deliveries of the retry topic that wait for their time. `name` is the topic that they were first published to,
    and `bytes` the total size of their bodies."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._heap: list[_Entry] = []
        self._count = 0
        self.bytes = 0
        self._oldest = math.inf  # no waiting record was written before this time

    def __len__(self) -> int:
        return len(self._heap)

    def take(self, deliveries: Iterable[KafkaDelivery], now: float) -> list[KafkaDelivery]:
        """Keep the deliveries that have to wait, and return the others."""
        due: list[KafkaDelivery] = []
        for delivery in deliveries:
            written = delivery.published
            when = restore_copy(delivery, self._name)
            if when <= now * 1000:
                due.append(delivery)
            else:
                self._push(delivery, when, written)
        return due

    def first_due(self, now: float) -> KafkaDelivery | None:
        """Return a delivery whose time has come, and leave it here."""
        if self._heap and self._heap[0][0] <= now * 1000 and self._heap[0][2].part.live:
            return self._heap[0][2]
        return None

    def due(self, now: float) -> list[KafkaDelivery]:
        """Return the deliveries whose time has come."""
        found: list[KafkaDelivery] = []
        while self._heap and self._heap[0][0] <= now * 1000:
            delivery = heapq.heappop(self._heap)[2]
            heapq.heappop(delivery.part.due)  # the same one, because both heaps have the same order
            self.bytes -= len(delivery.body)
            if delivery.part.live:
                found.append(delivery)
        return found

    def take_out(self, part: OwnedPartition, most: int, *, first: bool) -> list[tuple[KafkaDelivery, int]]:
        """Remove half of the long pauses of a partition, at most `most`, and return them with their times (milliseconds
        since 1970). `first`: those with the lowest offsets. Otherwise: the longest pauses."""
        soon = (time.time() + SOON) * 1000
        long = [entry for entry in self._heap if entry[2].part is part and entry[0] > soon]
        long.sort(key=lambda entry: entry[2].offset if first else -entry[0])
        return self._remove(long[: min(most, (len(long) + 1) // 2)])

    def take_old(self, before: float, most: int) -> list[tuple[KafkaDelivery, int]]:
        """Like `take_out`, for the records that were written before this time (seconds since 1970)."""
        if self._oldest >= before * 1000:
            return []
        return self._remove([entry for entry in self._heap if entry[3] < before * 1000][:most])

    def _remove(self, taken: Sequence[_Entry]) -> list[tuple[KafkaDelivery, int]]:
        counts = {entry[1] for entry in taken}
        self._keep([entry for entry in self._heap if entry[1] not in counts])
        for part in {entry[2].part for entry in taken}:
            part.due = sorted(entry[0] for entry in self._heap if entry[2].part is part)
        return [(delivery, when) for when, _, delivery, _ in taken]

    def put_back(self, delivery: KafkaDelivery, when: int) -> None:
        """Let a delivery wait again, if its partition is still ours. Its record then counts as old."""
        if delivery.part.live:
            self._push(delivery, when, 0)

    def forget_lost(self) -> None:
        """Drop the deliveries of partitions that have moved."""
        self._keep([entry for entry in self._heap if entry[2].part.live])

    def clear(self) -> None:
        """Drop all deliveries."""
        self._keep([])

    def _push(self, delivery: KafkaDelivery, when: int, written: int) -> None:
        self._oldest = min(self._oldest, written)
        self._count += 1
        self.bytes += len(delivery.body)
        heapq.heappush(self._heap, (when, self._count, delivery, written))
        heapq.heappush(delivery.part.due, when)

    def _keep(self, entries: list[_Entry]) -> None:
        self._heap = entries
        heapq.heapify(self._heap)
        self.bytes = sum(len(delivery.body) for _, _, delivery, _ in entries)
        self._oldest = min((entry[3] for entry in entries), default=math.inf)


class LongPauseRewriter:
    """Writes messages with long pauses again at the end of the retry topic, if its partitions are full and have more to
    read, or before the retention removes the messages."""

    def __init__(self, waiting: Waiting, opening: GroupJoiner) -> None:
        self._waiting = waiting
        self._opening = opening
        self._rest = 0.0  # no room is made before this time (monotonic clock)
        self._next_renewal = 0.0  # when old records are looked for again, because that reads all waiting messages
        self._rebalances = 0  # number of rebalances when lost deliveries were last dropped

    def look(self, group: Membership) -> None:
        """Check the partitions of the retry topic before each read. They are also not read further while too many bytes
        wait in memory."""
        waiting = self._waiting
        settings = self._opening.settings
        if self._rebalances != group.rebalances:
            self._rebalances = group.rebalances
            waiting.forget_lost()
        shut = waiting.bytes >= self._opening.subscription.max_bytes
        for tp, part in group.parts.items():
            if tp.topic != self._opening.retry_name:
                continue
            part.shut = shut
            if (
                part.full(settings.open_limit, settings.window_limit)
                and group.committer.writing is None
                and time.monotonic() >= self._rest
                and group.consumer.buffered(tp)
            ):
                wide = part.mark.window >= settings.window_limit
                self._begin(group, waiting.take_out(part, 2 * PACE, first=wide))
        if waiting and group.committer.writing is None and time.monotonic() >= self._next_renewal:
            self._next_renewal = time.monotonic() + 1.0
            retention = self._opening.retry_retention
            half = (ASSUMED if retention is None else retention) / 2
            self._begin(group, waiting.take_old(time.time() - half, PACE))

    def _begin(self, group: Membership, taken: Sequence[tuple[KafkaDelivery, int]]) -> None:
        if taken:
            self._rest = max(self._rest, time.monotonic()) + len(taken) / PACE
            group.committer.writing = group.chores.spawn("rewriting long pauses", self._write(group, taken))

    async def _write(self, group: Membership, taken: Sequence[tuple[KafkaDelivery, int]]) -> None:
        """Write these messages again. Those that cannot be written keep waiting at their old offsets."""
        copies = [_copy(delivery, delivery.part.tp.topic, delivery.attempt, when) for delivery, when in taken]
        answers: Sequence[PublishError | None] | Sequence[BrokerError]
        try:
            answers = await self._opening.publish(copies) or [None] * len(copies)
        except BrokerError as error:
            answers = [error] * len(copies)
        finally:
            group.committer.writing = None
        for (delivery, when), answer in zip(taken, answers, strict=True):
            if answer is None:
                delivery.part.mark.resolve(delivery.offset)
            else:
                self._waiting.put_back(delivery, when)
        if failed := [answer for answer in answers if answer is not None]:
            log.info("%r: %d messages cannot be written again: %s", self._opening.subscription, len(failed), failed[0])

"""Notices that a partition has lost records that were read, also after it has grown again (KIP-320).

Theory of operation
    Each batch has the *leader epoch* in which it was written. A partition loses records only when it gets a new leader
    or its leader starts again, and both begin a higher epoch. So a reader remembers the epoch of its last batch. While
    later batches have the same epoch, nothing is lost. If a batch has another epoch, or if none arrives, the reader
    asks the leader where that epoch ends. Offsets from there on belong to other records than those that it has read.

    A group stores its `Trail` in the text beside each committed offset, because aiokafka's commits have no field for an
    epoch. The word has the committed offset, the epoch, and the end of the last fetched batch:

        epoch=5090:3:5100
"""

from __future__ import annotations

import logging
import re
import struct
import time
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final, TypeAlias

from aiokafka import TopicPartition
from aiokafka.errors import IncompatibleBrokerVersion, OffsetOutOfRangeError
from aiokafka.protocol.api import Response
from aiokafka.protocol.types import Array, Int16, Int32, Int64, Schema, String

from streamfw.errors import BrokerRefused
from streamfw_kafka.errors import response_error

from .nodes import by_topic
from .requests import FetchRequest, Request, RequestStruct

log = logging.getLogger("streamfw.kafka")

NO_EPOCH: Final = -1
IDLE = 5.0  # seconds between two questions about a partition without new records
Send: TypeAlias = Callable[[Any], Awaitable[Any]]

_FETCH: Final = 1  # an API key
_HEAD: Final = struct.Struct(">qiib6xi")  # of a batch: first offset, length, epoch, format, distance to its last offset
_BEFORE_LENGTH: Final = 12  # bytes of a batch that its length does not count
_WORD: Final = re.compile(r"(?:^| )epoch=([0-9]{1,18}):([0-9]{1,9}):([0-9]{1,18})(?: |$)")
_TEXT: Final = String("utf-8")


class _Answer(Response):  # type: ignore[misc, unused-ignore]  # no types in every version of aiokafka
    API_KEY = 23
    API_VERSION = 3
    _ROWS = Array(("error_code", Int16), ("partition", Int32), ("leader_epoch", Int32), ("end_offset", Int64))
    SCHEMA = Schema(("throttle_time_ms", Int32), ("topics", Array(("topic", _TEXT), ("partitions", _ROWS))))


class _Question(RequestStruct):  # type: ignore[misc, unused-ignore]
    API_KEY = 23
    API_VERSION = 3
    RESPONSE_TYPE = _Answer
    _ROWS = Array(("partition", Int32), ("current_leader_epoch", Int32), ("leader_epoch", Int32))
    SCHEMA = Schema(("replica_id", Int32), ("topics", Array(("topic", _TEXT), ("partitions", _ROWS))))


class _OffsetForLeaderEpoch(Request[_Question]):  # type: ignore[misc, unused-ignore]
    """Version 3 (Kafka 2.3) is the first for consumers. It needs no other right than reading does."""

    API_KEY = 23

    def __init__(self, epochs: Mapping[TopicPartition, int]) -> None:
        self._rows = by_topic((tp, (tp.partition, NO_EPOCH, epoch)) for tp, epoch in epochs.items())

    def build(self, request_struct_class: type[_Question]) -> _Question:
        return request_struct_class(-1, self._rows)


def last_batch(data: bytes) -> tuple[int, int]:
    """Return the epoch and the end of the last whole batch in a fetch response. Old message formats have no epoch."""
    found = (NO_EPOCH, 0)
    at = 0
    size = len(data)
    while at + _HEAD.size <= size:
        first, length, epoch, magic, distance = _HEAD.unpack_from(data, at)
        at += _BEFORE_LENGTH + length
        if length <= 0 or at > size:
            break
        if magic >= 2:
            found = epoch, first + distance + 1
    return found


async def lost_from(send: Send, read: Mapping[TopicPartition, tuple[int, int]]) -> dict[TopicPartition, int]:
    """Return the first lost offset of the partitions that have lost records. `read` has an epoch and an end for each
    partition, and `send` reaches their leader. Raises what `send` does, and a `KafkaError` if it leads no more."""
    ends = await _ends_of(send, {tp: epoch for tp, (epoch, _) in read.items()})
    lost = {tp: end for tp, end in ends.items() if end < read[tp][1]}
    # Without a later epoch, the topic was created again. Then the records before this end are new as well.
    later = await _ends_of(send, {tp: read[tp][0] + 1 for tp in lost}) if lost else {}
    return {tp: lost[tp] for tp in later}


async def _ends_of(send: Send, epochs: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
    """Return where these epochs end. Leaves out the partitions for which the server cannot tell."""
    try:
        answer = await send(_OffsetForLeaderEpoch(epochs))
    except (NotImplementedError, IncompatibleBrokerVersion, BrokerRefused) as error:
        log.debug("Kafka: the server does not tell where a leader epoch ends: %r", error)
        return {}
    found = {}
    for topic, rows in answer.topics:
        for code, partition, _, end in rows:
            if code and (refusal := response_error(code, f"{topic}-{partition}")).retriable:
                raise refusal
            if not code and end >= 0:
                found[TopicPartition(topic, partition)] = end
    return found


def with_epoch(text: str, offset: int, epoch: int) -> str:
    """Return the text of a commit, with the word for the `epoch` that another client has committed in its own field."""
    return text if epoch <= NO_EPOCH else f"{text} epoch={offset}:{epoch}:{offset}"


class Trail:
    """The last fetched batch of a partition, at first from the `text` that was committed with `offset`.

    - `epoch`, `end`: of that batch.
    - `lost`: the first lost offset, once a loss is known.
    - `due`: when the leader is asked next, unless records arrive (monotonic clock).
    """

    __slots__ = ("due", "end", "epoch", "lost")

    def __init__(self, text: str, offset: int) -> None:
        self.epoch = NO_EPOCH
        self.end = 0
        self.due = 0.0
        self.lost: int | None = None
        # Tools that copy groups between clusters translate the offsets, but copy the text unchanged.
        if (word := _WORD.search(text)) and int(word[1]) == offset:
            self.epoch = int(word[2])
            self.end = int(word[3])

    def word(self, position: int) -> str:
        """Return the word to commit with `position`, after a space."""
        return "" if self.epoch == NO_EPOCH else f" epoch={position}:{self.epoch}:{self.end}"

    def follow(self, epoch: int, end: int) -> None:
        """Note a batch of the same log. A group that returns reads earlier batches again."""
        if epoch > self.epoch or (epoch > NO_EPOCH and end >= self.end):
            self.epoch = epoch
            self.end = end


class FetchGuard:
    """Checks the fetch responses of an aiokafka client. If a partition has lost records, its `Trail.lost` is set, and
    aiokafka hears that the offset is out of range. `trail_at` returns the trail of a partition that is still being read
    at an offset."""

    def __init__(self, client: Any, trail_at: Callable[[TopicPartition, int], Trail | None]) -> None:
        self._send: Callable[..., Awaitable[Any]] = client.send
        self._trail_at = trail_at
        client.send = self._send_checked

    def _send_checked(self, node: int, request: Any, **options: object) -> Awaitable[Any]:
        send = partial(self._send, node, **options)
        return self._fetch(send, request) if request.API_KEY == _FETCH else send(request)

    async def _fetch(self, send: Send, request: Any) -> Any:
        response = await send(request)
        now = time.monotonic()
        offsets = {(topic, row[0]): row[1] for topic, rows in request.topics for row in rows}
        doubtful: dict[TopicPartition, tuple[Trail, int, int]] = {}
        for topic, answers in response.topics:
            for partition, code, *_, data in answers:
                tp = TopicPartition(topic, partition)
                trail = self._trail_at(tp, offsets[tp])
                if trail is None or code not in (0, OffsetOutOfRangeError.errno):
                    continue
                epoch, end = last_batch(data or b"")
                if epoch != NO_EPOCH and trail.epoch in (NO_EPOCH, epoch):
                    trail.follow(epoch, end)
                    trail.due = now + IDLE
                elif trail.epoch == NO_EPOCH:
                    if not (trail.due or code or data):
                        trail.follow(*await _batch_before(send, tp, offsets[tp]))
                        trail.due = now + IDLE
                elif code or data or now >= trail.due:
                    doubtful[tp] = trail, epoch, end
        if doubtful:
            await _check(send, doubtful, response)
        return response


async def _batch_before(send: Send, tp: TopicPartition, offset: int) -> tuple[int, int]:
    """Return `last_batch` for a group that begins at the end of a partition, or whose commit has no epoch."""
    if offset > 0:
        response = await send(FetchRequest(0, 0, 1, 0, [(tp.topic, [(tp.partition, offset - 1, 1)])]))
        for _, (answer,) in response.topics:
            return last_batch(answer[-1] or b"")
    return NO_EPOCH, 0


async def _check(send: Send, doubtful: Mapping[TopicPartition, tuple[Trail, int, int]], response: Any) -> None:
    """Ask the leader about these trails, which come with the last batch that `response` has for each."""
    lost = await lost_from(send, {tp: (trail.epoch, trail.end) for tp, (trail, _, _) in doubtful.items()})
    for tp, (trail, epoch, end) in doubtful.items():
        trail.lost = lost.get(tp)
        if trail.lost is None:
            trail.follow(epoch, end)
            trail.due = time.monotonic() + IDLE
    for topic, answers in response.topics:
        for place, (partition, _, *rest) in enumerate(answers):
            if (topic, partition) in lost:
                answers[place] = (partition, OffsetOutOfRangeError.errno, *rest)

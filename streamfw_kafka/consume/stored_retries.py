"""The waiting retries of a consumer group: those that its commits name, and the copies in its retry topic."""

from __future__ import annotations

import time
from typing import Final, TypeAlias

from aiokafka import TopicPartition

from streamfw.broker import Subscription
from streamfw.contracts.administration import RetryingMessage
from streamfw_kafka.admin.cluster import Cluster
from streamfw_kafka.admin.group_status import read_status
from streamfw_kafka.protocol.log_reader import reading
from streamfw_kafka.topic import topic_of

from .partition import KafkaDelivery, OwnedPartition, maker_of
from .retry_topic import restore_copy

_WINDOW: Final = 50_000  # records of each partition of the retry topic that are looked at
_Parts: TypeAlias = dict[TopicPartition, OwnedPartition]
_Spans: TypeAlias = dict[TopicPartition, tuple[int, int]]  # the first offset, and the one after the last


async def read_retries(
    cluster: Cluster, subscription: Subscription, limit: int, *, with_due: bool = False
) -> list[RetryingMessage]:
    """See `Retrying.retries`. `with_due`: also return the messages of the retry topic that are due and that no member
    has taken, such as requeued letters. Raises `BrokerError`."""
    name = subscription.name
    group = subscription.group
    retry_name = topic_of(subscription).retry_name(group) or f"{name}.{group}.retry"
    parts = await _as_committed(cluster, group, (name, retry_name))
    copies = {tp: part for tp, part in parts.items() if tp.topic == retry_name}
    spans = _spans_of_pauses(parts, limit)
    if copies:
        spans |= await _spans_of_copies(cluster, copies)

    found: list[RetryingMessage] = []
    if not spans:
        return found
    taken_to = await _taken_to(cluster, group) if with_due and copies else {}
    make = maker_of(subscription.ordered_by, bundled=False)
    async with reading(cluster.nodes, spans) as reader:
        while len(found) < limit and (records := await reader.some()):
            for record in records:
                (one,) = make(parts[TopicPartition(record.topic, record.partition)], [record])
                is_copy = record.topic == retry_name
                keep_due = with_due and is_copy and one.offset >= taken_to.get(one.part.tp, 0)
                found += _if_waiting(one, subscription, is_copy, keep_due)
    return found[:limit]


async def _as_committed(cluster: Cluster, group: str, topics: tuple[str, ...]) -> _Parts:
    """Return the partitions of these topics as the group's next member would take them over."""
    commits = await cluster.committed_with_text(group) if group else {}
    parts = {}
    for tp, (offset, text) in commits.items():
        if tp.topic in topics:
            parts[tp] = OwnedPartition(tp, offset, offset, 0, text)
    return parts


def _spans_of_pauses(parts: _Parts, limit: int) -> _Spans:
    """Return where each partition has its first `limit` messages that pause in their place."""
    if limit <= 0:
        return {}
    spans = {}
    for tp, part in parts.items():
        paused = [offset for offset in part.notes.by_offset if part.notes.pause_left(offset)][:limit]
        if paused:
            spans[tp] = paused[0], paused[-1] + 1
    return spans


async def _spans_of_copies(cluster: Cluster, parts: _Parts) -> _Spans:
    """Return where the partitions of a retry topic have their first uncommitted records."""
    spans = {}
    for tp, end in (await cluster.latest(list(parts))).items():
        first = parts[tp].start
        if first < end:
            spans[tp] = first, min(end, first + _WINDOW)
    return spans


async def _taken_to(cluster: Cluster, group: str) -> dict[TopicPartition, int]:
    """Return how far the members of a group had read their partitions at their last commits."""
    (status,) = await read_status(cluster, [group])
    owned = [one for one in status.partitions if one.member is not None]
    return {TopicPartition(one.topic, one.partition): one.read_to or 0 for one in owned}


def _if_waiting(one: KafkaDelivery, subscription: Subscription, is_copy: bool, keep_due: bool) -> list[RetryingMessage]:
    part = one.part
    now = time.time()
    due = restore_copy(one, subscription.name) / 1000 if is_copy else 0.0
    part.restore_attempts([one])
    if part.was_finished(one.offset) or not (keep_due or part.notes.is_delayed(one.offset, due)):
        return []
    pause = part.notes.pause_left(one.offset)
    holds_key = bool(pause) and one.lane is not None and subscription.retries_hold_key
    message = RetryingMessage(
        name=one.name, body=one.body, message_id=one.message_id, key=one.key, attempt=one.attempt,
        timestamp=one.timestamp, raw_headers=one.headers, error=one.last_error, due=max(due, now + pause),
        holds_key=holds_key,
    )  # fmt: skip
    return [message]

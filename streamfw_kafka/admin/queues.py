"""Depth of topics for their groups, and a look at unread records, for `Administration.queues` and
`Administration.peek`."""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple, TypeVar

import msgspec
from aiokafka import TopicPartition
from aiokafka.errors import TopicAuthorizationFailedError

from streamfw.broker import QueueStatus, Subscription
from streamfw.errors import BrokerRefused, BrokerUnavailable
from streamfw.message import Message
from streamfw.util.cancellation import ended
from streamfw_kafka.protocol.finished import finished_in
from streamfw_kafka.protocol.log_reader import reading
from streamfw_kafka.settings import is_legal_name
from streamfw_kafka.topic import topic_of

from .cluster import Cluster
from .dead_letters import message_of
from .group_status import GroupPartition, GroupStatus, is_hidden, read_status
from .mirrors import SUFFIX, Mirror, in_use, mirrors_or_warning, read_mirrors
from .retry_depth import RetryDepth, RetryPartition, Times, times_of

_SILENCE: Final = 0.5  # seconds of reading until the next look for deleted topics

T = TypeVar("T")


class _Unread(msgspec.Struct, frozen=True):
    """The offsets of a partition that a group has not read."""

    tp: TopicPartition
    begin: int
    end: int


class _Key(NamedTuple):
    """A topic and a group that reads it. The group is empty if there is none."""

    topic: str
    group: str

    @property
    def retry(self) -> _Key:
        return _Key(f"{self.topic}.{self.group}.retry", self.group)


class _Queue(msgspec.Struct):
    """What is left of a topic for a group. `untried`: see `_unread_of`. `mirrors`: only a shared group has them."""

    unread: Sequence[_Unread]
    untried: Sequence[_Unread]
    partitions: Sequence[GroupPartition] = ()
    mirrors: Sequence[Mirror] | None = None

    def waiting(self) -> int:
        """Return the unread messages. Without an owner, these include finished and pausing ones, which do not count."""
        count = sum(span.end - span.begin for span in self.unread)
        for partition in self.partitions:
            if partition.member is None:
                count -= partition.pausing
                if self.mirrors is None:  # otherwise `_as_shared` subtracts them
                    count -= partition.finished
        return max(0, count)

    def in_work(self) -> int:
        owned = [partition for partition in self.partitions if partition.member is not None]
        return max(0, sum((partition.open or 0) - partition.pausing for partition in owned))

    def longest_wait(self, ages: Mapping[_Unread, float]) -> float:
        """Return seconds. A new message waits from its publication, and a retry from the end of its pause."""
        waits = [ages.get(span, 0.0) for span in self.untried]
        for partition in self.partitions:
            if partition.member is None and partition.waits_since:
                waits.append(time.time() - partition.waits_since)
        return max(waits, default=0.0)

    def counted(
        self, status: QueueStatus, retries: RetryDepth, ages: Mapping[_Unread, float], is_readable: bool
    ) -> QueueStatus:
        """Return `status` with the counts of this topic and its retry topic."""
        waiting = self.waiting()
        oldest = self.longest_wait(ages) if waiting else 0.0
        return msgspec.structs.replace(
            status,
            waiting=waiting + retries.waiting,
            delayed=sum(partition.pausing for partition in self.partitions) + retries.delayed,
            in_work=self.in_work() + retries.in_work,
            oldest=None if waiting and not is_readable else max(oldest, retries.oldest),
        )


async def read_queues(cluster: Cluster) -> Sequence[QueueStatus]:
    """Return the depth of every topic for every group that has read it, and of topics without a group. A topic
    that is deleted meanwhile is left out. Raises `BrokerError`."""
    groups = await read_status(cluster, None)
    read = _partitions_by_key(groups)
    consumers = _consumers(groups)
    shared = await _resolve_mirrors(cluster, read, consumers)
    queues = await _queues(cluster, read, shared)

    unreadable: set[str] = set()
    ages = await _ages(cluster, (span for queue in queues.values() for span in queue.untried), unreadable)
    retry_depths = await _retry_depths(cluster, read, unreadable)
    visible = await cluster.look({key.topic for key in [*queues, *read]}, strict=False) if queues else {}

    found = []
    for key in sorted(queues):
        queue = queues[key]
        status = QueueStatus(name=key.topic, group=key.group, consumers=consumers.get(key, 0))
        has_hidden_retries = key.retry in read and key.retry.topic not in visible
        if key.topic in visible and not has_hidden_retries:  # otherwise its counts are unknown
            if visible[key.topic] is None:
                continue  # it was deleted meanwhile
            status = queue.counted(status, retry_depths.get(key, RetryDepth()), ages, key.topic not in unreadable)
        if queue.mirrors is not None:
            status = _as_shared(status, queue.mirrors)
        found.append(status)
    return found


def _partitions_by_key(groups: Sequence[GroupStatus]) -> dict[_Key, list[GroupPartition]]:
    read: dict[_Key, list[GroupPartition]] = {}
    for group in groups:
        for partition in group.partitions:
            read.setdefault(_Key(partition.topic, group.group), []).append(partition)
    return read


async def _resolve_mirrors(
    cluster: Cluster, read: dict[_Key, list[GroupPartition]], with_members: Collection[tuple[str, str]]
) -> dict[_Key, list[Mirror]]:
    """Replace each mirror in `read` by its shared group, and return the mirrors of these groups. A mirror is dropped
    instead if it is out of use, or if a consumer group of that name has members."""
    shared = {}
    for mirror in [key for key in read if key.group.endswith(SUFFIX)]:
        partitions = read.pop(mirror)
        key = _Key(mirror.topic, mirror.group.removesuffix(SUFFIX))
        if key not in with_members and in_use(mirrors := await read_mirrors(cluster, key.group, key.topic)):
            read[key] = partitions
            shared[key] = list(mirrors.values())
    return shared


async def _queues(
    cluster: Cluster, read: Mapping[_Key, Sequence[GroupPartition]], shared: Mapping[_Key, Sequence[Mirror]]
) -> dict[_Key, _Queue]:
    """Return a queue for each entry of `read` except retry topics, and for each topic without a group."""
    queues = {}
    for key, partitions in read.items():
        if not _is_retry(read, key):
            untried = _unread_of(partitions, untried=True)
            queues[key] = _Queue(_unread_of(partitions), untried, partitions, shared.get(key))
    topics = {key.topic for key in read}
    return queues | await _without_groups(cluster, [name for name in await cluster.names() if name not in topics])


async def with_hidden(
    cluster: Cluster, queues: Sequence[QueueStatus], subscriptions: Sequence[Subscription]
) -> Sequence[QueueStatus]:
    """Give unknown counts to the queues of these subscriptions that access rules hide. They would look empty."""
    if not subscriptions or await cluster.access.is_open():
        return queues
    unknown: set[tuple[str, str]] = set()
    listed = {(one.name, one.group) for one in queues}
    for one in subscriptions:
        topic = topic_of(one)
        read = [one.name, topic.retry_name(one.group)] if topic.pattern is None else []
        names = [name for name in (*read, one.dead_letter) if name is not None and is_legal_name(name)]
        hidden = await cluster.hidden(names)
        unknown.update((name, "") for name in hidden if name == one.dead_letter)
        is_listed = (one.name, one.group) in listed
        if hidden.intersection(read) or (one.group and not is_listed and await is_hidden(cluster, one.group)):
            unknown.add((one.name, one.group))
    found = [one for one in queues if (one.name, one.group) not in unknown]
    return [*found, *(QueueStatus(name=name, group=group) for name, group in sorted(unknown))]


def _as_shared(status: QueueStatus, mirrors: Sequence[Mirror]) -> QueueStatus:
    """Correct the status of a shared group. Only its store knows which unfinished messages are claimed or pause."""
    return msgspec.structs.replace(
        status,
        waiting=max(0, (status.waiting or 0) - sum(one.progress.digits.count("0") for one in mirrors)),
        in_work=None,
        consumers=max(one.running for one in mirrors),
        unread=max(0.0, time.time() - max(one.until for one in mirrors)),
    )


def _is_retry(read: Collection[_Key], key: _Key) -> bool:
    """Return whether this is the retry topic of another entry. Its messages are counted there."""
    topic, group = key
    suffix = f".{group}.retry"
    return topic.endswith(suffix) and (topic.removesuffix(suffix), group) in read


def _unread_of(partitions: Iterable[GroupPartition], untried: bool = False) -> list[_Unread]:
    """Return what a group has not read. Messages that its members hold at the last commit count as read.
    `untried`: begin behind the retries, whose age does not count from their publication."""
    found = []
    for one in partitions:
        begin = one.committed if one.member is None or one.read_to is None else one.read_to
        if untried and begin is not None:
            begin = max(begin, one.untried or 0)
        if begin is not None and one.end is not None and begin < one.end:
            found.append(_Unread(TopicPartition(one.topic, one.partition), begin, one.end))
    return found


def _consumers(groups: Sequence[GroupStatus]) -> dict[tuple[str, str], int]:
    """Return how many members read each topic."""
    found: defaultdict[tuple[str, str], set[str]] = defaultdict(set)
    for group in groups:
        for one in group.partitions:
            if one.member is not None:
                found[one.topic, group.group].add(one.member)
    return {key: len(members) for key, members in found.items()}


async def _without_groups(cluster: Cluster, names: Sequence[str]) -> dict[_Key, _Queue]:
    leaders = await cluster.look(names, strict=False) if names else {}
    partitions = [
        TopicPartition(name, number)
        for name, led in leaders.items()
        if led and -1 not in led
        for number in range(len(led))
    ]
    return {_Key(name, ""): _Queue(some, some) for name, some in (await _stored(cluster, partitions)).items()}


async def _stored(cluster: Cluster, partitions: Sequence[TopicPartition]) -> dict[str, list[_Unread]]:
    """Return everything that the topics of these partitions store. Deleted topics are left out."""
    first = await cluster.earliest(partitions, strict=False)
    last = await cluster.latest(first, strict=False)
    found: defaultdict[str, list[_Unread]] = defaultdict(list)
    for tp in sorted(last):
        found[tp.topic] += [_Unread(tp, first[tp], last[tp])] if first[tp] < last[tp] else []
    return found


async def _ages(cluster: Cluster, unread: Iterable[_Unread], unreadable: set[str]) -> dict[_Unread, float]:
    """Return how many seconds ago the first record of each was published. See `_read_each` for what is left out."""
    return await _read_each(cluster, unread, _note_ages, unreadable)


async def _retry_depths(
    cluster: Cluster, read: Mapping[_Key, Sequence[GroupPartition]], unreadable: set[str]
) -> dict[tuple[str, str], RetryDepth]:
    """Return what their retry topics add to the entries, by topic and group."""
    behind: list[tuple[tuple[str, str], RetryPartition, _Unread]] = []
    for topic, group in read:
        lagging = [one for one in read.get(_Key(topic, group).retry, ()) if one.lag]
        if not lagging:
            continue
        commits = await cluster.committed_with_text(group)
        for one in lagging:
            tp = TopicPartition(one.topic, one.partition)
            if tp in commits and one.end is not None and commits[tp][0] < one.end:
                partition = RetryPartition(*commits[tp], one.end, is_owned=one.member is not None)
                behind.append(((topic, group), partition, _Unread(tp, partition.committed, partition.window_end)))
    times = await _read_each(cluster, (window for _, _, window in behind), _note_times, unreadable)
    found: defaultdict[tuple[str, str], RetryDepth] = defaultdict(RetryDepth)
    for key, partition, window in behind:
        if window in times:
            found[key].add(partition, times[window])
        elif window.tp.topic in unreadable:
            found[key].delayed += partition.end - partition.committed
    return found


async def _read_each(
    cluster: Cluster,
    unread: Iterable[_Unread],
    note: Callable[[Cluster, Mapping[TopicPartition, _Unread], dict[_Unread, T]], Coroutine[None, None, None]],
    unreadable: set[str],
) -> dict[_Unread, T]:
    """Return what `note` reads of each. Groups at different places of a partition need a round each. Deleted topics are
    left out, because `note` would wait for them until a timeout. So are topics that the user may not read, which are
    added to `unreadable`."""
    found: dict[_Unread, T] = {}
    left = set(unread)
    while left:
        these = {one.tp: one for one in left}
        lost: set[_Unread] = set()
        task = cluster.tasks.call("reading the status", note(cluster, these, found))
        try:
            while not task.done() and not lost:
                await asyncio.wait([task], timeout=_SILENCE)
                if not task.done():
                    lost = await _lost(cluster, left - found.keys())
        finally:
            await ended((task,))
        if lost:
            left -= lost | found.keys()
            continue
        try:
            task.result()
        except BrokerRefused as error:
            topics = error.__cause__.args if isinstance(error.__cause__, TopicAuthorizationFailedError) else ()
            refused = {one for one in left if one.tp.topic in topics}
            if not refused:
                raise
            unreadable.update(one.tp.topic for one in refused)
            left -= refused | found.keys()
        else:
            left -= set(these.values())
    return found


async def _note_ages(cluster: Cluster, unread: Mapping[TopicPartition, _Unread], ages: dict[_Unread, float]) -> None:
    """Add the age of each partition's first unread record to `ages`."""
    now = time.time()
    async with reading(cluster.nodes, {tp: (one.begin, one.end) for tp, one in unread.items()}) as reader:
        while records := await reader.some():
            for record in records:
                tp = TopicPartition(record.topic, record.partition)
                ages.setdefault(unread[tp], max(0.0, now - record.timestamp / 1000))
                reader.leave(tp)


async def _note_times(
    cluster: Cluster, unread: Mapping[TopicPartition, _Unread], times: dict[_Unread, list[Times]]
) -> None:
    """Add the times of these records of retry topics to `times`, once all are read."""
    found: dict[_Unread, list[Times]] = {one: [] for one in unread.values()}
    async with reading(cluster.nodes, {tp: (one.begin, one.end) for tp, one in unread.items()}) as reader:
        while records := await reader.some():
            for record in records:
                found[unread[TopicPartition(record.topic, record.partition)]].append(times_of(record))
    times.update(found)


async def _lost(cluster: Cluster, unread: Collection[_Unread]) -> set[_Unread]:
    """Return the offsets whose topic is deleted. A topic that is created again shows by its earlier end."""
    with suppress(BrokerUnavailable):  # the reader reports an outage that lasts
        ends = await cluster.latest({one.tp for one in unread}, strict=False)
        return {one for one in unread if ends.get(one.tp, 0) < one.end}
    return set()


async def read_waiting(cluster: Cluster, topic: str, group: str, limit: int) -> Sequence[Message]:
    """Return the oldest unread messages of a group, or everything stored without one. Raises `BrokerError`."""
    finished: dict[TopicPartition, set[int]] = {}
    if group:
        await cluster.look([topic])  # raises for a hidden topic, whose commits would be left out
        is_shared = in_use(await mirrors_or_warning(cluster, group, topic))
        (status,) = await read_status(cluster, [group + SUFFIX if is_shared else group])
        unread = _unread_of(one for one in status.partitions if one.topic == topic)
        for tp, (offset, text) in ({} if is_shared else await cluster.committed_with_text(group)).items():
            finished[tp] = {at for at, digit in enumerate(finished_in(text, offset), offset) if digit == "0"}
    else:
        partitions = [TopicPartition(topic, number) for number in await cluster.partitions(topic, fresh=True)]
        unread = (await _stored(cluster, partitions)).get(topic, [])
    if not unread:
        return []
    found: defaultdict[TopicPartition, list[Any]] = defaultdict(list)
    async with reading(cluster.nodes, {one.tp: (one.begin, one.end) for one in unread}) as reader:
        while records := await reader.some():
            for record in records:
                tp = TopicPartition(record.topic, record.partition)
                if record.offset not in finished.get(tp, ()):
                    found[tp].append(record)
                if len(found[tp]) >= limit:
                    reader.leave(tp)
    every = [record for some in found.values() for record in some]
    every.sort(key=lambda record: (record.timestamp, record.partition, record.offset))
    return [message_of(record) for record in every[:limit]]

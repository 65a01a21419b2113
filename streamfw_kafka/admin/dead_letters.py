"""Listing, requeueing and purging the dead letters in a topic.

Records can only be deleted from the beginning of a topic. So to remove some letters, the others are published again at
the end, with the same id, key, headers and body and the original time in a header. When that is confirmed, everything
before them is deleted. This is done in pieces. An interruption leaves letters twice, but loses none. New letters arrive
behind all of this.

A requeued letter must only reach the group that failed. So it goes to that group's retry topic, or to its original
topic with the header `ONLY_FOR`. It stays if another group reads that topic and is not known to obey the header. It
also stays if it might replace a later record of its key. Access rules can hide groups and the topic's policy, and an
unknown policy counts as compaction.
"""

from __future__ import annotations

import asyncio
import builtins
import shlex
from collections import Counter, defaultdict
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Final, TypeAlias

import msgspec
from aiokafka import TopicPartition
from aiokafka.errors import PolicyViolationError

from streamfw.broker import DeadLetters
from streamfw.contracts.administration import LETTERS_PER_PAGE
from streamfw.contracts.logs import ONLY_FOR, only_for
from streamfw.errors import (
    BrokerRefused,
    BrokerUnavailable,
    NotPutBack,
    OutcomeUnknown,
    PublishError,
    Unavailable,
)
from streamfw.message import (
    ORIGIN,
    ORIGIN_GROUP,
    ORIGIN_OFFSET,
    ORIGIN_PARTITION,
    TOMBSTONE,
    Headers,
    Message,
    Outgoing,
    original_headers,
)
from streamfw_kafka.protocol.log_reader import Spans, reading
from streamfw_kafka.protocol.records import key_of, message_id_of, number_in, visible_headers

from .access import SEE_GROUPS
from .cluster import Cluster
from .group_status import SELECTIVE, is_hidden
from .groups import partitions_of, visible_retry_topic
from .later_records import SEARCHED, Original, maybe_outdated
from .mirrors import SUFFIX, in_use, mirrors_or_warning, read_mirrors

DEAD_SINCE: Final = "streamfw-dead-since"
"""Header with the time when a rewritten letter was first published, in milliseconds since 1970."""
_PLACE: Final = (ORIGIN_PARTITION, ORIGIN_OFFSET)
Origin: TypeAlias = "tuple[str, str]"
"""The topic that a letter came from, and the group that failed."""
Publish: TypeAlias = Callable[[Sequence[Outgoing]], Awaitable[Sequence[PublishError | None]]]
Chosen: TypeAlias = Callable[[Any], bool]
_PLACES: TypeAlias = "dict[TopicPartition, int]"


class KafkaDeadLetters(DeadLetters):
    """The dead letters in one topic, optionally only those of one `group`.

    Every method raises `BrokerClosed` after the connection was closed. If letters are removed, a subscriber of this
    topic sees the remaining ones again.
    """

    def __init__(self, cluster: Cluster, publish: Publish, name: str, group: str | None = None) -> None:
        self._cluster = cluster
        self._publish_all = publish
        self._name = name
        self._group = group

    def of_group(self, group: str) -> KafkaDeadLetters:
        """Return only the letters of this group. (A message may be here once for each group.)"""
        return KafkaDeadLetters(self._cluster, self._publish_all, self._name, group)

    # -- listing

    async def list(self, limit: int = 100) -> Sequence[Message]:
        """See `DeadLetters.list`. Sorted by the time at which the letters were first published."""
        return await self._first_published(limit, self._among(None))

    async def _oldest(self, limit: int, is_wanted: Callable[[Message], bool]) -> Sequence[Message]:
        is_of_group = self._among(None)
        return await self._first_published(limit, lambda record: is_of_group(record) and is_wanted(message_of(record)))

    async def _pages(self) -> AsyncGenerator[Sequence[Message], None]:
        """The partitions take turns, so the pages are not sorted."""
        is_of_group = self._among(None)
        async with reading(self._cluster.nodes, await self._spans()) as reader:
            while records := await reader.some():
                for start in range(0, len(records), LETTERS_PER_PAGE):
                    page = records[start : start + LETTERS_PER_PAGE]
                    yield [message_of(record) for record in page if is_of_group(record)]

    async def _first_published(self, limit: int, chosen: Chosen) -> Sequence[Message]:
        found: dict[int, list[Any]] = {}
        async with reading(self._cluster.nodes, await self._spans()) as reader:
            while records := await reader.some():
                for record in records:
                    some = found.setdefault(record.partition, [])
                    if not chosen(record):
                        continue
                    if len(some) < limit:
                        some.append(record)
                    else:
                        reader.leave(TopicPartition(record.topic, record.partition))
        records = [record for some in found.values() for record in some]
        records.sort(key=lambda record: (_dead_since(record), record.partition, record.offset))
        return [message_of(record) for record in records[:limit]]

    async def _spans(self) -> Spans:
        partitions = await partitions_of(self._cluster, self._name)
        first = await self._cluster.earliest(partitions)
        last = await self._cluster.latest(partitions)
        return {tp: (first[tp], last[tp]) for tp in partitions}

    # -- purging

    async def purge(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.purge`. Raises `BrokerRefused` if the topic is only compacted, because the server deletes no
        records from it."""
        chosen = self._among(message_ids)
        survey = await self._survey(chosen)
        ends = survey.ends(survey.counts)
        if survey.stay:
            await self._take(ends, chosen, lambda records: [])
        elif ends:
            await self._cluster.delete_records(ends)
        return survey.counts.total()

    def _among(self, message_ids: Collection[str] | None) -> Chosen:
        ids = None if message_ids is None else frozenset(message_ids)
        group = self._group

        def chosen(record: Any) -> bool:
            if ids is not None and message_id_of(record) not in ids:
                return False
            return group is None or ((origin := _origin(record)) is not None and origin[1] == group)

        return chosen

    async def _survey(self, chosen: Chosen) -> _Survey:
        """Read the whole topic to see what has to be done."""
        spans = await self._spans()
        survey = _Survey()
        async with reading(self._cluster.nodes, spans) as reader:
            while records := await reader.some():
                for record in records:
                    survey.see(record, chosen(record))
        await self._require_deletion(survey.ends(survey.counts))
        return survey

    async def _require_deletion(self, partitions: Iterable[TopicPartition]) -> None:
        """Raise a refusal before any letter is published. Otherwise each try would add copies."""
        try:
            await self._cluster.check_deletion(partitions)
        except BrokerRefused as error:
            if error.of_rights:
                why = f"this user may not remove letters from {self._name!r}; grant Delete on that topic"
            elif isinstance(error.__cause__, PolicyViolationError):
                why = (
                    f"topic {self._name!r} has cleanup.policy=compact, and the server deletes no records from such a "
                    "topic; publish tombstones with the keys of the letters instead, or add 'delete' to its policy"
                )
            else:
                raise
            refused = BrokerRefused(f"Kafka: {why}")
            refused.of_rights = error.of_rights
            raise refused from error

    async def _take(
        self, ends: _PLACES, chosen: Chosen, put_back: Callable[[Sequence[Any]], builtins.list[Outgoing]]
    ) -> None:
        """Remove the chosen letters before `ends`, after publishing what `put_back` returns for them."""
        first = (await self._spans()).items()
        spans = {tp: (begin, ends[tp]) for tp, (begin, _) in first if tp in ends}
        async with reading(self._cluster.nodes, spans) as reader:
            while records := await reader.some():
                gone = [record for record in records if chosen(record)]
                stay = [_as_it_is(record) for record in records if not chosen(record)]
                await self._publish([*put_back(gone), *stay])
                await self._cluster.delete_records(_up_to(records))

    async def _publish(self, messages: Sequence[Outgoing]) -> None:
        errors = [error for error in await self._publish_all(messages) if error is not None]
        if errors:
            first = errors[0]
            kind = BrokerUnavailable if isinstance(first, Unavailable | OutcomeUnknown) else BrokerRefused
            raise kind(
                f"Kafka: {len(errors)} of {len(messages)} letters of {self._name!r} could not be published, so none of "
                f"these was taken away; the first: {first}"
            ) from first

    # -- requeueing

    async def requeue(self, message_ids: Sequence[str] | None = None) -> int:
        """See `DeadLetters.requeue`. Letters that were published to this topic directly have no origin, and stay.
        Raises `NotPutBack`, after requeueing the others, if a letter would also reach other groups, if it might
        replace a later record, or if its topic does not exist any more."""
        among = self._among(message_ids)
        survey = await self._survey(lambda record: among(record) and _origin(record) is not None)
        ways, stay = await self._ways(survey)
        done = await self._put_back_by(ways, among, survey.ends(ways)) if ways else 0
        if stay:
            raise self._not_put_back(done, stay)
        return done

    async def _put_back_by(self, ways: Mapping[Origin, _Way], among: Chosen, ends: _PLACES) -> int:
        """Requeue the letters of these origins."""
        done: set[tuple[str, ...]] = set()

        def chosen(record: Any) -> bool:
            origin = _origin(record)
            if origin is None or origin not in ways:
                return False
            return among(record) and _original(record) not in ways[origin].kept

        def put_back(records: Sequence[Any]) -> builtins.list[Outgoing]:
            found = []
            for record in records:
                origin = _origin(record)
                assert origin is not None
                letter = _put_back(record, ways[origin], placed=ways[origin].topic != origin[0])
                which = (letter.message_id, *origin, *map(str, _place(record)))
                if which not in done:  # otherwise it is a copy that an interruption has left
                    done.add(which)
                    found.append(letter)
            return found

        await self._take(ends, chosen, put_back)
        return len(done)

    def _not_put_back(self, done: int, stay: Mapping[Origin, tuple[int, str]]) -> NotPutBack:
        reasons = [f" {count} of group {group!r}: {why}" for (_, group), (count, why) in stay.items()]
        if len(reasons) > 1:
            reasons = [f"\n  {number}.{reason}" for number, reason in enumerate(reasons, 1)]
        return NotPutBack(
            f"Kafka: {done} of {done + sum(count for count, _ in stay.values())} letters of {self._name!r} were put "
            f"back. What stays:{''.join(reasons)}",
            done,
        )

    async def _ways(self, survey: _Survey) -> tuple[dict[Origin, _Way], dict[Origin, tuple[int, str]]]:
        """For each origin, return the way to its group alone. Also return how many letters stay, and why."""
        ways: dict[Origin, _Way] = {}
        stay: dict[Origin, tuple[int, str]] = {}
        for origin in sorted(filter(None, survey.counts)):
            originals = survey.originals[origin]
            try:
                way = await self._way(*origin, originals)
            except BrokerRefused as error:
                stay[origin] = survey.counts[origin], str(error).removeprefix("Kafka: ")
                continue
            kept = sum(originals[one] for one in way.kept)
            if kept:
                stay[origin] = kept, way.why_kept
            if kept < survey.counts[origin]:
                ways[origin] = way
                for warning in way.warnings:
                    self._cluster.access.warn(warning)
        return ways, stay

    async def _way(self, topic: str, group: str, originals: Collection[Original]) -> _Way:
        """Return the way back for letters: the group's retry topic, or else the topic that they came from."""
        is_shared = in_use(await mirrors_or_warning(self._cluster, group, topic))
        if not is_shared and (retry := await self._retry_topic_in_use(topic, group)):
            return _Way(retry)
        return await self._way_into_origin(topic, group, originals, self._detour(topic, is_shared))

    async def _retry_topic_in_use(self, topic: str, group: str) -> str | None:
        for retry in await visible_retry_topic(self._cluster, f"{topic}.{group}.retry"):
            if await self._is_selective(group, retry) is not None:
                return retry
        return None

    async def _way_into_origin(self, topic: str, group: str, originals: Collection[Original], detour: str) -> _Way:
        """Raises `BrokerRefused` if the letters would harm other readers. `detour`: what a user can do instead."""
        await partitions_of(self._cluster, topic)
        readers, sees_all = await self._readers(topic)
        others = [name for name in readers if name != group]
        if others:
            await self._require_sole_receiver(topic, group, readers, detour)

        is_compacted = await self._is_compacted(topic)
        if is_compacted and (others or not sees_all):
            raise BrokerRefused(
                f"{topic!r} is compacted, so a letter would replace the latest record of its key for "
                f"{_listed(others) or 'groups that access rules may hide from this user'}: {detour}"
            )
        # In a compacted topic the letter replaces its original, so a later group must not pass over it.
        is_labelled = not is_compacted and bool(readers or not sees_all)
        way = _Way(topic, only_for(topic, group) if is_labelled else None)
        if not sees_all:
            way.warnings.append(
                f"access rules may hide other groups of {topic!r} from this user. Those that use another client handle "
                f"requeued letters again. To have that checked, {SEE_GROUPS}; or {detour}"
            )
        if is_compacted is not False:
            await self._keep_outdated(way, originals, detour, is_sure=bool(is_compacted))
        return way

    async def _require_sole_receiver(self, topic: str, group: str, readers: dict[str, bool], detour: str) -> None:
        """Raise `BrokerRefused` unless `group` reads the topic, and all other `readers` pass over its letters."""
        if group not in readers and await is_hidden(self._cluster, group):
            raise BrokerRefused(f"this user cannot see whether it reads {topic!r}: grant Describe on that group")
        if group not in readers:
            raise BrokerRefused(f"it does not read {topic!r} any more: start its subscriber, or purge its letters")
        if unaware := [name for name, is_selective in readers.items() if name != group and not is_selective]:
            raise BrokerRefused(
                f"what is put back into {topic!r} goes to {_listed(unaware)} as well, because other programs and "
                "earlier releases do not pass over it. Run them with this release, remove an unused one with "
                f"`streamfw kafka forget --group {shlex.quote(unaware[0])} --topic {topic}`, or {detour}"
            )

    async def _keep_outdated(self, way: _Way, originals: Collection[Original], detour: str, is_sure: bool) -> None:
        """Keep the letters that could replace a later record. `is_sure`: the topic is known to be compacted."""
        topic = way.topic
        way.kept = await maybe_outdated(self._cluster, topic, originals)
        policy = "is compacted" if is_sure else "may be compacted (grant DescribeConfigs on it to check that)"
        way.why_kept = (
            f"{topic!r} {policy}, so a letter would replace the latest record of its key. It is not the latest, or "
            f"more than {SEARCHED:,} offsets old: {detour}"
        )
        if not is_sure and way.label is not None and len(way.kept) < len(originals):
            way.warnings.append(
                f"if {topic!r} is compacted, a requeued letter replaces its original, and other groups that have not "
                "read the original miss its key. To have that checked, grant DescribeConfigs on the topic"
            )

    async def _readers(self, topic: str) -> tuple[dict[str, bool], bool]:
        """Return whether each visible group of a topic passes over the letters of others, and whether these are all."""
        readers: dict[str, bool] = {}
        sees_all = await self._cluster.access.lists_all_groups()
        is_open = await self._cluster.access.is_open()
        for name in await self._cluster.groups():
            if not is_open and await is_hidden(self._cluster, name):
                sees_all = False
            elif name.endswith(SUFFIX):
                if in_use(await read_mirrors(self._cluster, name.removesuffix(SUFFIX), topic)):
                    readers[name.removesuffix(SUFFIX)] = True
            elif (selective := await self._is_selective(name, topic)) is not None:
                readers[name] = selective  # a mirror comes later in the list
        return readers, sees_all

    async def _is_compacted(self, topic: str) -> bool | None:
        """Return None if the server does not tell."""
        try:
            policy = await self._cluster.config(topic, "cleanup.policy")
        except BrokerRefused:
            return None
        return None if policy is None else "compact" in policy

    def _detour(self, topic: str, is_shared: bool) -> str:
        if is_shared:
            return f"handle the letters with a subscriber of {self._name!r}"
        return (
            f"give the subscriber a retry topic, which only it reads: Topic({topic!r}, retry_topic=True), with "
            "overtaking=True where it has ordered_by="
        )

    async def _is_selective(self, group: str, topic: str) -> bool | None:
        """Return whether a consumer group passes over the letters of others. None: it does not read this topic."""
        partitions = [TopicPartition(topic, number) for number in await self._cluster.partitions(topic)]
        if not partitions:
            return None
        for _ in range(10):  # a new member commits within a moment
            texts = {tp: text for tp, (_, text) in (await self._cluster.committed_with_text(group, partitions)).items()}
            members = (await self._cluster.group(group)).members
            held = [tp for member in members for tp in member.partitions if tp.topic == topic]
            if all(tp in texts for tp in held):
                break
            await asyncio.sleep(0.1)
        return all(SELECTIVE in texts.get(tp, "").split() for tp in (*texts, *held)) if texts or held else None


class _Way(msgspec.Struct):
    """The topic that letters go to, and their header `ONLY_FOR`. The letters of the originals in `kept` stay."""

    topic: str
    label: str | None = None
    warnings: list[str] = []
    kept: Collection[Original] = ()
    why_kept: str = ""


class _Survey:
    """Statistics of a topic's letters: the number of chosen ones per origin, where they end, and whether others lie
    between them."""

    def __init__(self) -> None:
        self.counts: Counter[Origin | None] = Counter()
        self.originals: defaultdict[Origin | None, Counter[Original]] = defaultdict(Counter)
        self.stay = False
        self._ends: dict[Origin | None, _PLACES] = {}
        self._others: set[TopicPartition] = set()  # partitions with letters that have to stay

    def see(self, record: Any, chosen: bool) -> None:
        tp = TopicPartition(record.topic, record.partition)
        if not chosen:
            self._others.add(tp)
            return
        origin = _origin(record)
        self.counts[origin] += 1
        if original := _original(record):
            self.originals[origin][original] += 1
        self._ends.setdefault(origin, {})[tp] = record.offset + 1
        self.stay = self.stay or tp in self._others

    def ends(self, origins: Iterable[Origin | None]) -> _PLACES:
        """Return where the letters of these origins end."""
        found: _PLACES = {}
        for origin in origins:
            for tp, end in self._ends.get(origin, {}).items():
                found[tp] = max(end, found.get(tp, 0))
        return found


def _up_to(records: Iterable[Any]) -> _PLACES:
    ends: _PLACES = {}
    for record in records:
        ends[TopicPartition(record.topic, record.partition)] = record.offset + 1
    return ends


def message_of(record: Any) -> Message:
    """Return a record as a message, for showing it."""
    return Message(
        name=record.topic,
        body=TOMBSTONE if record.value is None else record.value,
        message_id=message_id_of(record),
        key=key_of(record.key),
        timestamp=_dead_since(record) / 1000,
        raw_headers=Headers.of(tuple(p for p in visible_headers(record.headers).pairs if p[0] != DEAD_SINCE)),
    )


def _dead_since(record: Any) -> int:
    """Return when a letter was first published here, in milliseconds since 1970."""
    value = visible_headers(record.headers).raw(DEAD_SINCE)
    timestamp: int = record.timestamp
    return int(value) if value is not None and value.isdigit() and len(value) < 19 else timestamp


def _as_it_is(record: Any) -> Outgoing:
    letter = message_of(record)
    since = (DEAD_SINCE, str(_dead_since(record)).encode())
    return Outgoing(
        stored=True,
        name=letter.name,
        body=letter.body,
        message_id=letter.message_id,
        key=letter.key,
        headers=Headers.of((*letter.headers.pairs, since)),
    )


def _put_back(record: Any, way: _Way, placed: bool) -> Outgoing:
    """Return the original message. With `placed`, it keeps the headers with its original partition and offset, for a
    retry topic."""
    letter = message_of(record)
    headers = original_headers(letter.headers)
    if placed:
        headers = Headers.of((*[pair for pair in headers.pairs if pair[0] != ONLY_FOR], *_places(letter.headers)))
    elif way.label is not None:
        headers = headers.merged({ONLY_FOR: way.label})
    return Outgoing(
        stored=True,
        name=way.topic,
        body=letter.body,
        message_id=letter.message_id,
        key=letter.key,
        headers=headers,
    )


def _places(headers: Headers) -> builtins.list[tuple[str, bytes | None]]:
    return [(name, value) for name in _PLACE if (value := headers.raw(name)) is not None]


def _place(record: Any) -> builtins.list[bytes | None]:
    return [value for _, value in _places(visible_headers(record.headers))]


def _original(record: Any) -> Original | None:
    """Return None for a letter without a key, which replaces nothing."""
    if record.key is None:
        return None
    headers = visible_headers(record.headers)
    partition, offset = (number_in(headers, name, -1) for name in _PLACE)
    return Original(partition, offset, bytes(record.key), message_id_of(record))


def _origin(record: Any) -> Origin | None:
    headers = visible_headers(record.headers)
    origin = headers.raw(ORIGIN)
    group = headers.raw(ORIGIN_GROUP)
    if not origin or not group:
        return None
    return origin.decode("utf-8", "replace"), group.decode("utf-8", "replace")


def _listed(names: Sequence[str]) -> str:
    return ", ".join(map(repr, names[:10])) + (f" and {len(names) - 10} more" if len(names) > 10 else "")

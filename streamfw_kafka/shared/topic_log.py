"""A topic, opened for one shared reader. The journal has its position, and Kafka a copy; see `mirrors`."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from aiokafka import TopicPartition
from aiokafka.errors import GroupAuthorizationFailedError, InvalidCommitOffsetSizeError, OffsetMetadataTooLargeError

from streamfw.broker import Position
from streamfw.brokerkit.leases.rows import Claim
from streamfw.contracts.logs import (
    OFFSET_BITS,
    OFFSET_MASK,
    WHERE_FORGOTTEN,
    Progress,
    ReadableLog,
    Scan,
    SharedDelivery,
    Survey,
    Unreadable,
    key_hash,
    packed,
)
from streamfw.contracts.supervisor import DONE, Pause, Supervisor
from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable
from streamfw.message import TOMBSTONE, Headers
from streamfw_kafka.admin.cluster import Cluster, MissingTopic
from streamfw_kafka.admin.groups import offsets_of, partitions_of
from streamfw_kafka.admin.mirrors import Mirror, in_use, progress_in, read_mirrors, write_mirrors
from streamfw_kafka.admin.topic_id import NO_ID, topic_id
from streamfw_kafka.protocol import epochs
from streamfw_kafka.protocol.finished import MOST, TEXTS, offsets_within
from streamfw_kafka.protocol.link import Connector
from streamfw_kafka.protocol.records import MESSAGE_ID, key_of, message_id_in, visible_headers
from streamfw_kafka.protocol.requests import MetadataRequest
from streamfw_kafka.topic import Topic

from .chunks import CACHE, LARGE, SMALL, Chunk, Chunks

log = logging.getLogger("streamfw.kafka")

_KEPT: Final = 1.0  # seconds for which the topic's id, leaders and starts count as current
_REST: Final = 30.0  # seconds until a partition is fetched again after a failure, which may take long
_SHORT_MAP: Final = offsets_within(TEXTS[1] - 200)  # offsets that fit beside a mirror's other words on such a server


class TopicDelivery(SharedDelivery, gc=False, kw_only=True):
    """A record of a shared topic."""

    @staticmethod
    def decode_headers(raw: Sequence[tuple[str, bytes | None]]) -> Headers:
        return visible_headers(raw)

    def id_is_position(self) -> bool:
        return self.message_id == f"{self.name}-{self.partition}-{self.offset}"


def _addresses(offsets: Mapping[TopicPartition, int]) -> dict[int, int]:
    return {tp.partition: (tp.partition << OFFSET_BITS) + offset for tp, offset in offsets.items()}


class TopicLog(ReadableLog):
    """See `ReadableLog`. Its epoch is the topic's id. It has its own connections, because its fetches wait."""

    outlives_store = True

    def __init__(self, connector: Connector, topic: Topic, owner: Supervisor) -> None:
        settings = connector.settings
        self.name = topic.name
        self._topic = topic
        self._cluster = Cluster(settings, connector, owner)
        self._chunks = Chunks(self._cluster, topic.name, settings.isolation == "read_committed")
        self.start = topic.start or "earliest"
        self._patience = min(5.0, settings.request_timeout / 2)
        self._loop = asyncio.get_running_loop()
        self.epoch = NO_ID
        self._refreshed = -math.inf
        self._leaders: Sequence[int] = ()
        self._starts: dict[int, int] = {}
        self._ends: dict[int, int] = {}
        self._unreadable: dict[int, tuple[float, str]] = {}
        self._took: dict[TopicPartition, int] = {}
        self._listed = MOST  # offsets that a mirror tells of
        self._terms: Callable[[], Mapping[int, int]] = dict
        self._check_due: dict[int, float] = {}  # when to ask about the epoch of a partition without new records
        self._grown: Callable[[], None] | None = None
        self._tasks = owner.child()

    async def begin(self) -> None:
        """Connect, and find the `identity`. Raises `BrokerError`."""
        await partitions_of(self._cluster, self.name)
        metadata = await self._cluster.nodes.ask(MetadataRequest([]), "asking for the cluster's id")
        self.identity = f"kafka:{metadata.cluster_id}:{self.name}"
        await self._refresh()

    def has_epoch(self, epoch: str) -> bool:
        return bool(epoch) and (epoch == self.epoch or NO_ID in (epoch, self.epoch))

    async def positions_of(self, group: str, at: int) -> dict[str, Collection[Progress]]:
        cluster = self._cluster
        found = {}
        mirrors = await read_mirrors(cluster, group, self.name)
        mirrors = {tp: one for tp, one in mirrors.items() if self.has_epoch(one.topic_id)}
        try:
            commits = await self._commits_of(group, is_new=not at)
        except BrokerRefused as error:
            if not isinstance(error.__cause__, GroupAuthorizationFailedError):
                raise
            log.warning("a consumer group's position in %r cannot be taken over: %s", self.name, error)
            commits = {}
        self._took = {tp: offset for tp, (offset, _) in commits.items()}
        if any(tp not in mirrors or mirrors[tp].took != offset for tp, offset in self._took.items()):
            found["the commits of its consumer group"] = {tp: progress_in(*one) for tp, one in commits.items()}
        if any(one.at > at for one in mirrors.values()):  # the store is outdated, or the group was forgotten
            what = "the position that Kafka has for it" if in_use(mirrors) else WHERE_FORGOTTEN
            found[what] = {tp: one.progress for tp, one in mirrors.items()}
        ends = await cluster.ends(self.name) if found else {}
        return {
            what: [
                Progress((tp.partition << OFFSET_BITS) + first, digits[: max(0, ends[tp] - first)])
                for tp, (first, digits) in some.items()
                if tp in ends
            ]
            for what, some in found.items()
        }

    async def _commits_of(self, group: str, is_new: bool) -> dict[TopicPartition, tuple[int, str]]:
        """Return the commits of the consumer group with this name. Reports what a shared reader cannot take over."""
        cluster = self._cluster
        what = f"the consumer group {group!r} of {self.name!r}"
        commits = await cluster.committed_with_text(group)
        retry = f"{self.name}.{group}.retry"
        if retries := {tp: offset for tp, (offset, _) in commits.items() if tp.topic == retry}:
            ends = await cluster.ends(retry)
            if waiting := sum(max(0, ends.get(tp, 0) - offset) for tp, offset in retries.items()):
                text = (
                    f"Kafka: {what} has up to {waiting} messages in {retry!r}, which a shared reader would never get: "
                    "let the former subscriber finish them, or skip them with `streamfw kafka seek --group "
                    f"{group} --topic {retry} --to latest`"
                )
                if is_new:
                    raise BrokerRefused(text)
                log.warning("%s", text)
        commits = {tp: one for tp, one in commits.items() if tp.topic == self.name}
        members = (await cluster.group(group)).members if commits else ()
        if any(tp.topic == self.name for member in members for tp in member.partitions):
            log.warning("%s still has members: until they stop, the shared reader handles their messages too", what)
        return commits

    async def report(
        self, group: str, progress: Callable[[], Mapping[int, Progress]], at: int, readers: int, seconds: float
    ) -> None:
        until = math.ceil(time.time() + seconds * bool(readers))
        mirrors = {}
        for partition, (first, digits) in progress().items():
            if partition < len(self._leaders):
                tp = TopicPartition(self.name, partition)
                offsets = Progress(first & OFFSET_MASK, digits[: self._listed])
                mirrors[tp] = Mirror(offsets, self.epoch, at, readers, until, self._took.get(tp, -1))
        try:
            await write_mirrors(self._cluster, group, mirrors)
        except BrokerError as error:
            too_long = isinstance(error.__cause__, OffsetMetadataTooLargeError | InvalidCommitOffsetSizeError)
            if not too_long or self._listed == _SHORT_MAP:
                raise
            self._listed = _SHORT_MAP
            await self.report(group, progress, at, readers, seconds)

    def watch(self, grown: Callable[[], None]) -> None:
        self._grown = grown

    async def _watch(self, leader: int, grown: Callable[[], None]) -> Pause:
        """Wait for the first record behind the last survey."""
        try:
            while ends := {p: end & OFFSET_MASK for p, end in self._ends.items() if leader in self._leaders[p : p + 1]}:
                if await self._chunks.wait(leader, ends, self._patience):
                    break
        except BrokerError:  # the survey reports it
            self._refreshed = -math.inf  # the topic may have been deleted, and be back before the next survey
            self._check_due.clear()
            await asyncio.sleep(_KEPT)
        grown()
        return DONE

    def cache_for(self, unfinished: Callable[[], set[int]]) -> None:
        self._chunks.unfinished = unfinished

    def check_terms(self, terms: Callable[[], Mapping[int, int]]) -> None:
        self._terms = terms

    def forget(self) -> None:
        self._chunks.clear()
        self._unreadable.clear()
        self._refreshed = -math.inf

    def _led(self) -> list[TopicPartition]:
        return [TopicPartition(self.name, partition) for partition, node in enumerate(self._leaders) if node >= 0]

    async def _refresh(self) -> None:
        cluster = self._cluster
        self._leaders = await cluster.leaders(self.name, fresh=True) or ()
        if not self._leaders:
            raise BrokerUnavailable(f"Kafka: topic {self.name!r} does not exist any more")
        self.epoch = await topic_id(cluster, self.name)
        self._starts = await self._bounds(cluster.earliest(self._led()))
        self._refreshed = self._loop.time()

    async def _bounds(self, asking: Awaitable[Mapping[TopicPartition, int]]) -> dict[int, int]:
        """Return offsets as addresses. A deleted topic is an outage, because it may be created again."""
        try:
            return _addresses(await asking)
        except MissingTopic as error:
            self._refreshed = -math.inf
            raise BrokerUnavailable(f"Kafka: topic {self.name!r} was deleted") from error

    async def survey(self, positions: Mapping[int, int], epoch: str, most: int) -> Survey:
        terms = self._terms() if most else {}  # before any wait, so that they belong to `positions`
        if self._loop.time() > self._refreshed + _KEPT or epoch != self.epoch:
            await self._refresh()
        starts = self._starts
        ends = await self._bounds(self._cluster.latest([TopicPartition(self.name, p) for p in starts]))
        self._ends = ends
        survey = Survey([(starts[partition], end) for partition, end in ends.items()])
        if not self.has_epoch(epoch):
            terms = {}
        if self._grown is not None:
            if reused := await self._reused({at: term for at, term in terms.items() if self._is_behind_end(at)}):
                return Survey(survey.bounds, reused=reused)
            if restart := await self._restart(positions, epoch):
                return Survey(survey.bounds, restart=(self.epoch, restart))
            for leader in set(self._leaders) - {-1}:
                self._tasks.repeat(f"waiting for records of node {leader}", partial(self._watch, leader, self._grown))
        if most:
            survey.scans.extend(await self._scan_unread(positions, starts, ends, most))
        survey.reused = await self._reused(self._doubtful(terms, survey.scans))
        self.window = CACHE / 2 / self._chunks.record_size
        survey.problem = self._problem()
        return survey

    async def _scan_unread(
        self, positions: Mapping[int, int], starts: Mapping[int, int], ends: Mapping[int, int], most: int
    ) -> list[Scan]:
        """Scan at most `most` offsets of each readable partition that has records beyond its position."""
        firsts = []
        for partition, end in ends.items():
            first = max(starts[partition], positions.get(partition, 0))
            if first < end:
                firsts.append(first)

        scans = []
        for first in firsts:
            with suppress(Unreadable):
                chunk = await self._chunk(first, max(SMALL, LARGE // len(firsts)))
                scans.append(_scan(chunk, first, first + most))
        return scans

    def _problem(self) -> str:
        """Describe the first partitions that were unreadable lately, or have no leader."""
        problems = [text for until, text in self._unreadable.values() if self._loop.time() < until + _REST]
        problems += [f"{self.name}-{p} has no leader" for p, node in enumerate(self._leaders) if node < 0]
        return "; ".join(problems[:3])

    def _is_behind_end(self, address: int) -> bool:
        return address > self._ends.get(address >> OFFSET_BITS, address)

    def _doubtful(self, terms: Mapping[int, int], scans: Sequence[Scan]) -> dict[int, int]:
        """Return the terms that a scan continues with another leader epoch, or that no scan has confirmed lately."""
        now = self._loop.time()
        found = {}
        scanned = {scan.first >> OFFSET_BITS: scan.term for scan in scans}
        for address, term in terms.items():
            partition = address >> OFFSET_BITS
            if partition in scanned:
                if scanned[partition] != term:
                    found[address] = term
            elif partition in self._ends and now >= self._check_due.get(partition, now):
                found[address] = term
        return found

    async def _reused(self, terms: Mapping[int, int]) -> list[int]:
        """Ask the leaders whether these terms still reach their addresses; see `epochs`."""
        led: dict[int, dict[int, int]] = {}
        for address, term in terms.items():
            if (partition := address >> OFFSET_BITS) < len(self._leaders):
                led.setdefault(self._leaders[partition], {})[address] = term
        try:
            found = [address for leader, some in led.items() for address in await self._chunks.lost(leader, some)]
        except BrokerUnavailable:
            self._refreshed = -math.inf  # a leader has changed
            raise
        if not found:
            self._check_due |= {address >> OFFSET_BITS: self._loop.time() + epochs.IDLE for address in terms}
        return found

    async def _restart(self, positions: Mapping[int, int], epoch: str) -> list[int]:
        """Return where a new group begins, or one whose records the topic has lost."""
        if not epoch:
            try:
                return await self.locate(self.start)
            except ValueError as error:
                raise BrokerRefused(f"Topic(start={self._topic.start!r}): {error}") from None
        lost = list(self._ends)
        if self.has_epoch(epoch):
            short = [p for p, end in self._ends.items() if positions.get(p, 0) > end]
            lost = [p for p in short if await self._chunks.fetch(positions[p], 1) is None]
        if not lost:
            return []
        before = self.epoch
        await self._refresh()
        if self.epoch != before:
            raise BrokerUnavailable(f"Kafka: topic {self.name!r} was created again")
        text = "topic %r was created again or has lost records: its partitions %s are read from their %s"
        log.warning(text, self.name, lost, self._topic.truncated)
        places = self._starts if self._topic.truncated == "beginning" else self._ends
        return [places[partition] for partition in lost if partition in places]

    async def _chunk(self, address: int, size: int) -> Chunk:
        """Return a chunk that covers an address. Raises `Unreadable` if there are other partitions."""
        partition = address >> OFFSET_BITS
        if chunk := self._chunks.cached(address):
            return chunk
        until, text = self._unreadable.get(partition, (-math.inf, f"{self.name}-{partition} has no leader"))
        if self._loop.time() >= until and -1 not in self._leaders[partition : partition + 1]:
            try:
                chunk = await self._fetched(address, size)
            except BrokerUnavailable as error:
                if len(self._leaders) <= 1:
                    raise
                await self._refresh()  # raises if the whole cluster is away
                self._unreadable[partition] = (self._loop.time() + _REST, text := str(error))
            else:
                self._unreadable.pop(partition, None)
                return chunk
        unreadable = Unreadable(text)
        unreadable.partition = partition
        raise unreadable

    async def _fetched(self, address: int, size: int) -> Chunk:
        """Fetch a chunk. Records count as gone only if the server says so."""
        chunk = await self._chunks.fetch(address, size)
        partition = address >> OFFSET_BITS
        if chunk is None:
            start = (await self._bounds(self._cluster.earliest([TopicPartition(self.name, partition)])))[partition]
            chunk = Chunk(address, start, {})
            self._refreshed = -math.inf
        if chunk.end <= address:
            raise BrokerUnavailable(f"Kafka: {self.name}-{partition} ends before offset {address & OFFSET_MASK}")
        return chunk

    async def rescan(self, first: int, end: int) -> Scan:
        return _scan(await self._chunk(first, LARGE), first, end)

    async def read(self, addresses: Sequence[int], claim: Claim, max_bytes: int) -> Sequence[SharedDelivery | None]:
        found: list[SharedDelivery | None] = []
        chunk = Chunk(0, 0, {})
        name = self.name
        for address in addresses:
            record = chunk.records.get(address) or self._chunks.spare.get(address)
            if record is None and not chunk.first <= address < chunk.end:
                chunk = self._chunks.cached(address) or await self._chunk(address, self._size_for(address, addresses))
                record = chunk.records.get(address)
            if record is None:
                found.append(None)
                continue
            body = TOMBSTONE if record.value is None else record.value
            pairs = record.headers
            max_bytes -= len(body)
            if max_bytes < 0 and found:
                break
            found.append(
                TopicDelivery(
                    name=name, message_id=message_id_in(pairs, (name, address >> OFFSET_BITS), record.offset),
                    key=key_of(record.key), timestamp=max(0, record.timestamp or 0) / 1000, raw_headers=pairs,
                    may_ask=bool(pairs) and pairs[-1][0] != MESSAGE_ID, id=address, claim=claim, body=body,
                )
            )  # fmt: skip
        return found

    def _size_for(self, address: int, addresses: Sequence[int]) -> int:
        near = sum([address <= other < address + 2000 for other in addresses])
        return max(SMALL, LARGE // max(1, len(self._leaders) // 4)) if near >= 8 else SMALL

    async def locate(self, to: Position) -> list[int]:
        cluster = self._cluster
        partitions = await partitions_of(cluster, self.name)
        if isinstance(to, Mapping) and (unknown := sorted(to.keys() - range(len(partitions)))):
            raise ValueError(f"topic {self.name!r} has the partitions 0 to {len(partitions) - 1}, and not {unknown[0]}")
        wanted = await offsets_of(cluster, to, partitions)
        starts = await cluster.earliest(wanted)
        ends = await cluster.latest(wanted)
        return list(_addresses({tp: min(ends[tp], max(starts[tp], at)) for tp, at in wanted.items()}).values())

    async def close(self) -> None:
        await self._tasks.close()
        await self._cluster.close()


def _scan(chunk: Chunk, first: int, end: int) -> Scan:
    keys = {address: one.key for address, one in chunk.records.items() if first <= address < end}
    end = next((address for address in chunk.records if address >= end), chunk.end) if end < chunk.end else chunk.end
    hashes = {key: key_hash(key, first >> OFFSET_BITS) for key in set(keys.values())}
    addresses = b"" if len(keys) == end - first else packed(keys)
    return Scan(first, end, packed(map(hashes.__getitem__, keys.values())), addresses, chunk.leader_epoch)

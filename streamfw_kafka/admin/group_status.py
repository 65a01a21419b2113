"""Status of consumer groups: how far each has read, and what holds it back.

Only a process itself knows which of its messages are open. So it stores these facts with each commit, in the text that
Kafka keeps beside a committed offset ("metadata"):

    open=3 read=5100 due=1764500400 since=1764496800

Here 3 messages before offset 5100 are not settled. The oldest of them is at the committed offset, and has been the
oldest *since* the given time (seconds since 1970). In a retry topic, *due* is when the first waiting message may run.
Groups of other programs store other texts or none. Their facts are unknown.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping, Sequence
from typing import Final

import msgspec
from aiokafka import TopicPartition

from streamfw.contracts.administration import Detail
from streamfw.errors import BrokerRefused, BrokerUnavailable
from streamfw_kafka.protocol.attempts import AttemptNotes
from streamfw_kafka.protocol.finished import finished_in

from .access import SEE_GROUPS
from .cluster import Cluster, Group, Leaders

SELECTIVE: Final = "only=1"
"""A word beside each commit: the member passes over the requeued dead letters of other groups."""
SOME_HIDDEN: Final = f"access rules may hide groups from this user, so a topic may have further readers; {SEE_GROUPS}"


class PartitionStatus(msgspec.Struct, frozen=True):
    """State of a partition that this process reads; see `KafkaSource.partitions`.

    - `committed`: the committed offset (None: none yet).
    - `mark`: all messages below this offset are settled. `read_to`: the next offset to read.
    - `open`: the number of unsettled messages. `blocking`: the oldest of them, `since` when it has been that (seconds
      since 1970). None: nothing is open.
    - `end`: the end of the partition as last heard (None: unknown). `lag`: the distance from `mark` to there.
    """

    topic: str
    partition: int
    committed: int | None
    mark: int
    read_to: int
    open: int
    blocking: int | None
    since: float | None
    end: int | None
    lag: int | None


class GroupMember(msgspec.Struct, frozen=True):
    """A member of a group, and its number of partitions."""

    member_id: str
    client_id: str
    host: str
    partitions: int


class GroupPartition(msgspec.Struct, frozen=True):
    """A partition that a group reads or has read.

    - `member`: the `member_id` of its owner (None: no owner).
    - `end`: where the partition ends (None: unknown). `committed`: the committed offset (None: none yet), and `lag`.
    - `open`, `read_to`, `blocking`, `since`: as in `PartitionStatus`, at the time of the last commit. None: unknown.
    - `retry`: whether it belongs to the group's retry topic. `due`: when the first waiting message may run (seconds
      since 1970), at the time of the last commit.
    - `finished`: the messages behind `committed` that were finished or discarded, and so will not come again.
    - `pausing`: the messages behind `committed` whose retry is not due yet.
    - `untried`: the first unfinished offset that has had no pause. `waits_since`: the earliest end of a pause that is
      over (seconds since 1970). None: unknown, or there is none.
    """

    topic: str
    partition: int
    member: str | None
    end: int | None
    committed: int | None
    lag: int | None
    open: int | None = None
    read_to: int | None = None
    blocking: int | None = None
    since: float | None = None
    retry: bool = False
    due: float | None = None
    finished: int = 0
    pausing: int = 0
    untried: int | None = None
    waits_since: float | None = None


class GroupStatus(msgspec.Struct, frozen=True):
    """A consumer group. `state` is Kafka's word: Stable, Empty (no members), PreparingRebalance, CompletingRebalance,
    Dead (does not exist), or Unknown (the group uses the new protocol, KIP-848)."""

    group: str
    state: str
    members: tuple[GroupMember, ...]
    partitions: tuple[GroupPartition, ...]


class Facts(msgspec.Struct, frozen=True):
    """The facts that were stored beside a committed offset."""

    open: int
    read_to: int | None = None
    since: float | None = None
    due: float | None = None


def read_facts(text: str) -> Facts | None:
    """Return the facts in the text beside a committed offset, or None if streamfw did not write it."""
    pairs = dict(word.split("=", 1) for word in text.split() if "=" in word)
    numbers = {name: int(value) for name, value in pairs.items() if value.isdecimal() and len(value) < 19}
    if "open" not in numbers:
        return None
    return Facts(numbers["open"], numbers.get("read"), numbers.get("since"), numbers.get("due"))


async def read_status(cluster: Cluster, names: Sequence[str] | None) -> list[GroupStatus]:
    """Return the status of these groups, or of all visible ones (None). Warns if some may be hidden. Raises a
    `BrokerError`."""
    described: list[Group] = []
    committed: list[Mapping[TopicPartition, tuple[int, str]]] = []
    if names is None and not await cluster.access.lists_all_groups():
        cluster.access.warn(SOME_HIDDEN)
    for name in await cluster.groups() if names is None else dict.fromkeys(names):
        try:
            group = await cluster.group(name)
            commits = await cluster.committed_with_text(name)
        except BrokerRefused as error:
            if names is not None or not error.of_rights:
                raise
            cluster.access.warn(SOME_HIDDEN)
            continue
        described.append(group)
        committed.append(commits)
    held = [{tp: member.member_id for member in group.members for tp in member.partitions} for group in described]
    ends = await _ends(cluster, {tp for places in (*committed, *held) for tp in places})
    return [_status(group, offsets, has, ends) for group, offsets, has in zip(described, committed, held, strict=True)]


async def sees_all_groups(cluster: Cluster) -> bool:
    """Return whether this user is known to see the offsets of every group. Raises a `BrokerError`."""
    if await cluster.access.is_open():
        return True
    if not await cluster.access.lists_all_groups():
        return False
    for name in await cluster.groups():
        if await is_hidden(cluster, name):
            return False
    return True


async def is_hidden(cluster: Cluster, group: str) -> bool:
    """Return whether this user may not describe a group. Raises a `BrokerError`."""
    try:
        await cluster.committed(group, ())
    except BrokerRefused as error:
        if not error.of_rights:
            raise
        return True
    return False


def lag_detail(groups: Sequence[GroupStatus]) -> Detail:
    """Return the partitions of these groups as a table, the largest lag first."""
    hosts = {one.member_id: f"{one.client_id} at {one.host.lstrip('/')}" for group in groups for one in group.members}
    found = sorted(((group.group, one) for group in groups for one in group.partitions), key=lambda x: -(x[1].lag or 0))
    rows = [
        (
            one.topic,
            group,
            hosts.get(one.member or "", "none"),
            one.partition,
            one.lag,
            one.committed,
            one.end,
            one.blocking,
        )
        for group, one in found
    ]
    columns = ("topic", "group", "member", "partition", "lag", "committed", "end", "oldest open offset")
    return Detail(title="Lag by partition", columns=columns, rows=rows)


async def _ends(cluster: Cluster, partitions: Iterable[TopicPartition]) -> dict[TopicPartition, int]:
    """Return the ends of the partitions that exist."""
    names = {tp.topic for tp in partitions}
    leaders = await cluster.look(names, strict=False) if names else {}
    there = [tp for tp in partitions if _has_leader(leaders.get(tp.topic), tp.partition)]
    try:
        return await cluster.latest(there, strict=False)
    except BrokerUnavailable:  # a leader has moved; the other facts are still useful
        return {}


def _has_leader(leaders: Leaders | None, number: int) -> bool:
    return leaders is not None and number < len(leaders) and leaders[number] != -1


def _status(
    group: Group,
    committed: Mapping[TopicPartition, tuple[int, str]],
    held: Mapping[TopicPartition, str],
    ends: Mapping[TopicPartition, int],
) -> GroupStatus:
    members = tuple(GroupMember(m.member_id, m.client_id, m.host, len(m.partitions)) for m in group.members)
    partitions = (
        _partition(group.name, tp, held.get(tp), ends.get(tp), *committed.get(tp, (None, "")))
        for tp in {*committed, *held}
    )
    return GroupStatus(
        group.name, group.state, members, tuple(sorted(partitions, key=lambda one: (one.topic, one.partition)))
    )


def _partition(
    group: str, tp: TopicPartition, member: str | None, end: int | None, offset: int | None, text: str
) -> GroupPartition:
    lag = None if end is None or offset is None else max(0, end - offset)
    retry = tp.topic.endswith(f".{group}.retry")
    finished = 0 if offset is None else finished_in(text, offset).count("0")
    known = GroupPartition(tp.topic, tp.partition, member, end, offset, lag, retry=retry, finished=finished)
    facts = read_facts(text)
    if facts is None:
        return known
    known = msgspec.structs.replace(known, open=facts.open, read_to=facts.read_to)
    if facts.due is not None:  # retry topics may have any name
        known = msgspec.structs.replace(known, retry=True)
    if facts.open:
        known = msgspec.structs.replace(known, blocking=offset, since=facts.since, due=facts.due)
    return _with_pauses(known, offset or 0, text)


def _with_pauses(partition: GroupPartition, offset: int, text: str) -> GroupPartition:
    """Add what the text beside a committed offset says about the pauses of retries."""
    notes = AttemptNotes(text, offset, "")
    ends = {at: notes.end_of_pause(at) for at in notes.by_offset if notes.end_of_pause(at)}
    pausing = [at for at in notes.by_offset if notes.pause_left(at)]
    past_ends = [end for at, end in ends.items() if not notes.pause_left(at)]
    return msgspec.structs.replace(
        partition,
        pausing=len(pausing),
        untried=_first_untried(offset, text, ends),
        waits_since=min(past_ends, default=None),
    )


def _first_untried(committed: int, text: str, paused: Container[int]) -> int:
    """Return the first offset that is not finished and has had no pause."""
    digits = finished_in(text, committed)
    offset = committed
    while offset in paused or digits.startswith("0", offset - committed):
        offset += 1
    return offset

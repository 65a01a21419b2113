"""Requests about topics, partitions, offsets and consumer groups, and creating topics and deleting records."""

from __future__ import annotations

import asyncio
import difflib
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import Any, Final, TypeAlias, TypeVar

import msgspec
from aiokafka.errors import KafkaError, LeaderNotAvailableError
from aiokafka.protocol.group import MemberAssignment
from aiokafka.structs import TopicPartition

from streamfw.contracts.broadcasts import is_broadcast
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable
from streamfw_kafka.errors import response_error, translated
from streamfw_kafka.protocol.link import Connector
from streamfw_kafka.protocol.nodes import Nodes, by_topic
from streamfw_kafka.protocol.requests import (
    CreateTopicsRequest,
    DeleteRecordsRequest,
    DescribeConfigsRequest,
    DescribeGroupsRequest,
    FindCoordinatorRequest,
    ListGroupsRequest,
    MetadataRequest,
    OffsetCommitRequest,
    OffsetFetchRequest,
    OffsetRequest,
)
from streamfw_kafka.settings import Settings, is_legal_name

from .access import Access

T = TypeVar("T")
Leaders: TypeAlias = "tuple[int, ...]"
"""The number of the node that leads each partition of a topic, starting with partition 0. -1: no leader."""

_KEPT: Final = 2.0  # seconds that an answer about topics stays valid
_KEPT_MISSING: Final = 0.5  # seconds for a missing topic, because it may be created any moment
_MOST: Final = 10_000  # limit of remembered names
_EARLIEST = -2
_LATEST = -1
_TOPIC: Final = 2  # resource type in requests for configuration
_EXISTS: Final = 36
_NOBODY: Final = -1  # the generation of a client that is not a member
_FOR_EVER: Final = -1


class MissingTopic(BrokerRefused):
    """A topic does not exist, and must not be created."""


class Member(msgspec.Struct, frozen=True):
    """A member of a consumer group and its partitions. They are known only for the classic protocol."""

    member_id: str
    client_id: str
    host: str
    partitions: tuple[TopicPartition, ...]


class Group(msgspec.Struct, frozen=True):
    """A consumer group. `state` is Kafka's word: Stable, Empty, PreparingRebalance, Dead and so on."""

    name: str
    state: str
    assignor: str
    members: tuple[Member, ...]


def topic_name_mistake(name: str) -> str:
    """Return why a topic cannot have this name, or an empty string."""
    if is_legal_name(name):
        return ""
    return (
        f"topic {name[:300]!r} cannot exist: a name is 1 to 249 letters, digits, '.', '_' and '-', and not '.' or '..'"
    )


class Cluster:
    """Administration requests to a cluster.

    Every method raises `BrokerError`: `BrokerUnavailable` if it may work later, `BrokerRefused` if not, and
    `BrokerClosed` after `close`. Each takes at most `connect_timeout` plus twice `request_timeout`.
    """

    def __init__(self, settings: Settings, connector: Connector | None = None, owner: Supervisor | None = None) -> None:
        self.tasks = owner or Supervisor()
        self.nodes = Nodes(settings, connector, self.tasks)
        self.access = Access(self.nodes)
        self._settings = settings
        self._found: dict[str, tuple[float, Leaders | None]] = {}
        self._all: tuple[float, list[str]] = (0.0, [])

    async def close(self) -> None:
        """Close the connections. May be called more than once."""
        await self.nodes.close()

    # -- topics

    async def names(self, fresh: bool = False) -> list[str]:
        """Return the names of all visible topics, except the server's internal ones."""
        now = asyncio.get_running_loop().time()
        until, names = self._all
        if fresh or until < now:
            response = await self._metadata(None)
            names = sorted(name for code, name, internal, _ in response.topics if not code and not internal)
            self._all = (now + _KEPT, names)
        return names

    async def leaders(self, name: str, fresh: bool = False) -> Leaders | None:
        """Return the leaders of a topic's partitions, or None if it does not exist."""
        now = asyncio.get_running_loop().time()
        until, leaders = self._found.get(name, (0.0, None))
        return (await self.look([name]))[name] if fresh or until < now else leaders

    async def look(self, names: Collection[str], strict: bool = True) -> dict[str, Leaders | None]:
        """Look up the leaders of several topics. With `strict`, raises `BrokerRefused` for a topic without permission.
        Otherwise such topics are left out."""
        found: dict[str, Leaders | None] = {}
        now = asyncio.get_running_loop().time()
        if len(self._found) > _MOST:
            self._found.clear()
        for code, name, _, partitions in (await self._metadata(list(names))).topics:
            error = response_error(code, name) if code else None
            if error is not None and not error.retriable:
                if strict:
                    raise translated(error, f"asking for topic {name!r}") from error
                continue
            # A topic without partitions is just being created or deleted.
            leaders = _leaders(partitions) or None
            found[name] = leaders
            self._found[name] = (now + (_KEPT if leaders else _KEPT_MISSING), leaders)
        return found

    async def hidden(self, names: Collection[str]) -> set[str]:
        """Return those of these topics that the user may not describe. The server does not tell whether they exist."""
        return set(names).difference(await self.look(names, strict=False)) if names else set()

    async def _metadata(self, names: list[str] | None) -> Any:
        """Request metadata without creating topics, whatever auto.create.topics.enable says."""
        for name in names or ():
            if mistake := topic_name_mistake(name):
                raise BrokerRefused(f"Kafka: {mistake}")
        request = MetadataRequest(names, allow_auto_topic_creation=False)
        response = await self.nodes.ask(request, "asking for topics")
        self.nodes.heard(response)
        return response

    async def partitions(self, name: str, fresh: bool = False) -> range:
        """Return the numbers of a topic's partitions. Empty if it does not exist."""
        return range(len(await self.leaders(name, fresh) or ()))

    async def near(self, name: str) -> str:
        """Return ``; near it: 'orders'`` for an error message, or an empty string if no topic has a similar name."""
        try:
            close = difflib.get_close_matches(name, await self.names(), n=3)
        except BrokerError:
            return ""
        return f"; near it: {', '.join(map(repr, close))}" if close else ""

    # -- creating topics

    async def ensure(self, name: str, create: bool = True) -> Leaders:
        """Return the leaders of a topic's partitions. If it does not exist, create it (`create` and the setting
        `create_topics`) or raise `MissingTopic`."""
        leaders = await self.leaders(name)
        if leaders is None and is_broadcast(name):  # an outdated answer would discard the message in silence
            leaders = await self.leaders(name, fresh=True)
        if leaders is not None:
            return leaders
        if create and self._settings.create_topics:
            return await self.create(name)
        raise MissingTopic(
            f"Kafka: topic {name!r} does not exist{await self.near(name)}; create it, or set create_topics=true"
        )

    async def require(self, names: Collection[str], who: str) -> None:
        """Call `ensure` for several topics. One error names all that are missing."""
        if names:
            await self.look(names)
        missing: list[str] = []
        for name in names:
            try:
                await self.ensure(name)
            except MissingTopic as error:
                missing.append(str(error).removeprefix("Kafka: "))
        if missing:
            raise MissingTopic(f"{who}: {'; '.join(missing)}")

    async def create(
        self,
        name: str,
        partitions: int | None = None,
        replication: int | None = None,
        config: Mapping[str, str] | None = None,
    ) -> Leaders:
        """Create a topic, by default as the settings say, and wait until all partitions have a leader. It is no error
        if the topic exists, because two processes may create it at the same time."""
        what = f"creating topic {name!r}"
        if mistake := topic_name_mistake(name):
            raise BrokerRefused(f"Kafka: {what}: {mistake}")
        settings = self._settings
        new: tuple[Any, ...] = (
            name,
            settings.partitions if partitions is None else partitions,
            settings.replication if replication is None else replication,
            [],
            list((config or {}).items()),
        )
        request = CreateTopicsRequest([new], round(settings.request_timeout * 1000), False)

        async def once() -> Leaders:
            response = await self.nodes.ask(request, what, node=self._controller())
            for _, code, said in response.topic_errors:
                if code not in (0, _EXISTS):
                    raise response_error(code, said)
            return await self.patiently(what, led)

        async def led() -> Leaders:
            leaders = (await self.look([name]))[name]
            if leaders is None or -1 in leaders:
                raise LeaderNotAvailableError("its partitions have no leaders yet")
            return leaders

        await self.nodes.learn() if not self.nodes.numbers else None
        return await self.patiently(what, once)

    def _controller(self) -> int | None:
        return self.nodes.controller if self.nodes.controller in self.nodes.numbers else None

    # -- offsets

    async def earliest(self, partitions: Iterable[TopicPartition], strict: bool = True) -> dict[TopicPartition, int]:
        """Return the first existing offset of each partition. With `strict`, raises `MissingTopic` for a partition that
        does not exist. Otherwise such partitions are left out."""
        return await self._offsets(dict.fromkeys(partitions, _EARLIEST), strict)

    async def latest(self, partitions: Iterable[TopicPartition], strict: bool = True) -> dict[TopicPartition, int]:
        """Return the offset behind the last readable record of each partition. With ``read_committed`` that is before
        the first open transaction. `strict`: as in `earliest`."""
        return await self._offsets(dict.fromkeys(partitions, _LATEST), strict)

    async def ends(self, name: str) -> dict[TopicPartition, int]:
        """Return `latest` for all partitions of a topic."""
        return await self.latest([TopicPartition(name, number) for number in await self.partitions(name, fresh=True)])

    async def at(self, partitions: Iterable[TopicPartition], timestamp: float) -> dict[TopicPartition, int | None]:
        """Return the first offset of each partition that was published at `timestamp` (seconds since 1970) or later, or
        None."""
        found = await self._offsets(dict.fromkeys(partitions, max(0, round(timestamp * 1000))))
        return {tp: offset if offset >= 0 else None for tp, offset in found.items()}

    async def _offsets(self, wanted: dict[TopicPartition, int], strict: bool = True) -> dict[TopicPartition, int]:
        what = "asking for offsets"
        found: dict[TopicPartition, int] = {}

        async def some(leader: int, partitions: Collection[TopicPartition]) -> None:
            topics = by_topic((tp, (tp.partition, wanted[tp])) for tp in partitions)
            committed = int(self._settings.isolation == "read_committed")
            response = await self.nodes.ask(OffsetRequest(-1, committed, topics), what, node=leader)
            for topic, answers in response.topics:
                for partition, code, _, offset in answers:
                    if code:
                        raise response_error(code, f"{topic}-{partition}")
                    found[TopicPartition(topic, partition)] = offset

        await self._of_leaders(what, lambda: wanted.keys() - found.keys(), some, strict)
        return found

    async def delete_records(self, before: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
        """Delete all records before these offsets (-1: all records). Return where each partition begins now."""
        return await self._delete_records(before)

    async def check_deletion(self, partitions: Iterable[TopicPartition]) -> None:
        """Delete nothing, but raise the refusal that `delete_records` would get."""
        await self._delete_records(dict.fromkeys(partitions, 0))

    async def _delete_records(self, before: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
        what = "deleting records"
        done: dict[TopicPartition, int] = {}

        async def some(leader: int, partitions: Collection[TopicPartition]) -> None:
            topics = by_topic((tp, (tp.partition, before[tp])) for tp in partitions)
            request = DeleteRecordsRequest(topics, round(self._settings.request_timeout * 1000))
            response = await self.nodes.ask(request, what, node=leader)
            for topic, answers, *_ in response.topics:
                for partition, low, code, *_ in answers:
                    if code:
                        raise response_error(code, f"{topic}-{partition}")
                    done[TopicPartition(topic, partition)] = low

        await self._of_leaders(what, lambda: before.keys() - done.keys(), some)
        return done

    async def _of_leaders(
        self,
        what: str,
        left: Callable[[], Collection[TopicPartition]],
        some: Callable[[int, Collection[TopicPartition]], Awaitable[None]],
        strict: bool = True,
    ) -> None:
        """Send requests to the leaders of the remaining partitions at the same time, and repeat it for those that have
        moved. `strict`: as in `earliest`."""

        async def once() -> None:
            partitions = left()
            found = await self.look({tp.topic for tp in partitions})
            led: defaultdict[int, list[TopicPartition]] = defaultdict(list)
            for tp in partitions:
                leaders = found.get(tp.topic) or ()
                if tp.partition < len(leaders):
                    led[leaders[tp.partition]].append(tp)
                elif strict:
                    raise MissingTopic(f"Kafka: {what}: there is no partition {tp.topic}-{tp.partition}")
            if -1 in led:
                raise LeaderNotAvailableError(f"{led[-1][0].topic}-{led[-1][0].partition} has no leader")
            await asyncio.gather(*(some(leader, tps) for leader, tps in led.items()))

        if left():
            await self.patiently(what, once)

    # -- groups

    async def committed(
        self, group: str, partitions: Iterable[TopicPartition] | None = None
    ) -> dict[TopicPartition, int]:
        """Return the committed offsets of a group, for these partitions or for all visible ones (None)."""
        return {tp: offset for tp, (offset, _) in (await self.committed_with_text(group, partitions)).items()}

    async def committed_with_text(
        self, group: str, partitions: Iterable[TopicPartition] | None = None
    ) -> dict[TopicPartition, tuple[int, str]]:
        """Return the committed offsets and the texts stored beside them (Kafka's "metadata")."""
        what = f"asking for the offsets of group {group!r}"
        topics = None if partitions is None else by_topic((tp, tp.partition) for tp in partitions)
        found: dict[TopicPartition, tuple[int, str]] = {}

        async def once() -> None:
            coordinator = await self.coordinator(group, what)
            response = await self.nodes.ask(OffsetFetchRequest(group, topics), what, node=coordinator)
            if code := getattr(response, "error_code", 0):
                raise response_error(code)
            for topic, answers in response.topics:
                for partition, offset, text, code in answers:
                    if code:
                        raise response_error(code, f"{topic}-{partition}")
                    if offset >= 0:
                        found[TopicPartition(topic, partition)] = offset, text or ""

        await self.patiently(what, once)
        return found

    async def commit(self, group: str, offsets: Mapping[TopicPartition, tuple[int, str]]) -> None:
        """Commit offsets with their texts, for a group without members."""
        what = f"committing for group {group!r}"
        rows = by_topic((tp, (tp.partition, *commit)) for tp, commit in offsets.items())

        async def once() -> None:
            request = OffsetCommitRequest(group, _NOBODY, "", _FOR_EVER, rows)
            response = await self.nodes.ask(request, what, node=await self.coordinator(group, what))
            for topic, answers in response.topics:
                for partition, code in answers:
                    if code:
                        raise response_error(code, f"{topic}-{partition}")

        await self.patiently(what, once)

    async def groups(self) -> list[str]:
        """Return the names of the visible consumer groups; see `Access.lists_all_groups`."""
        what = "listing consumer groups"
        await self._metadata([])

        async def one(node: int) -> set[str]:
            response = await self.nodes.ask(ListGroupsRequest(), what, node=node)
            if response.error_code:
                raise response_error(response.error_code)
            return {name for name, kind in response.groups if kind in ("consumer", "")}

        async def once() -> list[str]:
            return sorted(set().union(*await asyncio.gather(*map(one, self.nodes.numbers))))

        return await self.patiently(what, once)

    async def group(self, name: str) -> Group:
        """Describe a group. The state is "Dead" if it does not exist. It is "Unknown", without members, if the group
        uses the new protocol (KIP-848), which only shows in the list of groups."""
        what = f"asking for group {name!r}"

        async def once() -> Group:
            coordinator = await self.coordinator(name, what)
            response = await self.nodes.ask(DescribeGroupsRequest([name]), what, node=coordinator)
            code, _, state, _, assignor, members, *_ = response.groups[0]
            if code:
                raise response_error(code, name)
            return Group(name, state, assignor, tuple(_member(member) for member in members))

        found = await self.patiently(what, once)
        if found.state == "Dead" and name in await self.groups():
            return msgspec.structs.replace(found, state="Unknown")
        return found

    async def coordinator(self, group: str, what: str) -> int:
        """Return the number of the node that coordinates a group. Raises a `KafkaError` or a `BrokerError`. `patiently`
        retries while there is no coordinator."""
        response = await self.nodes.ask(FindCoordinatorRequest(group, 0), what)
        if response.error_code:
            raise response_error(response.error_code, group)
        if response.coordinator_id not in self.nodes.numbers:
            await self._metadata([])
        number: int = response.coordinator_id
        return number

    # -- other requests

    async def config(self, topic: str, key: str) -> str | None:
        """Return a value of a topic's configuration, for example ``max.message.bytes``, including the server's
        defaults."""
        return (await self.configs(topic, [key])).get(key)

    async def configs(self, topic: str, keys: Sequence[str]) -> dict[str, str | None]:
        """Return several values, as `config` does."""
        what = f"asking for {', '.join(keys)} of topic {topic!r}"
        response = await self.nodes.ask(DescribeConfigsRequest([(_TOPIC, topic, list(keys))]), what)
        code, said, _, _, entries = response.resources[0]
        if code:
            error = response_error(code, said)
            raise translated(error, what) from error
        return {entry[0]: entry[1] for entry in entries}

    async def patiently(self, what: str, once: Callable[[], Awaitable[T]]) -> T:
        """Call `once`, and retry while leaders or coordinators are moving, for at most `request_timeout`."""
        loop = asyncio.get_running_loop()
        end = loop.time() + self._settings.request_timeout
        pause = 0.02
        while True:
            try:
                return await once()
            except KafkaError as error:
                if not error.retriable or loop.time() + pause > end:
                    raise translated(error, what) from error
            except BrokerUnavailable:
                if loop.time() + pause > end:
                    raise
            await asyncio.sleep(pause)
            pause = min(pause * 2, 0.5)


def _leaders(partitions: Sequence[Any]) -> Leaders:
    led = {number: leader for _, number, leader, *_ in partitions}
    return tuple(led.get(number, -1) for number in range(max(led, default=-1) + 1))


def _member(raw: Any) -> Member:
    member_id, client_id, host, _, assigned, *_ = raw
    given = MemberAssignment.decode(assigned).assignment if assigned else []
    partitions = tuple(TopicPartition(topic, number) for topic, numbers in given for number in numbers)
    return Member(member_id, client_id, host, partitions)

"""Joining a consumer group: checks the topics, creates the consumer, and decides where new partitions begin."""

from __future__ import annotations

import asyncio
import logging
import os
import re
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from functools import partial
from hashlib import sha256

from aiokafka import TopicPartition
from aiokafka.errors import KafkaError, RebalanceInProgressError, UnknownMemberIdError

from streamfw.broker import Position, Subscription
from streamfw.errors import BrokerError, BrokerRefused, PublishError
from streamfw.features.shared.handover import merged
from streamfw.message import Outgoing
from streamfw.util.cancellation import to_its_end
from streamfw_kafka.admin.cluster import Cluster
from streamfw_kafka.admin.groups import offsets_of
from streamfw_kafka.admin.mirrors import FORGOTTEN, progress_in, read_mirrors, retire_mirrors
from streamfw_kafka.admin.topic_id import full_id, is_recreated, topic_id
from streamfw_kafka.errors import DRIVER_ERRORS, translated
from streamfw_kafka.protocol.clients import use_links
from streamfw_kafka.protocol.finished import finished_word
from streamfw_kafka.protocol.group_consumer import GroupConsumer, fresh_assignor
from streamfw_kafka.protocol.nodes import by_topic
from streamfw_kafka.publish.publisher import MAX_BYTES
from streamfw_kafka.settings import Settings, client_arguments
from streamfw_kafka.topic import Topic, name_mistake, topic_of, whole

from .membership import Membership
from .new_topics import EarlierReaders, pattern_word
from .recreated import restart_recreated
from .retention import check_retention
from .transactions import Transactions
from .unassigned import keep_assigned

log = logging.getLogger("streamfw.kafka")
Publish = Callable[[Sequence[Outgoing]], Awaitable[Sequence[PublishError | None]]]
DEFAULTS = dict(zip(reversed(Settings.__struct_fields__), reversed(Settings.__struct_defaults__), strict=False))
EARLIEST = "earliest"
LATEST = "latest"
# The server keeps no trace of a group whose offsets have expired, so such a group looks like a new one.
_NO_POSITION = "the group has not read it before, or its position has expired (offsets.retention.minutes)"


class GroupJoiner:
    """Joins the group of one subscription, at first and after each failure."""

    def __init__(
        self,
        subscription: Subscription,
        settings: Settings,
        cluster: Cluster,
        publish: Publish,
        transactions: Transactions | None = None,
    ) -> None:
        self.subscription = subscription
        self.settings = settings
        self.cluster = cluster
        self.transactions = transactions
        self.publish = publish
        self.tasks = cluster.tasks  # a source puts its own supervisor here
        self.topic: Topic = topic_of(subscription)
        self.retry_name = self.topic.retry_name(subscription.group)
        self.retry_limit: int | None = None  # the largest batch that the retry topic accepts, in bytes; None: unknown
        self.retry_retention: float | None = None  # in seconds; None: unknown
        self._has_checked_letters = False
        # The partitions when the group was first joined, with their ends if reading starts there.
        self._there: dict[TopicPartition, int | None] | None = None
        self._known: set[str] = set()  # topics that the group had committed offsets for at that time, and new ones
        self._doubts: dict[str, str] = {}  # why the other topics of a pattern may be old
        self._skipped_ids: dict[str, str] = {}  # of the topics whose records ``latest`` skips
        self._began = time.time()
        self._thrown_out: list[float] = []
        self._holder = "" if subscription.attempts is None else os.urandom(4).hex()

    def limits(self) -> tuple[int, int]:
        """Return `open_limit` and `window_limit`. While messages wait, the defaults grow by the subscriber's ``held``,
        so that it decides how many of those are passed over."""
        opened = self.settings.open_limit
        window = self.settings.window_limit
        waiting, most = self.subscription.pump.held
        if not waiting:
            return opened, window
        return (
            opened + most if opened == DEFAULTS["open_limit"] else opened,
            window + most if window == DEFAULTS["window_limit"] else window,
        )

    async def join(self) -> Membership:
        """Connect and join. Returns when this member has its partitions. If the group is still busy after
        `connect_timeout`, it returns without them and they come later. Raises a `BrokerError`."""
        await self._check_topics()
        await self._look_around()
        await self._ask_for_limit()
        await self._check_retention()
        what = f"subscribing to {self.topic.name!r} in group {self.subscription.group!r}"
        was_shared = any(map(self._reads, await read_mirrors(self.cluster, self.subscription.group)))
        consumer = self._made()
        use_links(consumer._client, self.cluster.nodes)
        membership = Membership(
            consumer,
            self.subscription,
            self.settings,
            first=self._first,
            inherit=self._inherit if was_shared else None,
            fence=None if self.transactions is None else self.transactions.fence,
            manual=self.topic.partitions is not None,
            thrown_out=self._thrown_out,
            holder=self._holder,
            pattern_word=lambda: self._pattern_word(consumer.subscription()),
            owner=self.tasks,
        )
        try:
            await self._start(consumer)
            await self._subscribe(consumer, membership)
            membership.check()
        except (KafkaError, OSError, TimeoutError) as error:
            await to_its_end(self._give_up(consumer))
            raise translated(error, what) from error
        except BaseException:
            await to_its_end(self._give_up(consumer))
            raise
        if self.topic.partitions is None:
            watch = partial(keep_assigned, membership, self.subscription, self.cluster)
            membership.chores.repeat("looking for unassigned partitions", watch)
        look = partial(restart_recreated, membership, self.cluster, self.topic.truncated != "end")
        membership.chores.repeat("looking for recreated topics", look)
        return membership

    async def create_group(self) -> str | None:
        """Check the topics and commit the first offsets, without joining, which would pause the members. See
        `Connection.create_group`."""
        await self._check_topics()
        await self._look_around()
        group = self.subscription.group
        if any(map(self._reads, await read_mirrors(self.cluster, group))):
            return None  # it continues where the shared group of this name was
        new = await self._uncommitted()
        if not new:
            return None
        offsets = await self._first(new)
        text = self._pattern_word({tp.topic for tp in self._there or new})
        try:
            await self.cluster.commit(group, {tp: (offset, text) for tp, offset in offsets.items()})
        except BrokerError as error:
            if not isinstance(error.__cause__, UnknownMemberIdError | RebalanceInProgressError):
                raise
            if self.topic.start != EARLIEST and await self._uncommitted():
                return "the group has members, so Kafka stores no position for it until this subscriber starts"
        return None

    async def _uncommitted(self) -> set[TopicPartition]:
        names = self._names() if self.topic.pattern is None else await self._matching()
        there = {TopicPartition(name, n) for name in names for n in await self.cluster.partitions(name, fresh=True)}
        if self.topic.partitions is not None:
            there = {tp for tp in there if tp.partition in self.topic.partitions}
        return there.difference(await self.cluster.committed(self.subscription.group, there))

    async def _give_up(self, consumer: GroupConsumer) -> None:
        """Close everything that a failed join has opened."""
        await consumer.end(1.0)
        if self.transactions is not None:
            await self.transactions.close()

    async def _start(self, consumer: GroupConsumer) -> None:
        try:
            async with asyncio.timeout(self.settings.connect_timeout):
                await consumer.start()
        except DRIVER_ERRORS as error:
            raise translated(error, f"connecting to read {self.topic.name!r}") from error

    def _made(self) -> GroupConsumer:
        settings = self.settings
        arguments = client_arguments(settings)
        return GroupConsumer(
            fresh_assignor(self.retry_name),
            client_id=self._client_id(),
            group_id=self.subscription.group,
            group_instance_id=self._instance(),
            session_timeout_ms=round(settings.session_timeout * 1000),
            heartbeat_interval_ms=round(settings.heartbeat * 1000),
            rebalance_timeout_ms=round(settings.rebalance_timeout * 1000),
            max_poll_interval_ms=round(settings.max_poll_interval * 1000),
            fetch_max_wait_ms=round(settings.fetch_wait * 1000),
            isolation_level=settings.isolation,
            **{name: value for name, value in arguments.items() if name != "client_id"},
        )

    def _client_id(self) -> str:
        """Return the client id, which Kafka's tools show for each member. The default gets the process's name added. An
        id from the settings is kept, because quotas refer to it."""
        given = self.settings.client_id
        member = self.subscription.member
        return f"{given}-{member}" if member and given == DEFAULTS["client_id"] else given

    def _instance(self) -> str | None:
        """Return the name of a static member. Each subscriber of a process is a member of its own."""
        who = self.settings.static_member
        topic = self.topic
        if who is None or topic.partitions is not None:
            return None
        if name_mistake(name := f"{who}.{topic.name}") is None:  # the server has the same rule for these names
            return name
        return f"{who[:200]}.{sha256(name.encode()).hexdigest()[:32]}"

    async def _subscribe(self, consumer: GroupConsumer, membership: Membership) -> None:
        topic = self.topic
        if topic.partitions is not None:
            assigned = {TopicPartition(topic.name, number) for number in topic.partitions}
            consumer.assign(assigned)
            async with asyncio.timeout(self.settings.connect_timeout):
                await consumer._coordinator.ensure_coordinator_known()
                await membership.take_over(assigned)
            return
        if topic.pattern is not None:
            consumer.subscribe(pattern=self._whole_pattern(), listener=membership)
        else:
            consumer.subscribe(topics=self._names(), listener=membership)
        deadline = asyncio.get_running_loop().time() + self.settings.connect_timeout
        while not membership.opened.is_set():
            if asyncio.get_running_loop().time() > deadline:
                log.warning("%r: the group is still busy with its members; joining goes on", self.subscription)
                return
            await membership.wait_opened()

    def _names(self) -> list[str]:
        return [self.topic.name, *([self.retry_name] if self.retry_name else [])]

    def _whole_pattern(self) -> str:
        """Never subscribe to our own dead letter topic."""
        return whole(str(self.topic.pattern), self.subscription.listed_at)

    # -- topics

    async def _check_topics(self) -> None:
        wanted = [] if self.topic.pattern is not None else self._names()
        if self.subscription.dead_letter is not None:
            wanted.append(self.subscription.dead_letter)
        await self.cluster.require(wanted, f"{self.subscription!r}")
        start = self.topic.start
        if named := {*(self.topic.partitions or ()), *(start if isinstance(start, Mapping) else ())}:
            there = await self.cluster.partitions(self.topic.name)
            if missing := sorted(named - set(there)):
                raise BrokerRefused(
                    f"{self.subscription!r}: topic {self.topic.name!r} has {len(there)} partitions, and no {missing}"
                )

    async def _ask_for_limit(self) -> None:
        if self.retry_name is None or self.retry_limit is not None:
            return
        try:
            value = await self.cluster.config(self.retry_name, MAX_BYTES)
        except BrokerError as error:  # the user may lack the right to ask
            log.info("%r: how large a record of its retry topic may be: %s", self.subscription, error)
            return
        self.retry_limit = int(value) if value is not None and value.isdecimal() else None

    async def _check_retention(self) -> None:
        cluster = self.cluster
        subscription = self.subscription
        if self.retry_name is not None and self.retry_retention is None:
            self.retry_retention = await check_retention(cluster, subscription, self.retry_name, "retries")
        if subscription.dead_letter is not None and not self._has_checked_letters:
            self._has_checked_letters = True
            await check_retention(cluster, subscription, subscription.dead_letter, "dead letters")

    # -- where to begin

    async def _look_around(self) -> None:
        """Note the ends of all partitions before the group is joined for the first time. ``latest`` means messages
        published after this moment, not after the join. This must happen before joining, because afterwards other new
        members may have committed offsets."""
        if self.topic.start == EARLIEST or self._there is not None:
            return
        names = self._names() if self.topic.pattern is None else await self._matching()
        there = [TopicPartition(name, n) for name in names for n in await self.cluster.partitions(name, fresh=True)]
        self._known = {tp.topic for tp in await self.cluster.committed(self.subscription.group, there)}
        if self.topic.start != LATEST:
            self._there = dict.fromkeys(there)
            return
        ends = await self.cluster.latest(there)
        unread = dict(by_topic((tp, tp) for tp, end in ends.items() if end and tp.topic not in self._known))
        self._skipped_ids = {name: await full_id(self.cluster, name) for name in unread}
        if self.topic.pattern is not None and self._known and unread:
            await self._find_new_topics(str(self.topic.pattern), unread)
        self._there = {**ends}

    async def _find_new_topics(self, pattern: str, unread: Mapping[str, list[TopicPartition]]) -> None:
        earlier = EarlierReaders(pattern, await self.cluster.committed_with_text(self.subscription.group))
        for name, filled in unread.items():
            if doubt := await earlier.doubt(self.cluster, filled):
                self._doubts[name] = f"nothing proves that the topic is new, because {doubt}"
            else:
                self._known.add(name)

    def _pattern_word(self, topics: Collection[str]) -> str:
        if self.topic.pattern is None or self.topic.start != LATEST:
            return ""
        return pattern_word(str(self.topic.pattern), self._began, len(topics))

    async def _matching(self) -> list[str]:
        pattern = re.compile(self._whole_pattern())
        return [name for name in await self.cluster.names() if pattern.match(name)]

    def _reads(self, tp: TopicPartition) -> bool:
        return (
            tp.topic == self.topic.name
            if self.topic.pattern is None
            else bool(re.match(self._whole_pattern(), tp.topic))
        )

    async def _inherit(
        self,
        consumer: GroupConsumer,
        assigned: Collection[TopicPartition],
        commits: dict[TopicPartition, tuple[int, str]],
    ) -> None:
        """Commit what the shared group of this name has finished. Then retire its mirror, which would undo a seek."""
        group = self.subscription.group
        mirrors = {tp: one for tp, one in (await read_mirrors(self.cluster, group)).items() if tp in assigned}
        ids = {name: await topic_id(self.cluster, name) for name in {tp.topic for tp in mirrors}}
        offsets = {}
        texts = {}
        for tp, mirror in mirrors.items():
            if mirror.topic_id == ids[tp.topic] and (mirror.at != FORGOTTEN or self.topic.start != "latest"):
                own = progress_in(*commits.get(tp, (0, "")))
                progress = mirror.progress if own.first == mirror.took else merged(mirror.progress, own)
                offsets[tp], texts[tp] = commits[tp] = progress.first, finished_word(*progress)
        if offsets:
            await consumer.commit_once(offsets, self.settings.commit_timeout, texts)
            text = "%r continues where the shared group of this name was"
            if any(one.running for one in mirrors.values()):
                text += "; that still runs or was just killed, so the latest messages may be handled twice"
            log.warning(text, self.subscription)
        await retire_mirrors(self.cluster, group, mirrors)

    async def _first(self, unknown: Collection[TopicPartition]) -> dict[TopicPartition, int]:
        """Return the first offsets of partitions without a committed offset."""
        start = self.topic.start
        earliest = await self.cluster.earliest(unknown)
        if start == EARLIEST:
            return earliest
        for name in self._skipped_ids.keys() & {tp.topic for tp in unknown}:
            if is_recreated(self._skipped_ids[name], await full_id(self.cluster, name)):
                self._known.add(name)
        # Partitions that were added later are read from the beginning, because we may have noticed them late.
        there = self._there or {}
        # Retry topics too, because they only hold messages that this group has taken.
        not_old = {*self._known, self.retry_name}
        old = {tp: end for tp, end in there.items() if tp in earliest and tp.topic not in not_old}
        found = await self.offsets_of(start, old) if start != LATEST else old
        begin = {tp: max(found.get(tp) or 0, offset) for tp, offset in earliest.items()}
        log.info("%r: begins at %s", self.subscription, {f"{tp.topic}-{tp.partition}": at for tp, at in begin.items()})
        if start == LATEST:
            for name, skipped in by_topic((tp, begin[tp] - at) for tp, at in earliest.items() if begin[tp] > at):
                log.warning(
                    "%r: the group has no position in topic %r, so start='latest' skips up to %d stored messages: %s. "
                    "To read them, stop the group, and use `streamfw kafka seek`",
                    self.subscription, name, sum(skipped), self._doubts.get(name, _NO_POSITION),
                )  # fmt: skip
        return begin

    async def offsets_of(self, to: Position, partitions: Collection[TopicPartition]) -> dict[TopicPartition, int]:
        """Return the offsets of a position in these partitions. Partitions that it does not name are left out."""
        if not isinstance(to, Mapping):
            return await offsets_of(self.cluster, to, partitions)
        named = {tp: to[tp.partition] for tp in partitions if tp.partition in to and tp.topic == self.topic.name}
        return await self._nearest(named)

    async def _nearest(self, wanted: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
        """Limit offsets to the range that exists. An offset behind the end would skip the next messages."""
        first = await self.cluster.earliest(wanted)
        ends = await self.cluster.latest(wanted)
        for tp, offset in wanted.items():
            if offset > ends[tp]:
                text = "%r: offset %d of %s-%d is not there yet: it ends at %d, and is read from there"
                log.warning(text, self.subscription, offset, *tp, ends[tp])
        return {tp: min(max(offset, first[tp]), ends[tp]) for tp, offset in wanted.items()}

"""Shared topics as a feature of a connection: checks, opening, and their groups in its administration."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import cached_property

from streamfw.broker import QueueStatus, Subscription
from streamfw.contracts.administration import Portion, Removal, RetryingMessage
from streamfw.contracts.logs import Progress, Removed
from streamfw.errors import BrokerRefused
from streamfw.features.shared.discarding import SharedRemoval
from streamfw.features.shared.handover import forget
from streamfw.features.shared.inspection import inspecting, retries_in, status_of, waiting_in
from streamfw.features.shared.options import Shared
from streamfw.features.shared.replica import Replica
from streamfw.features.shared.source import SharedSources
from streamfw.message import Message
from streamfw_kafka.admin.cluster import Cluster, MissingTopic
from streamfw_kafka.admin.groups import withdraw
from streamfw_kafka.admin.mirrors import FORGOTTEN, Mirror, in_use, read_mirrors, write_mirrors
from streamfw_kafka.admin.topic_id import topic_id
from streamfw_kafka.settings import Settings
from streamfw_kafka.topic import Topic

from .topic_log import TopicLog

_OF_CONSUMER_GROUPS = ("pattern", "partitions", "retry_topic", "overtaking", "transactional_id")


def shared_mistakes(shared: Shared, subscription: Subscription) -> list[str]:
    """Return what is wrong with a subscription to a shared topic, as sentences."""
    topic = shared.log
    if not isinstance(topic, Topic):
        return [f"{shared!r}: on Kafka, write Shared(Topic({shared.name!r}), store=..)"]
    found = [
        f"Topic({option}=..) is for consumer groups; a shared reader reads one whole topic and stores its own retries"
        for option in _OF_CONSUMER_GROUPS
        if getattr(topic, option) not in (None, False)
    ]
    return [*(found or topic.mistakes(subscription)), *shared.mistakes(subscription, has_journals=False)]


class SharedTopics(SharedSources):
    """See `Logs`. Commands find the store of a group by the subscriptions of an app. Otherwise they use its mirror."""

    settings: Settings
    cluster: Cluster

    async def open_log(self, log: object, subscription: Subscription | None = None) -> TopicLog:
        """See `Logs.open_log`."""
        assert isinstance(log, Topic)
        if subscription is not None:
            await self.cluster.require([log.name, *filter(None, [subscription.dead_letter])], repr(subscription))
            if isinstance(subscription.source, Shared):
                self.listed_groups[log.name, subscription.group] = subscription.source
        opened = TopicLog(self.cluster.nodes.connector, log, self.cluster.tasks)
        try:
            await opened.begin()
        except BaseException:
            await opened.close()
            raise
        return opened

    @asynccontextmanager
    async def _inspecting(self, shared: Shared, group: str) -> AsyncIterator[tuple[TopicLog, Replica]]:
        async with shared.connect_store() as store:
            log = await self.open_log(shared.log)
            async with inspecting(log, store, group) as replica:
                yield log, replica

    @cached_property
    def listed_groups(self) -> dict[tuple[str, str], Shared]:
        """The shared groups that this connection has opened or listed, by topic and group."""
        return {}

    async def with_shared_groups(
        self, queues: Sequence[QueueStatus], subscriptions: Sequence[Subscription]
    ) -> list[QueueStatus]:
        """Add the status of the shared ones among these subscriptions."""
        found = list(queues)
        for one in subscriptions:
            if isinstance(one.source, Shared):
                with suppress(Removed, MissingTopic):
                    async with self._inspecting(one.source, one.group) as (log, replica):
                        if not log.has_epoch(replica.machine.epoch):  # it has not read this topic yet
                            continue
                        found = [q for q in found if q.name != one.name or q.group not in ("", one.group)]
                        found.append(await status_of(log, replica, one.group))
                        self.listed_groups[one.name, one.group] = one.source
        return found

    async def peek_shared(self, shared: Shared, group: str, limit: int) -> Sequence[Message]:
        """See `Administration.peek`."""
        with suppress(Removed, MissingTopic):
            async with self._inspecting(shared, group) as (log, replica):
                return await waiting_in(log, replica, limit)
        return ()

    async def shared_retries(self, shared: Shared, subscription: Subscription, limit: int) -> Sequence[RetryingMessage]:
        """See `Retrying.retries`."""
        with suppress(Removed, MissingTopic):
            async with self._inspecting(shared, subscription.group) as (log, replica):
                return await retries_in(log, replica, limit)
        return ()

    async def remove_shared(
        self, shared: Shared, subscription: Subscription, removal: Removal
    ) -> AsyncIterator[Portion]:
        """See `Discarding.remove`."""
        with suppress(Removed, MissingTopic):
            async with self._inspecting(shared, subscription.group) as (log, replica):
                async for portion in SharedRemoval(log, replica, subscription, removal).portions(self.publish):
                    yield portion

    async def withdraw_group(self, name: str, group: str) -> int:
        """Remove a consumer group or a shared one. Without its store, the journal follows when the group returns."""
        cluster = self.cluster
        left = None
        mirrors = await read_mirrors(cluster, group, name)
        if (shared := self.listed_groups.get((name, group))) is not None:
            async with shared.connect_store() as store:
                with suppress(Removed, MissingTopic):
                    left = await forget(await self.open_log(shared.log), store, group)
        if left is None and any(one.running for one in mirrors.values()):
            raise BrokerRefused(f"group {group!r} still reads {name!r}; stop its processes first")
        uncommitted = await withdraw(cluster, name, group)
        if left is None and not in_use(mirrors):
            return uncommitted
        ends = await cluster.ends(name)
        epoch = await topic_id(cluster, name)
        if mirrors:
            await write_mirrors(cluster, group, {tp: Mirror(Progress(at), epoch, FORGOTTEN) for tp, at in ends.items()})
        unfinished = [ends[tp] - one.progress.first - one.progress.digits.count("0") for tp, one in mirrors.items()]
        return max(0, sum(unfinished)) if left is None else left

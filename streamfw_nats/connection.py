"""`NatsConnection`: publishes, opens sources, and answers the commands for operators."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import aclosing
from typing import Final

from streamfw.administration import Administration, DeadLetters, Discarding, Portion, Removal, Retrying, RetryingMessage
from streamfw.broker import REPLY_PREFIX, Connection, Health, QueueStatus, Source, Subscription
from streamfw.brokerkit import (
    BrokerError,
    BrokerRefused,
    BrokerUnavailable,
    Message,
    Outgoing,
    PublishError,
    supervisor_of,
    to_its_end,
)

from .admin.letters import NatsDeadLetters
from .admin.removal import GroupRemoval, withdraw
from .admin.status import queues, view_of
from .client import Client
from .consume.inbox import InboxSource
from .consume.source import NatsSource
from .core_requests import CoreRequests
from .errors import ENABLE_JETSTREAM, NoResponders
from .jetstream import JetStream
from .names import INBOXES, mistakes_of
from .private import RAW_MESSAGES
from .publisher import Publisher
from .settings import Settings
from .topology import Topology

_OLD_CLUSTER: Final = (
    "the server runs NATS 2.9, and in a cluster of that version a group can stall or repeat an attempt after a node "
    "is killed: use 2.15 for replicas"
)


class NatsConnection(Administration, Retrying, Discarding, Connection):
    """See `Connection`."""

    def __init__(self, settings: Settings) -> None:
        self._client = Client(settings, supervisor_of(self))
        self._jetstream = JetStream(self._client)
        self._topology = Topology(self._jetstream)
        self._sources: set[Source] = set()
        self._publisher = Publisher(self._jetstream, self._topology, CoreRequests(self._client, self._sources))

    async def begin(self) -> None:
        """See `Connection.begin`."""
        RAW_MESSAGES.require()
        try:
            await self._jetstream.streams(f"{REPLY_PREFIX}check")
        except NoResponders:
            if (domain := self._client.settings.domain) is not None:
                raise BrokerUnavailable(
                    f"{self._client.server} reaches no JetStream with domain={domain!r}: correct the name, or see "
                    "that the leaf node is connected"
                ) from None
            raise BrokerRefused(
                f"{self._client.server} has no JetStream: {ENABLE_JETSTREAM}; on a leaf node, set domain="
            ) from None

    async def close(self) -> None:
        """See `Connection.close`."""
        try:
            await asyncio.gather(*[source.close() for source in self._sources])
        finally:
            await self._client.close()

    async def check(self) -> Health:
        """See `Connection.check`."""
        self._client.check_open()
        try:
            await self._jetstream.streams(f"{REPLY_PREFIX}check")
        except BrokerError as error:
            return Health(False, str(error))
        return Health(True)

    def locked_out(self) -> str | None:
        """See `Connection.locked_out`."""
        return self._client.admission.refusal

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """See `Connection.publish`. The server confirms a message before it syncs its disk."""
        return [None if isinstance(result, int) else result for result in await self._publisher.publish(messages)]

    # -- groups

    async def expect(self, subscriptions: Sequence[Subscription]) -> Sequence[str]:
        """Create the first groups of a name together, and warn of settings that lose messages."""
        own = [one for one in subscriptions if not one.elsewhere and not one.name.startswith(INBOXES)]
        warnings: list[str] = []
        if own and self._client.settings.replicas > 1 and (await self._client.wire()).version < (2, 10):
            warnings.append(_OLD_CLUSTER)
        for subscription in own:
            self._refuse_mistakes(subscription)
            warnings += await self._topology.warnings(subscription, *await self._topology.register(subscription, own))
        return list(dict.fromkeys(warnings))

    async def create_group(self, subscription: Subscription, among: Sequence[Subscription]) -> str | None:
        """See `Connection.create_group`. It also creates the stream of the dead letters, for apps that may not."""
        self._refuse_mistakes(subscription)
        await self._topology.register(subscription, [one for one in among if not one.elsewhere])
        if subscription.dead_letter is not None:
            await self._topology.stream(subscription.dead_letter)
        return None

    async def open(self, subscription: Subscription) -> Source:
        """See `Connection.open`."""
        self._refuse_mistakes(subscription)
        source: InboxSource | NatsSource
        if subscription.source is None and subscription.name.startswith(INBOXES):
            source = InboxSource(self._client, subscription.name, self._sources.discard)
        else:
            group, consumer = await self._topology.register(subscription, ())
            source = NatsSource(self._topology, group, consumer, subscription, self._sources.discard)
        self._sources.add(source)
        try:
            await (source.reopen() if isinstance(source, InboxSource) else source.begin())
        except BaseException:
            await to_its_end(source.close())
            raise
        return source

    async def open_broadcast(self, subscription: Subscription) -> Source:
        """See `Broadcasts.open_broadcast`. Its subject is among the `INBOXES`."""
        return await self.open(subscription)

    def _refuse_mistakes(self, subscription: Subscription) -> None:
        self._client.check_open()
        for mistake in mistakes_of(subscription):
            raise BrokerRefused(mistake)

    # -- administration

    async def queues(self, subscriptions: Sequence[Subscription] = ()) -> Sequence[QueueStatus]:
        """See `Administration.queues`."""
        return await queues(self._jetstream, self._topology, subscriptions)

    async def peek(self, subscription: Subscription, limit: int = 100) -> Sequence[Message]:
        """See `Administration.peek`."""
        view = await view_of(self._topology, subscription)
        return await view.peek(limit) if view else []

    async def claimed(self, subscription: Subscription, limit: int) -> Sequence[Message]:
        """Return the first messages in work, without bodies, so that `status` can show those behind a retry."""
        view = await view_of(self._topology, subscription)
        return await view.claimed(limit) if view else []

    async def retries(self, subscription: Subscription, limit: int = 100) -> Sequence[RetryingMessage]:
        """See `Retrying.retries`."""
        view = await view_of(self._topology, subscription)
        return await view.retries(limit) if view else []

    async def retry_now(self, subscription: Subscription, message_ids: Sequence[str]) -> int:
        """See `Retrying.retry_now`. The retries of an ordered subscriber wait in its process."""
        view = None if subscription.ordered_by else await view_of(self._topology, subscription)
        return await view.retry_now(message_ids) if view else 0

    async def remove(self, subscription: Subscription, removal: Removal) -> AsyncIterator[Portion]:
        """See `Discarding.remove`."""
        if (view := await view_of(self._topology, subscription, most_notes=None)) is not None:
            async with aclosing(GroupRemoval(view, self._publisher, subscription, removal).portions()) as portions:
                async for portion in portions:
                    yield portion

    async def dead_letters(self, name: str) -> DeadLetters:
        """See `Administration.dead_letters`."""
        self._client.check_open()
        return NatsDeadLetters(self._jetstream, self._topology, self._publisher, name)

    async def withdraw(self, name: str, group: str) -> int:
        """See `Administration.withdraw`. It never removes the consumer of a `NatsConsumer`."""
        view = None if name.startswith(INBOXES) else await view_of(self._topology, Subscription(name, group))
        return await withdraw(view, name) if view else 0

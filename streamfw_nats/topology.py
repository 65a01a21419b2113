"""Finds streams and consumers, and creates the missing ones. It changes nothing that exists.

Theory of operation
    A name belongs to the stream that covers its subject. If there is none, it gets its own stream with interest
    retention, which keeps a message until every consumer has acknowledged it.

    Without a consumer, such a stream confirms messages and drops them. So it is created with a placeholder consumer,
    and gets its subject last. The first groups begin at its first message, and replace the placeholder. Any process
    can finish the steps that another has begun. Dead letters get a placeholder in such a stream of others too.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Final

from streamfw.broker import Subscription
from streamfw.brokerkit import BrokerRefused, BrokerUnavailable, backoff, term_of

from .client import log
from .errors import Conflict, Full, NeedsMaxBytes
from .group import Group
from .jetstream import SECOND, ConsumerInfo, JetStream, StreamInfo
from .names import PLACEHOLDER, NatsConsumer, covers, durable_of, name_and_group, placeholder_of, stream_of

_TRIES: Final = 7  # to see what was just created, which the nodes of a cluster learn one after another
_MANY_STREAMS: Final = 20  # that one process creates by publishing, until it warns
# Sizes for an account that requires ``max_bytes``. The server reserves them, so each takes only a share of the account.
_STREAM_BYTES: Final = 256 * 1024 * 1024
_BUCKET_BYTES: Final = 16 * 1024 * 1024
_SHARES: Final = 20
_PASSIVE: Final = "and declare='passive' creates nothing: run `streamfw create-groups` as a user that may declare"


class Topology:
    """Each method raises `BrokerError`."""

    def __init__(self, jetstream: JetStream) -> None:
        self._jetstream = jetstream
        self._server = jetstream.client.server
        self._settings = jetstream.client.settings
        self._creates = self._settings.declare == "create"
        self._creating: dict[str, asyncio.Task[str]] = {}
        self._subscribed: set[str] = set()
        self._letters_of: dict[str, Subscription] = {}  # by the name of its dead letters
        self._created = 0  # streams for other names than those

    # -- streams

    async def find(self, name: str) -> str | None:
        """Return the stream that covers a name, or None."""
        return next(iter(await self._jetstream.streams(name)), None)

    async def stream(self, name: str) -> str | None:
        """Return the stream of a name, and create it if that is needed and allowed."""
        if not self._creates:
            return await self.find(name)
        if (task := self._creating.get(name)) is None:
            task = self._jetstream.client.tasks.call("creating a stream", self._find_or_create(name))
            self._creating[name] = task
            task.add_done_callback(lambda _: self._creating.pop(name))
        await asyncio.wait([task])
        self._jetstream.client.check_open()
        return task.result()

    async def _find_or_create(self, name: str) -> str:
        problem = "it does not appear"
        for tries in range(_TRIES):
            if (stream := await self.find(name)) is not None:
                return stream
            await asyncio.sleep(backoff(tries - 1) if tries else 0)
            try:
                if await self._create_stream(name) and (stream := await self.find(name)) is not None:
                    return stream
            except Conflict as error:
                problem = str(error)
        raise BrokerUnavailable(f"{self._server}: the stream for {name!r} cannot be created: {problem}")

    async def _create_stream(self, name: str) -> bool:
        jetstream = self._jetstream
        stream = stream_of(name)
        config: dict[str, object] = {"name": stream, "retention": "interest", "storage": "file"}
        if (info := await jetstream.stream(stream)) is None:
            origins = [self._letters_of[name]] if name in self._letters_of else []
            config = await self._create(config, await self._replicas_for(origins), _STREAM_BYTES)
            self._count_stream(name)
        elif info.config.subjects != [stream]:  # a stream without subjects has its own name as one
            raise Conflict(f"the stream {stream!r} exists with the subjects {info.config.subjects}")
        else:
            begun = info.config
            config |= {"num_replicas": begun.num_replicas, "max_bytes": begun.max_bytes, "discard": begun.discard}
        if not await self._create_consumer(stream, PLACEHOLDER, {}):
            return False
        await jetstream.change(f"STREAM.UPDATE.{stream}", {**config, "subjects": [name]})
        if await self.groups(stream, name):  # a quicker process has replaced the placeholder before
            await jetstream.change(f"CONSUMER.DELETE.{stream}.{PLACEHOLDER}")
        return True

    async def _create(self, config: dict[str, object], replicas: int, size: int) -> dict[str, object]:
        """Create a stream, of at most `size` bytes if the account requires a limit. Return its whole configuration."""
        subject = f"STREAM.CREATE.{config['name']}"
        config = {**config, "num_replicas": replicas}
        try:
            await self._jetstream.change(subject, config)
        except NeedsMaxBytes:
            account = await self._jetstream.limits(replicas)
            limits = size, account.max_storage // (_SHARES * replicas), account.storage_max_stream_bytes
            config |= {"max_bytes": min(limit for limit in limits if limit > 0), "discard": "new"}
            await self._jetstream.change(subject, config)
            text = "the account requires max_bytes, so the stream %r has %d: see `nats stream edit --max-bytes`"
            log.warning(text, config["name"], config["max_bytes"])
        return config

    async def _replicas_for(self, subscriptions: Sequence[Subscription]) -> int:
        """Return the replicas of a stream that these subscriptions need, so that it survives whatever theirs do."""
        replicas = self._settings.replicas
        for subscription in subscriptions:
            group = await self.locate(subscription)
            if group is not None and (info := await self._jetstream.stream(group.stream)) is not None:
                replicas = max(replicas, info.config.num_replicas)
        return replicas

    def _count_stream(self, name: str) -> None:
        if name in self._subscribed or name in self._letters_of:
            return
        self._created += 1
        if self._created == _MANY_STREAMS:
            text = (
                "this process has created %d streams by publishing, the last for %r. They block any stream with a "
                "wildcard for their subjects: put ids into the key, or replace them by one such stream"
            )
            log.warning(text, self._created, name)

    async def _keep_letters(self, name: str) -> None:
        stream = await self.find(name)
        if stream is None or stream == stream_of(name):
            return
        info = await self._jetstream.stream(stream)
        if info is not None and info.config.retention == "interest" and not await self.groups(stream, name):
            await self._create_consumer(stream, placeholder_of(stream, name), {"filter_subject": name})

    async def require_bucket(self, users: Sequence[Subscription] = (), timeout: float | None = None) -> None:
        """Create the key-value bucket if it is missing. It has the settings of ``nats kv add``."""
        bucket = self._settings.bucket
        if not bucket or await self._jetstream.stream(f"KV_{bucket}", timeout) is not None:
            return
        if not self._creates:
            raise BrokerRefused(f"{self._server} has no bucket {bucket!r}, {_PASSIVE}, or set bucket='' to do without")
        if (other := await self.find(f"$KV.{bucket}.lock")) not in (None, f"KV_{bucket}"):
            raise BrokerRefused(f"the stream {other!r} covers the keys of the bucket {bucket!r}: narrow its subjects")
        config: dict[str, object] = {
            "name": f"KV_{bucket}", "subjects": [f"$KV.{bucket}.>"], "max_msgs_per_subject": 1, "discard": "new",
            "storage": "file", "allow_rollup_hdrs": True, "deny_delete": True,
        }  # fmt: skip
        try:
            with suppress(Conflict):
                await self._create(config, await self._replicas_for(users), _BUCKET_BYTES)
        except Full as error:
            raise Full(f"{error}; to consume without a bucket, set bucket=''") from None

    # -- groups

    async def groups(self, stream: str, name: str) -> list[str]:
        """Return the groups that streamfw has created for a name."""
        found = filter(None, map(name_and_group, await self._jetstream.consumers(stream)))
        return [group for subject, group in found if subject == name and group]

    async def readers(self, stream: str, name: str) -> list[str]:
        """Return the consumers of any client that get the messages of a name."""
        found = []
        for durable in await self._jetstream.consumers(stream):
            if (place := name_and_group(durable)) is not None:
                filters = [place[0]]
            elif durable == PLACEHOLDER:  # the first group may have replaced it by now
                filters = [">"]
            else:
                info = await self._jetstream.consumer(stream, durable)
                filters = info.config.filters if info else []
            if any(covers(one, name) for one in filters):
                found.append(durable)
        return found

    async def locate(self, subscription: Subscription) -> Group | None:
        """Return where a group is or would be. None if its name has no stream."""
        if isinstance(source := subscription.source, NatsConsumer):
            return Group(self._jetstream, source.stream, source.durable)
        if (stream := await self.find(subscription.name)) is None:
            return None
        return Group(self._jetstream, stream, durable_of(subscription.name, subscription.group))

    async def register(self, subscription: Subscription, among: Sequence[Subscription]) -> tuple[Group, ConsumerInfo]:
        """Return a group and its consumer. If it is the first of its name, those `among` its app are created too."""
        name = subscription.name
        is_plain = subscription.source is None
        self._subscribed.add(name)
        if subscription.dead_letter is not None:
            self._letters_of[subscription.dead_letter] = subscription
        await self.require_bucket([subscription, *among])
        for tries in range(_TRIES):
            if is_plain:
                await self.stream(name)
            group = await self.locate(subscription)
            info = await self._jetstream.consumer(group.stream, group.durable) if group else None
            if group is not None and info is not None:
                await self._refuse_unusable(subscription, group, info)
                placeholder = placeholder_of(group.stream, name)
                if is_plain and self._creates and await self._jetstream.consumer(group.stream, placeholder):
                    await self._create_groups(group.stream, subscription, among)
                if subscription.dead_letter is not None and self._creates:
                    await self._keep_letters(subscription.dead_letter)
                return group, info
            if not is_plain:
                raise BrokerRefused(f"{group} does not exist at {self._server}: create it, or correct the NatsConsumer")
            if not self._creates:
                raise BrokerRefused(f"{self._server} has no group {subscription.group!r} of {name!r}, {_PASSIVE}")
            await asyncio.sleep(backoff(tries - 1) if tries else 0)
            if group is not None:
                await self._create_groups(group.stream, subscription, among)
        raise BrokerUnavailable(f"{self._server}: the consumer of the group {subscription.group!r} does not appear")

    async def _create_groups(self, stream: str, subscription: Subscription, among: Sequence[Subscription]) -> None:
        name = subscription.name
        placeholder = placeholder_of(stream, name)
        has_placeholder = await self._jetstream.consumer(stream, placeholder) is not None
        existing = await self.groups(stream, name)
        are_first = has_placeholder or not existing
        groups = {subscription.group}
        if are_first:
            groups |= {one.group for one in among if one.name == name and one.source is None}
        config: dict[str, object] = {
            "filter_subject": name,
            "deliver_policy": "all" if are_first else "new",
            "ack_wait": round(term_of(self._settings.lease) * SECOND),
            "max_ack_pending": -1,  # waiting retries count towards it
        }
        created = [await self._create_consumer(stream, durable_of(name, one), config) for one in groups - set(existing)]
        if has_placeholder and all(created):
            await self._jetstream.change(f"CONSUMER.DELETE.{stream}.{placeholder}")

    async def _create_consumer(self, stream: str, durable: str, config: dict[str, object]) -> bool:
        """Return whether the consumer exists now."""
        body = {"stream_name": stream, "config": {"durable_name": durable, "ack_policy": "explicit", **config}}
        try:
            return bool(await self._jetstream.change(f"CONSUMER.DURABLE.CREATE.{stream}.{durable}", body))
        except (BrokerRefused, Conflict):
            if await self._jetstream.consumer(stream, durable) is None:
                raise
            return True  # another process was quicker, with other settings

    async def _refuse_unusable(self, subscription: Subscription, group: Group, info: ConsumerInfo) -> None:
        config = info.config
        dead_letter = subscription.listed_at
        if config.deliver_subject:
            raise BrokerRefused(f"{group} is a push consumer: create a pull consumer for streamfw")
        if config.ack_policy != "explicit":
            raise BrokerRefused(f"{group} has the ack policy {config.ack_policy!r}: streamfw needs 'explicit'")
        if config.headers_only:
            raise BrokerRefused(f"{group} delivers only headers: create a consumer without headers_only")
        is_covered = dead_letter is not None and any(covers(one, dead_letter) for one in config.filters)
        if is_covered and await self.find(dead_letter or "") == group.stream:
            raise BrokerRefused(
                f"{group} covers its own dead letters at {dead_letter!r}: set dead_letter= to another subject"
            )

    async def warnings(self, subscription: Subscription, group: Group, info: ConsumerInfo) -> list[str]:
        """Return the settings of a group's stream and consumer that can lose messages, or that overrule an option."""
        stream = await self._jetstream.stream(group.stream)
        found = list(_stream_warnings(stream)) if stream else []
        if stream is not None and await self._restart_can_lose(stream):
            found.append(
                f"the stream {group.stream!r} has several groups, and at a restart NATS before 2.9.16 can delete their "
                "waiting messages if one group has not finished its first ones: upgrade the server"
            )
        if stream is not None and group.bucket:
            found += await self._bucket_warnings(stream)
        config = info.config
        source = subscription.source
        dead_letter = subscription.dead_letter
        if config.max_deliver > 0:
            found.append(
                f"{group} has max_deliver={config.max_deliver}. The server then gives up a message without a dead "
                "letter, and it also counts releases and restarts: set it to -1"
            )
        if isinstance(source, NatsConsumer) and config.filters not in ([source.subject], [">"]):
            found.append(
                f"{group} delivers {', '.join(config.filters)}, and not {source.subject} as its NatsConsumer says"
            )
        if source is None and abs(config.lease - term_of(self._settings.lease)) > 0.001:
            effect = "shortens" if config.lease < term_of(self._settings.lease) else "lengthens"
            found.append(
                f"{group} has an ack_wait of {config.lease:g} s, which {effect} lease={self._settings.lease:g}: "
                f"run `nats consumer edit --wait {term_of(self._settings.lease):g}s`"
            )
        if dead_letter is not None:
            found += await self._letter_warnings(dead_letter)
        return found

    async def _bucket_warnings(self, stream: StreamInfo) -> list[str]:
        bucket = await self._jetstream.stream(f"KV_{self._settings.bucket}")
        wanted = stream.config.num_replicas
        if bucket is None or bucket.config.num_replicas >= wanted:
            return []
        return [
            f"the bucket {self._settings.bucket!r} has fewer replicas than the stream {stream.config.name!r}, so the "
            f"loss of a node can stop its groups: run `nats stream edit {bucket.config.name} --replicas {wanted}`"
        ]

    async def _restart_can_lose(self, stream: StreamInfo) -> bool:
        """At its start, an old server purges such a stream up to the lowest ack floor, and takes a floor of 0 for none.

        See ``checkForOrphanMsgs`` in the source of nats-server 2.9.15.
        """
        if stream.config.retention != "interest" or stream.state.consumer_count < 2:
            return False
        wire = await self._jetstream.client.wire()
        return wire.version < (2, 9, 16)

    async def _letter_warnings(self, name: str) -> list[str]:
        stream = await self.find(name)
        info = await self._jetstream.stream(stream) if stream else None
        if stream is None or info is None:
            return [] if self._creates else [f"no stream covers the dead letters at {name!r}, {_PASSIVE}"]
        found = list(_stream_warnings(info))
        if info.config.retention == "interest" and not self._creates:
            readers = await self.readers(stream, name)
            if not any(one == PLACEHOLDER or name_and_group(one) for one in readers):
                found.append(f"no consumer keeps the dead letters at {name!r} in the stream {stream!r}, {_PASSIVE}")
        return found


def _stream_warnings(stream: StreamInfo) -> Iterator[str]:
    config = stream.config
    limits = {"max_age": config.max_age, "max_msgs_per_subject": config.max_msgs_per_subject}
    if config.discard == "old":
        limits |= {"max_msgs": config.max_msgs, "max_bytes": config.max_bytes}
    if named := [name for name, value in limits.items() if value > 0]:
        yield f"the stream {config.name!r} has {' and '.join(named)}, so it discards messages that no group has handled"
    if config.storage == "memory":
        yield f"the stream {config.name!r} is in memory, so a restart of the server loses its messages"

"""Publishing: checks messages, finds their topics, and returns one answer per message.

The `sender` module sends them.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Sequence
from typing import Final

from streamfw.errors import (
    BrokerClosed,
    BrokerError,
    BrokerUnavailable,
    PublishError,
    Rejected,
    TooLarge,
    Unavailable,
    Unroutable,
)
from streamfw.message import Message, Outgoing
from streamfw.util.conversions import exact_text
from streamfw_kafka.admin.cluster import Cluster, Leaders, MissingTopic
from streamfw_kafka.errors import concerns_message
from streamfw_kafka.protocol.records import Pairs, encoded, value_of
from streamfw_kafka.settings import Settings

from .batches import BATCH_BYTES, Entry, PublishCall, TargetTopic
from .sender import Sender

log = logging.getLogger("streamfw.kafka")

MAX_BYTES: Final = "max.message.bytes"
_SETTLING: Final = 5.0  # seconds after a topic was first found, in which some nodes may not know it yet
_CERTAIN: Final = (
    1.0  # seconds until a second answer has to confirm that a topic is gone, because a node may lag behind
)
_PACE: Final = 0.05  # seconds between two requests for leaders, at least


class KafkaPublisher:
    """Publishes for one connection: idempotent, and acknowledged by all in-sync replicas. Connects when the first
    message is published."""

    def __init__(self, settings: Settings, cluster: Cluster) -> None:
        self._settings = settings
        self._cluster = cluster
        self._targets: dict[str, TargetTopic] = {}
        self._unrouted: dict[str, list[Entry]] = {}  # messages whose topic is still being looked up
        self._tasks = cluster.tasks.child()
        self._lookups = self._tasks.child()
        self._sender: Sender | None = None
        self._stale: asyncio.Event
        self._closed = False

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """Return one answer per message, in order, or nothing if all are stored. Raises `BrokerClosed`.

        Messages with the same topic and key are stored in the order of the calls, even if the calls overlap. The answer
        comes within `publish_timeout`. The first message to a topic may take that long twice.
        """
        if self._closed:
            raise BrokerClosed("the connection to Kafka was closed")
        if not messages:
            return ()
        call = PublishCall(len(messages))
        for index, message in enumerate(messages):
            target = self._targets.get(message.name)
            if target is None:
                self._wait_for_topic((call, index, message))
            else:
                self._add(target, call, index, message)
        try:
            await call.done
        except asyncio.CancelledError:
            if self._sender is not None:
                self._sender.abandoned = True  # messages that were not sent yet are dropped
            raise
        errors = call.errors
        return () if errors is None else [errors.get(index) for index in range(len(messages))]

    def _add(self, target: TargetTopic, call: PublishCall, index: int, message: Outgoing) -> None:
        try:
            key, body, headers = record_of(message, self._settings)
        except PublishError as error:
            # Without its traceback, whose frame would keep the call alive.
            call.answer(index, error.with_traceback(None))
            return
        assert self._sender is not None  # created with the first topic
        self._sender.add(target, (call, index, message), key, body, headers)

    @staticmethod
    def _fail(
        call: PublishCall,
        index: int,
        message: Outgoing,
        kind: type[PublishError],
        text: str,
        cause: BrokerError | None = None,
    ) -> None:
        error = kind(text, name=message.name, message_id=message.message_id)
        error.__cause__ = cause
        call.answer(index, error)

    # -- topics

    def _wait_for_topic(self, entry: Entry) -> None:
        """Queue a message until its topic is found, behind others for the same topic."""
        name = exact_text(entry[2].name)  # aiokafka would send the `str` of an enum's member
        active = self._unrouted.get(name)
        if active is not None:
            active.append(entry)
            return
        self._unrouted[name] = [entry]
        self._lookups.spawn("finding a topic", self._route_waiting(name))

    async def _route_waiting(self, name: str) -> None:
        try:
            target = await self._find_topic(name, create=any(message.kept for _, _, message in self._unrouted[name]))
        except BrokerError as error:
            for call, index, message in self._unrouted.pop(name):
                self._fail(call, index, message, kind_of(error), str(error), error)
            return
        # All in one step, so that no later message overtakes the waiting ones.
        self._begin()
        self._targets[name] = target
        for call, index, message in self._unrouted.pop(name):
            if not call.done.done():
                self._add(target, call, index, message)

    async def _find_topic(self, name: str, create: bool) -> TargetTopic:
        """Find the topic. With `create`, create it if the settings allow that. Retries for `publish_timeout`. Raises
        `BrokerError`."""
        loop = asyncio.get_running_loop()
        end = loop.time() + self._settings.publish_timeout
        pause = _PACE
        while True:
            try:
                async with asyncio.timeout_at(end):
                    return TargetTopic(name, await self._cluster.ensure(name, create), loop.time())
            except TimeoutError:
                raise self._cluster.nodes.late(f"asking for topic {name!r}") from None
            except BrokerUnavailable:
                if loop.time() + pause > end:
                    raise
            await asyncio.sleep(pause)
            pause = min(pause * 2, 1.0)

    def _begin(self) -> None:
        if self._sender is None:
            self._sender = Sender(self._cluster.nodes, self._settings, self._on_stale, self._on_too_large, self._tasks)
            self._stale = asyncio.Event()
            age = self._settings.metadata_age
            self._tasks.repeat("looking for the leaders of topics", self._watch, age, first=age, wake=self._stale)

    def _on_stale(self, target: TargetTopic) -> None:
        self._stale.set()

    async def _watch(self) -> None:
        """Refresh the leaders of all topics."""
        try:
            found = await self._cluster.look(list(self._targets), strict=False)
            for name, leaders in found.items():
                self._update(name, leaders)
        except BrokerUnavailable:
            pass  # publishers get their own timeout
        except BrokerError as error:
            log.warning("Kafka: the leaders of topics are not known: %s", error)
        await asyncio.sleep(_PACE)

    def _update(self, name: str, leaders: Leaders | None) -> None:
        target = self._targets[name]
        if leaders is not None:
            target.update(leaders)
            return
        now = asyncio.get_running_loop().time()
        if target.missing_since is None:
            target.missing_since = now
        if now - target.missing_since < _CERTAIN or now - target.found_at <= _SETTLING:
            asyncio.get_running_loop().call_later(_CERTAIN, self._on_stale, target)  # ask again
            return
        target.deleted = True
        del self._targets[name]
        assert self._sender is not None
        self._sender.start_next_epoch()

    # -- too large

    def _on_too_large(self, target: TargetTopic, entry: Entry, error: BrokerError) -> None:
        self._lookups.spawn("asking for a topic's limit", self._answer_too_large(target, entry, error))

    async def _answer_too_large(self, target: TargetTopic, entry: Entry, error: BrokerError) -> None:
        call, index, message = entry
        limit = None
        try:
            limit = await self._limit(target)
        finally:
            named = f"larger than {MAX_BYTES}={limit}" if limit else f"too large for {MAX_BYTES}"
            text = f"its record, with a body of {len(message.body or b'')} bytes, is {named} of topic {target.name!r}"
            over = _headers_over(message, limit)
            failed = TooLarge(text, name=message.name, message_id=message.message_id, headers_over=over)
            failed.__cause__ = error
            call.answer(index, failed)

    async def _limit(self, target: TargetTopic) -> int | None:
        """Return the largest batch that the topic accepts, and keep later batches below it."""
        try:
            value = await self._cluster.config(target.name, MAX_BYTES)
        except BrokerError:  # the user may lack the right to ask
            return None
        if value is None or not value.isdecimal():
            return None
        target.limit = min(BATCH_BYTES, int(value))
        return int(value)

    # -- the end

    async def close(self, deadline: float) -> None:
        """Send what was published, until `deadline` (loop time, seconds). The rest is answered with an error. May be
        called more than once."""
        self._closed = True
        await self._lookups.wait(max(0.0, deadline - asyncio.get_running_loop().time()))
        await self._lookups.cancel()  # no messages are added after this
        if self._sender is not None:
            await self._sender.close(deadline)
        await self._tasks.close()
        for entry in itertools.chain.from_iterable(self._unrouted.values()):
            self._fail(*entry, Unavailable, "publishing was closed before its topic was found")
        self._unrouted.clear()


def record_of(message: Outgoing, settings: Settings, moves: bool = True) -> tuple[bytes | None, bytes | None, Pairs]:
    """Return key, value and headers of the record for a message. Raises a `PublishError` if it cannot be sent at all.
    With `moves`, a message that was in a topic before (`Outgoing.stored`) is not checked against our own limits."""
    body: bytes | None = message.body
    stored = moves and message.stored
    if type(body) is not bytes:
        body = value_of(body)
        if body is None and message.key is None and not stored:
            raise Rejected(
                "a tombstone without a key would delete nothing", name=message.name, message_id=message.message_id
            )
    if body is not None and len(body) > settings.max_body and not stored:
        text = f"its body of {len(body)} bytes is larger than max_body={settings.max_body}"
        raise TooLarge(text, name=message.name, message_id=message.message_id)
    if message.delay and not message.delay < 0:
        raise Rejected(
            f"delay={message.delay!r}: Kafka has no delayed publishing",
            name=message.name,
            message_id=message.message_id,
        )
    try:
        key, headers = encoded(message)
    except ValueError as error:
        raise Rejected(str(error), name=message.name, message_id=message.message_id) from None
    if settings.max_batch is not None:
        size = _AROUND + len(key or b"") + len(body or b"")
        size += sum(len(name.encode()) + len(value or b"") + 10 for name, value in headers)
        if (over := size - settings.max_batch) > 0:
            text = f"its record of {size} bytes does not fit into a request of max_request={settings.max_request}"
            raise TooLarge(
                text,
                headers_over=over if over <= _headers_size(message) else 0,
                name=message.name,
                message_id=message.message_id,
            )
    return key, body, headers


_AROUND: Final = 100  # bytes that a batch with one record has besides key, value and headers, at most


def size_of(message: Message | Outgoing) -> int:
    """Estimate the uncompressed size of a batch with only this record, in bytes. Never too low."""
    return _AROUND + len(message.key or "") * 4 + len(message.body) + _headers_size(message)


def _headers_size(message: Message | Outgoing) -> int:
    return sum(len(name) * 4 + len(value or b"") + 10 for name, value in message.headers.pairs)


def _headers_over(message: Outgoing, limit: int | None) -> int:
    """See `TooLarge`. If the limit is unknown, returns the lowest possible value."""
    headers = _headers_size(message)
    over = 1 if limit is None else max(1, size_of(message) - limit)
    return over if over <= headers else 0


def kind_of(error: BrokerError) -> type[PublishError]:
    """Return the kind of error for a message whose topic could not be found."""
    if isinstance(error, MissingTopic):
        return Unroutable
    # Without a cause, the name itself is invalid.
    return Rejected if not error.transient and (concerns_message(error) or error.__cause__ is None) else Unavailable

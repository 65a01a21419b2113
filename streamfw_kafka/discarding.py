"""Removes messages of a stopped consumer group. The topic keeps the records, and the group's commits pass over them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from typing import Final

from aiokafka import TopicPartition
from aiokafka.errors import UnknownMemberIdError

from streamfw.broker import Subscription
from streamfw.contracts.administration import PORTION, Portion, Removal
from streamfw.contracts.logs import is_for
from streamfw.errors import BrokerError, Unsupported
from streamfw.features.shared.discarding import Publish
from streamfw_kafka.admin.cluster import Cluster
from streamfw_kafka.admin.group_status import SELECTIVE
from streamfw_kafka.admin.groups import visible_retry_topic
from streamfw_kafka.admin.mirrors import SUFFIX, in_use, mirrors_or_warning
from streamfw_kafka.consume.partition import KafkaDelivery, OwnedPartition, maker_of
from streamfw_kafka.consume.retry_topic import restore_copy
from streamfw_kafka.protocol.attempts import AttemptNotes
from streamfw_kafka.protocol.finished import MOST, finished_in, finished_word
from streamfw_kafka.protocol.log_reader import Spans, reading
from streamfw_kafka.topic import topic_of

_TEXT: Final = 4096  # characters that the server stores beside an offset, by default


class GroupRemoval:
    """One removal; see `Discarding.remove`. It changes the group by a single commit."""

    def __init__(self, cluster: Cluster, subscription: Subscription, removal: Removal) -> None:
        self._cluster = cluster
        self._subscription = subscription
        self._removal = removal
        self._name = subscription.name
        self._group = subscription.group
        self._retry = topic_of(subscription).retry_name(self._group) or f"{self._name}.{self._group}.retry"
        self._commits: dict[TopicPartition, tuple[int, str]] = {}

    async def portions(self, publish: Publish) -> AsyncIterator[Portion]:
        """Remove the messages. `publish` gets a dead letter."""
        cluster = self._cluster
        group = self._group
        if group.endswith(SUFFIX) or in_use(await mirrors_or_warning(cluster, group, self._name)):
            raise Unsupported(
                f"Kafka cannot {self._removal.step} for the shared group {group!r} without its store: give --app "
                "MODULE:APP"
            )
        if (await cluster.group(group)).members:
            raise self._running()
        await cluster.look([self._name])  # raises for a hidden topic, whose commits would be left out
        committed = await cluster.committed_with_text(group)
        ends: dict[TopicPartition, int] = {}
        for topic in {self._name, *await visible_retry_topic(cluster, self._retry)} & {tp.topic for tp in committed}:
            ends |= await cluster.ends(topic)
        self._commits = {tp: committed.get(tp, (0, "")) for tp in ends}
        spans = {tp: (self._commits[tp][0], end) for tp, end in ends.items() if self._commits[tp][0] < end}
        if not spans:
            return
        if self._removal.message_id is None:
            async for portion in self._purge(spans):
                yield portion
        else:
            yield await self._discard(spans, publish)

    def _running(self) -> Unsupported:
        return Unsupported(
            f"Kafka cannot {self._removal.step} while group {self._group!r} has members, because only they may commit: "
            "stop its processes first"
        )

    async def _unfinished(self, spans: Spans) -> AsyncIterator[KafkaDelivery]:
        """Yield the messages that the group would get. Offsets also count markers and finished messages."""
        parts = {tp: OwnedPartition(tp, offset, offset, 0, text) for tp, (offset, text) in self._commits.items()}
        make = maker_of(None, bundled=False)
        async with reading(self._cluster.nodes, spans) as reader:
            while records := await reader.some():
                for record in records:
                    (one,) = make(parts[TopicPartition(record.topic, record.partition)], [record])
                    if not one.part.was_finished(one.offset) and (not one.may_ask or is_for(one, self._group)):
                        yield one

    async def _commit(self, commits: Mapping[TopicPartition, tuple[int, str]]) -> None:
        try:
            await self._cluster.commit(self._group, commits)
        except BrokerError as error:
            if isinstance(error.__cause__, UnknownMemberIdError):  # a member has joined meanwhile
                raise self._running() from error
            raise

    async def _purge(self, spans: Spans) -> AsyncIterator[Portion]:
        ids: list[str] = []
        unread = 0
        async for one in self._unfinished(spans):
            if self._removal.needs_ids:
                ids.append(one.message_id)
            else:
                unread += 1
        await self._commit({tp: (end, _facts(self._commits[tp][1])) for tp, (_, end) in spans.items()})
        yield Portion(unread=unread)
        for first in range(0, len(ids), PORTION):
            yield Portion(ids[first : first + PORTION])

    async def _discard(self, spans: Spans, publish: Publish) -> Portion:
        removal = self._removal
        near = {tp: (first, min(end, first + MOST)) for tp, (first, end) in spans.items()}
        found = [one async for one in self._unfinished(near) if removal.takes(one.message_id)]
        if not found:
            return Portion(note="" if near == spans else f"Only {MOST:,} offsets of each partition were searched.")
        commits = dict(self._commits)
        for one in found:
            start, text = commits[one.part.tp]
            commits[one.part.tp] = self._with_finished(start, text, one.offset)
        for one in found if removal.letter is not None else ():
            if one.part.tp.topic == self._retry:
                restore_copy(one, self._name)
            one.part.restore_attempts([one])
            letter = removal.letter_of(self._subscription, one, one.attempt - 1, one.last_error, one.origin_headers())
            for refusal in filter(None, await publish([letter])):
                raise refusal
        await self._commit({one.part.tp: commits[one.part.tp] for one in found})
        return Portion([one.message_id for one in found])

    def _with_finished(self, start: int, text: str, offset: int) -> tuple[int, str]:
        """Return a commit with one more finished offset. The attempts and pauses of the other messages stay."""
        digits = finished_in(text, start).ljust(offset - start + 1, "1")
        digits = f"{digits[: offset - start]}0{digits[offset - start + 1 :]}"
        rest = digits.lstrip("0")
        position = start + len(digits) - len(rest)
        holder = next((word.removeprefix("held=") for word in text.split() if word.startswith("held=")), "")
        notes = AttemptNotes(text, start, holder)  # under the name of a crashed holder, so its successor sees the crash
        notes.careful = "care=1" in text.split()
        notes.forget([offset])
        new = f"{_facts(text)} {notes.words(position)} {finished_word(position, rest)}".strip()
        if len(new) >= _TEXT or finished_in(new, position).rstrip("1") != rest.rstrip("1"):
            raise Unsupported(
                f"Kafka cannot {self._removal.step} so far behind the group's position, because its commit has no room "
                "for that: let the handler raise Drop for it"
            )
        return position, new


def _facts(text: str) -> str:
    """Return the words of a commit that stay true of the group. Without them, no letters are requeued to its topic."""
    return f"open=0 {SELECTIVE}" if SELECTIVE in text.split() else ""

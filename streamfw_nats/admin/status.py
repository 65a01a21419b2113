"""The status of groups, and their waiting messages. Nothing here delivers a message.

A consumer only counts its unfinished messages. Their notes tell which of them wait, and until when.
"""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import Final

import msgspec

from streamfw.administration import QueueStatus, RetryingMessage
from streamfw.broker import Subscription
from streamfw.brokerkit import Message, is_for
from streamfw.brokerkit.suspects import ALONE
from streamfw_nats.errors import Forbidden
from streamfw_nats.group import Entry, Group, Member, Note, Write, nak
from streamfw_nats.jetstream import SECOND, ConsumerInfo, JetStream
from streamfw_nats.names import PLACEHOLDER, name_and_group, placeholder_of
from streamfw_nats.topology import Topology

_MOST_NOTES: Final = 10_000  # that are read; further ones count as retries


class View:
    """One group at one moment. `notes` are those of its unfinished messages, by sequence."""

    def __init__(self, group: Group, info: ConsumerInfo, is_joined: bool) -> None:
        self.group = group
        self.info = info
        self._is_joined = is_joined
        self.now = time.time()
        self.notes: dict[int, Entry[Note]] = {}
        self._unread_notes = 0
        self._created = info.created.timestamp() if info.created else 0.0  # earlier keys are of a deleted consumer
        self._signs: dict[str, Entry[Member]] = {}
        self._living: set[str] = set()

    async def read(self, most_notes: int | None) -> None:
        """Read the members and the notes."""
        group = self.group
        info = self.info
        self._signs = await group.read([*await group.keys("member.*"), "left"], Member)
        members = [entry for key, entry in self._signs.items() if key != "left"]
        self._living = {one.value.name for one in members if one.time + one.value.term > self.now}
        if info.num_ack_pending:
            noted = [one for one in await group.noted() if info.ack_floor.stream_seq < one <= info.delivered.stream_seq]
            notes = await group.notes(noted[:most_notes])
            self.notes = {sequence: entry for sequence, entry in notes.items() if entry.time >= self._created}
            self._unread_notes = len(noted) - len(noted[:most_notes])

    @property
    def is_deserted(self) -> bool:
        """Whether no process can have a message. Other clients and sources without a bucket give no sign."""
        return not self._living and not self._is_joined and bool(self.group.bucket)

    def is_held(self, note: Note) -> bool:
        """Return whether a living process has the message."""
        return note.holder in self._living

    def _lease_end(self, holder: str = "") -> float:
        """Return when the lease of a dead member has ended, or the last of them."""
        dead = [one for key, one in self._signs.items() if key != "left" and one.value.name not in self._living]
        return max((one.time + one.value.term for one in dead if holder in ("", one.value.name)), default=self.now)

    def _due_since(self, note: Note) -> float:
        if note.holder:
            return max(note.due, self._lease_end(note.holder))
        return note.due or note.stamp / SECOND

    async def status(self, name: str, group: str) -> QueueStatus:
        """See `Administration.queues`."""
        info = self.info
        now = self.now
        notes = [entry.value for entry in self.notes.values()]
        delayed = sum(note.due > now for note in notes) + self._unread_notes
        due = [note for note in notes if note.due <= now and not self.is_held(note)]
        since = [self._due_since(note) for note in due]
        in_work = max(0, info.num_ack_pending - delayed - len(due))
        waiting = len(due) + info.num_pending
        if in_work and self.is_deserted:
            waiting = waiting + in_work
            in_work = 0
            since.append(self._lease_end())
        if info.num_pending:
            marks = await self.group.marks("skipped")
            skipped = marks.value.sequences if marks.time >= self._created else []
            waiting -= min(info.num_pending, sum(one > info.delivered.stream_seq for one in skipped))
            since += [message.timestamp for _, message in await _first(self.unread(), 1)]
        crashes, crashed = await self._most_crashes()
        last_sign = max((entry.time for entry in self._signs.values()), default=None)
        consumers = len(self._living) or info.num_waiting or (0 if self.group.bucket else None)
        unread = 0.0 if consumers else last_sign and max(0.0, now - last_sign)
        return QueueStatus(
            name=name, group=group, waiting=waiting, delayed=delayed, in_work=in_work, consumers=consumers,
            oldest=max(0.0, now - min(since, default=now)), unread=unread, crashes=crashes, crashed=crashed,
        )  # fmt: skip

    async def _most_crashes(self) -> tuple[int, str]:
        def crashes_of(sequence: int) -> int:
            note = self.notes[sequence].value
            return note.crashes % ALONE + (bool(note.holder) and not self.is_held(note) and note.due <= self.now)

        worst = max(self.notes, key=crashes_of, default=None)
        found = await self.messages([worst]) if worst is not None and crashes_of(worst) > 1 else []
        return (crashes_of(found[0][0]), found[0][1].message_id) if found else (0, "")

    async def messages(self, sequences: Sequence[int]) -> list[tuple[int, Message]]:
        """Return those of these messages that exist."""
        stored = await self.group.jetstream.get(self.group.stream, [{"seq": one} for one in sequences])
        found = [(one.seq, one.message(self.group.stream)) for one in stored if one is not None]
        return [(sequence, message) for sequence, message in found if self._completed(sequence, message)]

    def _completed(self, sequence: int, message: Message) -> bool:
        """Give a message its attempt. Return False if it is not for this group."""
        if (entry := self.notes.get(sequence)) is not None:
            message.attempt = entry.value.attempt
        return is_for(message, self.group.durable)

    async def between(self, after: int, last: int) -> AsyncGenerator[tuple[int, Message], None]:
        """Yield the group's messages behind a sequence, up to `last`."""
        async for stored in self.group.jetstream.scan(self.group.stream, self.info.config.filters, after, last):
            if self._completed(stored.seq, message := stored.message(self.group.stream)):
                yield stored.seq, message

    def unread(self) -> AsyncGenerator[tuple[int, Message], None]:
        """Yield the messages that were never delivered."""
        return self.between(self.info.delivered.stream_seq, 2**63 if self.info.num_pending else 0)

    def delivered(self) -> AsyncGenerator[tuple[int, Message], None]:
        """Yield the delivered messages that may be unfinished. A finished one stays while another group needs it."""
        return self.between(
            self.info.ack_floor.stream_seq, self.info.delivered.stream_seq * bool(self.info.num_ack_pending)
        )

    async def peek(self, limit: int) -> list[Message]:
        """See `Administration.peek`. They are in the order of the next deliveries, so the retries come last."""
        free = {sequence: entry.value for sequence, entry in self.notes.items() if not self.is_held(entry.value)}
        due = [sequence for sequence, note in free.items() if note.due <= self.now]
        later = sorted(free.keys() - due, key=lambda sequence: free[sequence].due)
        found = await self.messages(due[:limit])
        if self.is_deserted:
            found = sorted([*found, *await self.unnoted(limit)], key=lambda one: one[0])[:limit]
        found += await _first(self.unread(), limit - len(found))
        found += await self.messages(later[: limit - len(found)])
        return [message for _, message in found]

    async def claimed(self, limit: int) -> list[Message]:
        """Return the first messages that processes have, without bodies."""
        held = [sequence for sequence, entry in self.notes.items() if self.is_held(entry.value)]
        found = sorted([*await self.messages(held[:limit]), *await self.unnoted(limit)], key=lambda one: one[0])
        return [msgspec.structs.replace(message, body=b"") for _, message in found[:limit]]

    async def unnoted(self, limit: int) -> list[tuple[int, Message]]:
        """Return the unfinished messages without a note, unless they cannot be told from finished ones."""
        count = self.info.num_ack_pending
        if count <= len(self.notes) or count > 10 * limit:
            return []
        found = await _first(self.delivered(), count + 1)
        return [one for one in found if one[0] not in self.notes][:limit] if len(found) <= count else []

    async def retries(self, limit: int) -> list[RetryingMessage]:
        """See `Retrying.retries`."""
        waiting = sorted(
            (entry.value.due, sequence) for sequence, entry in self.notes.items() if entry.value.due > self.now
        )
        found = []
        for sequence, message in await self.messages([sequence for _, sequence in waiting[:limit]]):
            note = self.notes[sequence].value
            fields = msgspec.structs.asdict(message)
            found.append(RetryingMessage(**fields, error=note.error, due=note.due, holds_key=note.holds_key))
        return found

    async def retry_now(self, message_ids: Sequence[str]) -> int:
        """See `Retrying.retry_now`."""
        waiting = [one for one, entry in self.notes.items() if entry.value.due > self.now and not entry.value.holder]
        chosen = [sequence for sequence, message in await self.messages(waiting) if message.message_id in message_ids]
        entries = [(f"note.{sequence}", self.notes[sequence]) for sequence in chosen]
        writes = [
            Write(key, msgspec.structs.replace(entry.value, due=self.now), entry.revision) for key, entry in entries
        ]
        changed = [one for one, revision in zip(chosen, await self.group.write(writes), strict=True) if revision]
        wire = await self.group.jetstream.client.wire()
        await self.group.answer(wire, [(self.group.receipt(sequence, self.info), nak()) for sequence in changed])
        return len(changed)


async def _first(items: AsyncGenerator[tuple[int, Message], None], limit: int) -> list[tuple[int, Message]]:
    """Return up to `limit` items of a generator, and close it."""
    found: list[tuple[int, Message]] = []
    async with aclosing(items):
        while len(found) < limit and (item := await anext(items, None)) is not None:
            found.append(item)
    return found


async def view_of(topology: Topology, subscription: Subscription, most_notes: int | None = _MOST_NOTES) -> View | None:
    """Return the view of a group, or None if it does not exist. The placeholder stands for the empty group."""
    group = await topology.locate(subscription)
    if group is not None and not subscription.group and subscription.source is None:
        group = Group(group.jetstream, group.stream, placeholder_of(group.stream, subscription.name))
    return await _view(group, subscription.source is not None, most_notes) if group else None


async def _view(group: Group, is_joined: bool = False, most_notes: int | None = _MOST_NOTES) -> View | None:
    info = await group.jetstream.consumer(group.stream, group.durable)
    if info is None:
        return None
    view = View(group, info, is_joined)
    await view.read(most_notes)
    return view


async def _groups_of(jetstream: JetStream, stream: str) -> list[QueueStatus]:
    """Return the status of the consumers that streamfw has created in a stream."""
    found = []
    for durable in [] if stream.startswith(("KV_", "OBJ_")) else await jetstream.consumers(stream):
        place = name_and_group(durable)
        if durable == PLACEHOLDER and (info := await jetstream.stream(stream)):
            place = info.config.subjects[0], ""
        if place is not None and (view := await _view(Group(jetstream, stream, durable))):
            found.append(await view.status(*place))
    return found


async def queues(jetstream: JetStream, topology: Topology, subscriptions: Sequence[Subscription]) -> list[QueueStatus]:
    """See `Administration.queues`. A user that may not list consumers sees those of `subscriptions`."""
    found: dict[tuple[str, str], QueueStatus] = {}
    for stream in await jetstream.streams():
        try:
            found |= {(one.name, one.group): one for one in await _groups_of(jetstream, stream)}
        except Forbidden:
            if not subscriptions:
                raise
    for one in subscriptions:
        if (one.name, one.group) not in found and (view := await view_of(topology, one)):
            found[one.name, one.group] = await view.status(one.name, one.group)
    for name in {one.dead_letter for one in subscriptions if one.dead_letter} - {name for name, _ in found}:
        if (stream_of_letters := await topology.find(name)) is not None:
            count = (await jetstream.subjects(stream_of_letters, name)).get(name, 0)
            found[name, ""] = QueueStatus(name=name, group="", waiting=count)
    return [found[place] for place in sorted(found)]

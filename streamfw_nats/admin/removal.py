"""Removes messages of one group, or the whole group.

Theory of operation
    The groups of a name share its stream, so a message is removed by acknowledging it. That works only after its
    delivery. So unread messages are pulled, and those before a wanted one are given back with a note.

    The retry of an ordered source waits in its process, and so do the later messages of its key. They are removed if
    the pause is long enough for the process to read that in the bucket.

The server does not list unfinished messages. So if a group's only process was killed, a removal can miss its messages
until ``ack_wait`` has passed.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Final

from streamfw.administration import Portion, Removal
from streamfw.broker import Subscription
from streamfw.brokerkit import BrokerUnavailable, Message, is_for, to_its_end
from streamfw_nats.consume.claims import Claims
from streamfw_nats.consume.delivery import ORIGIN_CONSUMER
from streamfw_nats.consume.pulls import Puller
from streamfw_nats.group import ACKNOWLEDGE, Marks, Write
from streamfw_nats.names import PLACEHOLDER, stream_of
from streamfw_nats.publisher import Publisher

from .status import View

_PORTION: Final = 500
_NOTICE: Final = 2.0  # seconds within which a process drops a removed message
_SEARCHED: Final = 10_000  # unread messages among which one is looked for, because each before it gets a note


class GroupRemoval:
    """One call of `Discarding.remove`."""

    def __init__(self, view: View, publisher: Publisher, subscription: Subscription, removal: Removal) -> None:
        self._view = view
        self._group = view.group
        self._publisher = publisher
        self._subscription = subscription
        self._removal = removal

    async def portions(self) -> AsyncGenerator[Portion, None]:
        """Remove the unread messages first, so that no worker gets one whose key has become free."""
        view = self._view
        is_purge = self._removal.message_id is None
        last, note = await self._last_unread()
        delivered, claimed = await self._delivered()
        removed: set[int] = set()
        if last:
            async for portion in self._pulled(last):
                removed.update(portion)
                yield Portion([message.message_id for message in portion.values()])
        rest = [one for one in reversed(delivered) if one[0] not in removed]
        for at in range(0, len(rest), _PORTION):
            portion = dict(rest[at : at + _PORTION])
            await self._remove(portion)
            yield Portion([message.message_id for message in portion.values()])
        if is_purge:
            gone = {*removed, *dict(rest)}
            claimed = view.info.num_ack_pending - sum(one <= view.info.delivered.stream_seq for one in gone)
        if claimed > 0 or note:
            yield Portion(claimed=max(0, claimed), note=note)

    async def _last_unread(self) -> tuple[int, str]:
        """Return the sequence up to which messages must be pulled, or 0, and a note for the operator."""
        view = self._view
        stream = await self._group.jetstream.stream(self._group.stream)
        if stream is None or (self._removal.message_id is None and (view.info.num_pending or view.is_deserted)):
            return stream.state.last_seq if stream else 0, ""
        last = 0
        searched = 0
        async with aclosing(view.unread()) as unread:
            async for sequence, message in unread:
                last = sequence if self._removal.takes(message.message_id) else last
                searched += 1
                if searched == _SEARCHED:
                    break
        note = f"Only the first {_SEARCHED} unread messages were searched." if view.info.num_pending > _SEARCHED else ""
        return last, note

    async def _delivered(self) -> tuple[list[tuple[int, Message]], int]:
        """Return the wanted messages that were delivered and may be removed, and the number of those that may not."""
        view = self._view
        removal = self._removal
        found = []
        claimed = 0
        waiting_keys = set()
        notes = {sequence: entry.value for sequence, entry in view.notes.items()}
        of_the_dead = dict(await view.unnoted(_SEARCHED)) if view.is_deserted else {}
        async for sequence, message in view.delivered():
            note = notes.get(sequence)
            waits_long = note is not None and note.due > view.now + _NOTICE
            if note is not None and waits_long and note.holds_key:
                waiting_keys.add(message.key)
            is_free = waits_long or message.key in waiting_keys or (note is not None and not view.is_held(note))
            if not removal.takes(message.message_id):
                continue
            if is_free or removal.claimed or sequence in of_the_dead:
                found.append((sequence, message))
            elif not view.is_deserted:
                claimed += 1
        return found, claimed

    async def _pulled(self, last: int) -> AsyncIterator[dict[int, Message]]:
        group = self._group
        client = self._group.jetstream.client
        claims = Claims(group, Subscription(self._subscription.name, ordered_by="key"), "")  # its NAKs have no delay
        puller = Puller(group, claims.add)
        try:
            while True:
                wire = await client.wire()
                await puller.take(wire, self._view.info.config, _PORTION)
                await claims.explain()
                pulled = claims.ready
                claims.ready = []
                await claims.acknowledge(wire, [one for one in pulled if not is_for(one, group.durable)])
                wanted = [one for one in pulled if one.sequence <= last and claims.holds(one)]
                portion: dict[int, Message] = {
                    one.sequence: one for one in wanted if self._removal.takes(one.message_id)
                }
                await self._remove(portion)
                claims.lose([one for one in wanted if one.sequence in portion])
                if portion:
                    yield portion
                if puller.is_empty or any(one.sequence >= last for one in pulled):
                    return
        finally:
            puller.close()
            await to_its_end(claims.give_back(await client.wire(), list(claims.open.values())))

    async def _remove(self, messages: dict[int, Message]) -> None:
        group = self._group
        view = self._view
        if self._removal.letter is not None:
            for sequence, message in messages.items():
                await self._bury(message, view.notes[sequence].value.error if sequence in view.notes else "")
        in_processes = [one for one in messages if one <= view.info.delivered.stream_seq]
        if in_processes and not view.is_deserted:
            before = await group.marks("discarded")
            recent = before.value.sequences if before.time > view.now - 60 else []
            await group.write([Write("discarded", Marks([*recent, *in_processes][-50_000:]))])
        wire = await group.jetstream.client.wire()
        await group.answer(wire, [(group.receipt(sequence, view.info), ACKNOWLEDGE) for sequence in messages])
        await group.delete([f"note.{sequence}" for sequence in messages if sequence in view.notes])

    async def _bury(self, message: Message, last_error: str) -> None:
        subscription = self._subscription
        origin = Subscription(message.name, subscription.group, dead_letter=subscription.dead_letter)
        place = None if subscription.source is None else {ORIGIN_CONSUMER: self._group.durable}
        letter = self._removal.letter_of(origin, message, message.attempt - 1, last_error, place)
        (result,) = await self._publisher.publish([letter])
        if not isinstance(result, int):
            raise BrokerUnavailable(f"the message stays, because its dead letter cannot be published: {result}")


async def withdraw(view: View, name: str) -> int:
    """See `Administration.withdraw`. The stream that streamfw has created for a name goes with its last consumer."""
    group = view.group
    jetstream = view.group.jetstream
    status = await view.status(name, "")
    if group.stream == stream_of(name) and set(await jetstream.consumers(group.stream)) <= {group.durable, PLACEHOLDER}:
        await jetstream.change(f"STREAM.DELETE.{group.stream}")
    else:
        await jetstream.change(f"CONSUMER.DELETE.{group.stream}.{group.durable}")
    await group.delete([">"])
    return (status.waiting or 0) + (status.delayed or 0) + (status.in_work or 0)

"""Removes messages from the queue of one group, and from its retry queues.

Theory of operation
    The server purges a queue by itself. But it names no ids, and AMQP cannot reach a single message. For those, the
    messages are taken in order, and the others return to their places. A queue with a single active consumer gives
    messages only to that consumer, so its group must be stopped. Messages that a consumer has are invisible.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import Final

import msgspec

from streamfw.broker import Subscription
from streamfw.contracts.administration import PORTION, Portion, Removal
from streamfw.message import Message
from streamfw_rabbit.admin.dead_letters import Table, Taken, message_of
from streamfw_rabbit.admin.queues import queue_name, status_of
from streamfw_rabbit.admin.reading import only_for_its_consumer, reading
from streamfw_rabbit.amqp.channel import Properties
from streamfw_rabbit.amqp.message_headers import stored_route
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.consume.notebook import Note, Notebook
from streamfw_rabbit.publish.publisher import RabbitPublisher
from streamfw_rabbit.settings import Settings
from streamfw_rabbit.topology.declarations import ladders_of, plan_of, queue_ladder

_PAGE: Final = 32  # messages that a search takes at a time


class _Discarded(Message, gc=False, kw_only=True):
    """The `letters.Original` of a message that no subscriber has fetched."""

    properties: Properties
    exchange: str
    routing_key: str
    last_route: tuple[str, str]
    dead_letter_key: str | None


class QueueRemoval:
    """One removal; see `Discarding.remove`."""

    def __init__(
        self,
        supervisor: ConnectionSupervisor,
        publisher: RabbitPublisher,
        settings: Settings,
        subscription: Subscription,
        removal: Removal,
    ) -> None:
        self._supervisor = supervisor
        self._publisher = publisher
        self._subscription = subscription
        self._removal = removal
        self._plan = plan_of(subscription, settings)
        self._queue = queue_name(subscription, settings)
        self._consumers = 0

    async def portions(self) -> AsyncIterator[Portion]:
        """Remove the messages."""
        group = self._subscription.group
        ladders = list(ladders_of(self._plan)) if group else []
        common = ladders.pop() if ladders and self._plan.exchange is not None else None
        rungs = [queue for ladder in ladders for queue in reversed(await ladder.existing(self._supervisor))]
        status = await status_of(self._supervisor, self._subscription.name, group, self._queue, kept=not group)
        if status is None:
            return
        self._consumers = status.consumers or 0
        reads = self._removal.needs_ids or self._removal.message_id is not None
        if reads and self._consumers and "x-single-active-consumer" in self._plan.arguments:
            raise only_for_its_consumer(self._removal.step, self._queue)
        if self._removal.message_id is not None:
            delays = [] if common is None else await common.existing(self._supervisor)
            yield await self._discard([*rungs, *delays])
        else:
            for queue in (*rungs, self._queue):  # in the direction in which messages move
                async for portion in self._purge(queue):
                    yield portion
            await self._forget_notes(None)
            if common is not None and (delayed := await self._count(await common.existing(self._supervisor))):
                yield Portion(note=f"{delayed:,} delayed messages stay: they wait once for all groups of the name.")
        if self._consumers:
            yield Portion(note="Messages that running workers have fetched stay. RabbitMQ does not count them.")

    def _table(self, queue: str) -> AbstractAsyncContextManager[Table | None]:
        return reading(self._supervisor, queue, self._removal.step)

    async def _count(self, queues: list[str]) -> int:
        count = 0
        for queue in queues:
            async with self._table(queue) as table:
                count += 0 if table is None else await table.waiting()
        return count

    async def _purge(self, queue: str) -> AsyncIterator[Portion]:
        async with self._table(queue) as table:
            if table is None:
                return
            if not self._removal.needs_ids:
                yield Portion(unread=await table.purge())
                return
            left = await table.waiting()
            while left > 0 and (taken := await table.take(min(left, PORTION))):
                left -= len(taken)
                for one in taken:
                    await table.end(one)
                await table.waiting()  # its answer shows that the server has the acknowledgements
                yield Portion([one.properties.message_id or "" for one in taken])

    async def _discard(self, rungs: list[str]) -> Portion:
        """Remove the first message with the id. Each further look would count as a delivery of other messages."""
        async with self._table(self._queue) as table:
            waiting = 0 if table is None else await table.waiting()
            left = min(waiting, PORTION)
            while table is not None and left > 0 and (taken := await table.take(min(left, _PAGE))):
                left -= len(taken)
                for one in taken:
                    if one.properties.message_id == self._removal.message_id:
                        return await self._end(table, one)
        notes = []
        if waiting > PORTION:
            notes.append(f"Only the first {PORTION:,} messages were searched, because each look counts as a delivery.")
        if retries := await self._count(rungs):
            notes.append(
                f"RabbitMQ cannot {self._removal.step} while it is delayed or in a retry queue, as {retries:,} are: "
                "try again when it is due."
            )
        return Portion(note=" ".join(notes))

    async def _end(self, table: Table, one: Taken) -> Portion:
        message = message_of(self._subscription.name, one)
        if self._removal.letter is not None:
            await self._bury(message, one)
        await table.end(one)
        await table.waiting()  # as in `_purge`
        await self._forget_notes(message.message_id)
        return Portion([message.message_id])

    async def _bury(self, message: Message, taken: Taken) -> None:
        async with self._notebook() as (_, notes):
            note = next((one for one in notes.values() if one.message_id == message.message_id), Note(1))
        letter = self._removal.letter_of(self._subscription, message, note.count - 1, note.error)
        exchange, routing_key = stored_route(taken.properties.headers) or taken.route
        letter.original = _Discarded(
            **msgspec.structs.asdict(message),
            properties=taken.properties,
            exchange=exchange,
            routing_key=routing_key,
            last_route=taken.route,
            dead_letter_key=self._plan.dead_letter_key,
        )
        for refusal in filter(None, await self._publisher.publish([letter])):
            raise refusal

    async def _forget_notes(self, message_id: str | None) -> None:
        """Remove the notes of the retries that are gone (None: all), or they would still be listed."""
        if self._consumers:  # they have the messages that wait for a retry
            return
        async with self._notebook() as (notebook, notes):
            for name, note in notes.items():
                if note.message_id and message_id in (None, note.message_id):
                    notebook.remove(name)

    @asynccontextmanager
    async def _notebook(self) -> AsyncIterator[tuple[Notebook, dict[str, Note]]]:
        notebook = Notebook(queue_ladder(self._queue), self._supervisor, self._publisher, read_only=True)
        try:
            yield notebook, await notebook.read()
        finally:
            await notebook.close()

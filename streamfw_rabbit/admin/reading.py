"""Takes messages from the queue of a group, for ``peek`` and for removals.

A quorum queue with a single active consumer has no Basic.Get, and AMQP does not tell whether a queue is one. So the
messages of a queue without consumers are taken as a consumer.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

import aiormq.exceptions

from streamfw.contracts.administration import PORTION
from streamfw.errors import Unsupported
from streamfw.message import Message
from streamfw_rabbit.amqp.declaring_channel import DeclaringChannel
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.errors import ChannelGone

from .dead_letters import Table, Taken, message_of

if TYPE_CHECKING:
    from aiormq.abc import DeliveredMessage


_SILENCE: Final = 1.0  # seconds without a message, after which a consumer asks whether any are left
_LOCKED: Final = 405
_MOST_PREFETCH: Final = 2000  # of a quorum queue


class _Consumed(Table):
    """A table that takes messages as a consumer. It gets up to `window` at a time."""

    def __init__(self, channel: DeclaringChannel, queue: str, window: int) -> None:
        super().__init__(channel, queue)
        self._window = window
        self._came: asyncio.Queue[Taken] = asyncio.Queue()
        self._tag: str | None = None

    async def _on_message(self, message: DeliveredMessage) -> None:
        self._channel.out.add(message.delivery_tag or 0)
        self._came.put_nowait(Taken(message))

    async def take(self, most: int) -> list[Taken]:
        if self._tag is None:
            await self._channel.basic_qos(prefetch_count=self._window)
            self._tag = (await self._channel.basic_consume(self._queue, self._on_message)).consumer_tag
        taken: list[Taken] = []
        while len(taken) < most:
            try:
                async with asyncio.timeout(_SILENCE):
                    taken.append(await self._came.get())
            except TimeoutError:
                found = await self._channel.queue_declare(self._queue, passive=True)
                if self._came.empty() and (not found.message_count or (found.consumer_count or 0) > 1):
                    break
        return taken

    async def give_back(self) -> None:
        if self._tag is not None and not self._channel.is_closed:
            await self._channel.basic_cancel(self._tag)
        await super().give_back()


def lacks_get(error: ChannelGone) -> bool:
    """Return whether a queue has refused Basic.Get because of its single active consumer."""
    return error.closed.code == _LOCKED and "basic.get" in str(error)


def only_for_its_consumer(step: str, queue: str) -> Unsupported:
    """Return the refusal for a queue whose single active consumer runs."""
    return Unsupported(
        f"RabbitMQ cannot {step} while {queue!r} has its single active consumer, which alone may read the messages: "
        "stop the group's processes first"
    )


@asynccontextmanager
async def reading(
    supervisor: ConnectionSupervisor, queue: str, step: str, window: int = PORTION
) -> AsyncIterator[Table | None]:
    """Yield the messages of a queue, or None if it does not exist. Those that are taken and not ended return.
    `step`: the purpose, for a refusal. `window`: the most that are taken at a time."""
    try:
        async with supervisor.on_own_connection(f"looking into queue {queue!r}") as channel:
            try:
                found = await channel.queue_declare(queue, passive=True)
            except aiormq.exceptions.ChannelNotFoundEntity:
                yield None
                return
            table = Table(channel, queue) if found.consumer_count else _Consumed(channel, queue, window)
            try:
                yield table
            finally:
                await table.give_back()
    except ChannelGone as error:
        if lacks_get(error):
            raise only_for_its_consumer(step, queue) from error
        raise


async def peek_ordered(supervisor: ConnectionSupervisor, queue: str, limit: int) -> Sequence[Message]:
    """See `Administration.peek`, for a queue that has refused Basic.Get."""
    async with reading(supervisor, queue, "show waiting messages", window=min(limit, _MOST_PREFETCH)) as table:
        taken = [] if table is None else await table.take(min(limit, _MOST_PREFETCH, await table.waiting()))
    return [message_of(queue, one) for one in taken]

"""Takes messages from the queue of a group, when an operator peeks at them or removes them.

A *browser* (`QueueBrowser`) normally takes messages with Basic.Get. But a quorum queue with a single active consumer
refuses Basic.Get, and AMQP does not show whether a queue is of that kind. So `reading` decides by the number of
consumers:

- If the queue has no consumer, the browser becomes one (`_ConsumingBrowser`). That works for both kinds of queue.
- If it has consumers, the browser uses Basic.Get. If the queue refuses that, the operator is told to stop the group.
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

from .dead_letters import QueueBrowser, TakenMessage, message_of

if TYPE_CHECKING:
    from aiormq.abc import DeliveredMessage


_IDLE_TIMEOUT_SECONDS: Final = 1.0  # after this time without a message, a consumer checks whether any are left
_RESOURCE_LOCKED: Final = 405  # AMQP's reply code
_MAX_PREFETCH: Final = 2000  # of a quorum queue


class _ConsumingBrowser(QueueBrowser):
    """A browser that takes messages as a consumer, instead of with Basic.Get. It gets up to `prefetch` at a time."""

    def __init__(self, channel: DeclaringChannel, queue: str, prefetch: int) -> None:
        super().__init__(channel, queue)
        self._prefetch = prefetch
        self._received: asyncio.Queue[TakenMessage] = asyncio.Queue()
        self._consumer_tag: str | None = None

    async def _on_message(self, message: DeliveredMessage) -> None:
        self._channel.unacked_tags.add(message.delivery_tag or 0)
        self._received.put_nowait(TakenMessage(message))

    async def take(self, limit: int) -> list[TakenMessage]:
        """Take at most `limit` messages.

        Return early if none arrives, and the queue is empty or has another consumer.
        """
        if self._consumer_tag is None:
            await self._channel.basic_qos(prefetch_count=self._prefetch)
            self._consumer_tag = (await self._channel.basic_consume(self._queue, self._on_message)).consumer_tag
        taken: list[TakenMessage] = []
        while len(taken) < limit:
            try:
                async with asyncio.timeout(_IDLE_TIMEOUT_SECONDS):
                    taken.append(await self._received.get())
            except TimeoutError:
                reply = await self._channel.queue_declare(self._queue, passive=True)
                # One consumer is this browser.
                if self._received.empty() and (not reply.message_count or (reply.consumer_count or 0) > 1):
                    break
        return taken

    async def requeue_remaining(self) -> None:
        """Cancel the consumer first, or it would get the returned messages again."""
        if self._consumer_tag is not None and not self._channel.is_closed:
            await self._channel.basic_cancel(self._consumer_tag)
        await super().requeue_remaining()


def is_get_refused(error: ChannelGone) -> bool:
    """Return whether a queue has refused Basic.Get because of its single active consumer."""
    return error.closed.code == _RESOURCE_LOCKED and "basic.get" in str(error)


def single_consumer_refusal(step: str, queue: str) -> Unsupported:
    """Return the refusal for a queue whose single active consumer runs."""
    return Unsupported(
        f"RabbitMQ cannot {step} while {queue!r} has its single active consumer, which alone may read the messages: "
        "stop the group's processes first"
    )


@asynccontextmanager
async def reading(
    supervisor: ConnectionSupervisor, queue: str, step: str, prefetch: int = PORTION
) -> AsyncIterator[QueueBrowser | None]:
    """Yield a browser for a queue, or None if the queue does not exist. Messages that are taken and not acknowledged
    return.

    `step` names the operator's action in an error's text, such as "purge a queue". `prefetch` limits how many messages
    are taken at a time.
    """
    try:
        async with supervisor.on_own_connection(f"looking into queue {queue!r}") as channel:
            try:
                reply = await channel.queue_declare(queue, passive=True)
            except aiormq.exceptions.ChannelNotFoundEntity:
                yield None
                return
            browser = (
                QueueBrowser(channel, queue) if reply.consumer_count else _ConsumingBrowser(channel, queue, prefetch)
            )
            try:
                yield browser
            finally:
                await browser.requeue_remaining()
    except ChannelGone as error:
        if is_get_refused(error):
            raise single_consumer_refusal(step, queue) from error
        raise


async def peek_ordered(supervisor: ConnectionSupervisor, queue: str, limit: int) -> Sequence[Message]:
    """See `Administration.peek`, for a queue that has refused Basic.Get."""
    async with reading(supervisor, queue, "show waiting messages", prefetch=min(limit, _MAX_PREFETCH)) as browser:
        taken = [] if browser is None else await browser.take(min(limit, _MAX_PREFETCH, await browser.count_waiting()))
    return [message_of(queue, message) for message in taken]

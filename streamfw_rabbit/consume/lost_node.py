"""Explains why a queue with a single active consumer delivers nothing after a lost connection.

From RabbitMQ 4.3 on, a quorum queue keeps a consumer whose node is unreachable, and so activates no other. That lasts
until the node is back, or for ``consumer_disconnected_timeout``
(https://www.rabbitmq.com/docs/quorum-queues#consumer-timeout). The wait protects the order, because the node may only
be cut off from the others while its consumer works on. So it is not shortened.

The server tells no client of this wait. The sign is that messages wait, and that none reaches the new consumer or
leaves the queue. A standby that has taken over may look the same, so the subscriber stays healthy.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from streamfw.contracts.supervisor import DONE, Pause, Supervisor
from streamfw.errors import BrokerError
from streamfw_rabbit.topology.declarations import Plan
from streamfw_rabbit.topology.server_versions import QUORUM_TIMEOUTS, Version

from .unsettled import UnsettledDeliveries

log = logging.getLogger("streamfw.rabbit")

_DEFAULT_WAIT: Final = 60_000  # milliseconds; AMQP shows neither the server's setting nor a policy
_LOOK: Final = 2.0  # seconds between two looks at the queue


class LostNodeWatch:
    """The watch of one source. `queue_counts` returns the numbers of the queue's ready messages and consumers."""

    def __init__(self, plan: Plan, queue_counts: Callable[[], Awaitable[tuple[int, int]]]) -> None:
        self._plan = plan
        self._queue_counts = queue_counts
        milliseconds = plan.arguments.get("x-consumer-disconnected-timeout")
        self._seconds = (milliseconds if isinstance(milliseconds, int) else _DEFAULT_WAIT) / 1000
        self._until = -math.inf  # the end of the server's wait, in loop time
        self._had_messages = False
        self._task: asyncio.Task[None] | None = None
        self.reason: str | None = None
        """Why the consumer gets nothing, while the signs last."""

    def note_loss(self, held: UnsettledDeliveries) -> None:
        """Note that the consumer's connection is lost or silent."""
        now = asyncio.get_running_loop().time()
        was_waiting = now < self._until
        self._had_messages = held.open > 0 or (was_waiting and self._had_messages)
        self._until = now + self._seconds

    def start(self, held: UnsettledDeliveries, server: Version, owner: Supervisor) -> None:
        """Watch a new consumer, if the queue may still wait for the last one."""
        may_wait = self._plan.is_single_active_quorum and server >= QUORUM_TIMEOUTS
        if may_wait and asyncio.get_running_loop().time() < self._until:
            tasks = owner.child()  # the last watch, which has the same name, may still be ending
            self._task = tasks.repeat("watching for a lost node", partial(self._watch, held), first=_LOOK)

    def stop(self) -> None:
        """Stop watching, because the consumer has ended."""
        self.reason = None
        if self._task is not None:
            self._task.cancel()

    async def _watch(self, held: UnsettledDeliveries) -> Pause:
        most_ready = 0
        while not held.last_tag() and asyncio.get_running_loop().time() < self._until:
            ready = await self._count_ready(unknown=most_ready)
            if ready < most_ready or held.last_tag():
                break  # the queue delivers
            most_ready = ready
            if self.reason is None and (ready or self._had_messages):
                self._explain()
            await asyncio.sleep(_LOOK)
        self._until = -math.inf
        self.reason = None
        return DONE

    async def _count_ready(self, unknown: int) -> int:
        """Return the number of ready messages, or `unknown` if the server does not tell it."""
        with suppress(BrokerError):
            ready, consumers = await self._queue_counts()
            if consumers:  # a queue without a leader reports zero for both
                return ready
        return unknown

    def _explain(self) -> None:
        self.reason = (
            f"queue {self._plan.queue!r} has sent nothing here since the connection was lost. If the active consumer's "
            "node is down, RabbitMQ activates no other consumer until that node is back, or "
            f"consumer_disconnected_timeout ({self._seconds:g} s, unless the server has another value) has passed. "
            "Otherwise another process has taken over"
        )
        log.warning("%s: %s", self._plan.where, self.reason)

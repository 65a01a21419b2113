"""Prepares the queue of a source for each new consumer, and keeps messages routed to it."""

from __future__ import annotations

import asyncio
from functools import partial

from streamfw.contracts.supervisor import Supervisor
from streamfw_rabbit.admin.dead_letters import try_adopting
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.errors import Closed
from streamfw_rabbit.publish.publisher import RabbitPublisher
from streamfw_rabbit.topology.declarations import Plan, declare
from streamfw_rabbit.topology.retry_queues import Ladder
from streamfw_rabbit.topology.upkeep import Routes, Upkeep

from .consumer import may_be_ours, try_on_own_connection


class QueueSetup:
    """What a source needs on the server, whichever channel it uses. `ladder`: its retry queues, if it has any."""

    def __init__(
        self,
        plan: Plan,
        ladder: Ladder | None,
        consuming: ConnectionSupervisor,
        publishing: RabbitPublisher,
        upkeep: Upkeep,
        routes: Routes,
    ) -> None:
        self._plan = plan
        self._ladder = ladder
        self._consuming = consuming
        self._publishing = publishing
        self._upkeep = upkeep
        self._routes = routes
        self._is_suspect = False
        self._adopting: asyncio.Task[None] | None = None

    @property
    def _own_exchange(self) -> str | None:
        """The exchange, if we declare it."""
        return self._plan.exchange if self._plan.declare == "declare" else None

    async def declare(self, server_version: tuple[int, ...]) -> None:
        """Declare the queue, and tell the publisher of it. Raises a `BrokerError`."""
        await declare(self._consuming, self._plan, server_version)
        self._publishing.keeper.keep_for(self._plan)
        if self._ladder is not None:
            self._ladder.forget()  # other parts may have been deleted together with the queue
        if self._own_exchange is not None:
            self._publishing.learn(self._own_exchange)

    # -- a broken queue, which ends the connection of all consumers

    def note_end(self, closed: Closed) -> None:
        """Suspect the queue if it may have caused this end of a channel."""
        if may_be_ours(closed):
            self._is_suspect = True

    async def try_if_suspect(self) -> None:
        """Try a suspect queue on a separate connection, if one may use it. Raises a `BrokerError`."""
        if self._is_suspect and not self._plan.source.exclusive:
            await try_on_own_connection(self._consuming, self._plan)

    def note_working(self) -> None:
        """End the suspicion, because a consumer has started."""
        self._is_suspect = False

    # -- work in the background

    def adopt_letters(self, owner: Supervisor) -> None:
        """Take over dead letters that were stored before this name had a subscriber. Only the first call does that."""
        if self._own_exchange is not None and self._adopting is None:
            adopting = partial(try_adopting, self._consuming, self._publishing, self._own_exchange, self._plan.queue)
            self._adopting = owner.repeat("taking over dead letters", adopting)

    def stop_adopting(self) -> None:
        """Leave the remaining dead letters where they are."""
        if self._adopting is not None:
            self._adopting.cancel()

    def keep_routes(self) -> None:
        """Restore deleted exchanges and bindings, until `release_routes`."""
        self._upkeep.add(self._routes)

    async def release_routes(self) -> None:
        """Undo `keep_routes`."""
        await self._upkeep.remove(self._routes)

    @property
    def problem(self) -> str | None:
        """Why messages may not reach the queue."""
        return self._routes.problem

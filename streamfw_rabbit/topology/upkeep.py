"""Restores the exchanges and bindings of running subscribers.

The server tells a consumer when its queue is deleted, but not when an exchange or a binding is. AMQP cannot list
bindings. So each queue is bound again now and then, which changes nothing if the binding exists, and fails if the
exchange is missing. Then everything is declared again. What streamfw may not declare is only looked for.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from streamfw.brokerkit import ended
from streamfw.brokerkit.trouble import Trouble
from streamfw.errors import BrokerError, BrokerRefused
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.errors import NotFound, TopologyMismatch

from .declarations import Plan, declare, ladders_of, renew_routes

__all__ = ["Upkeep"]

log = logging.getLogger("streamfw.rabbit")

EVERY: Final = 10.0  # seconds between two checks


class Upkeep:
    """Checks the routes of one subscription. `consumes` says whether its queue is in use, and so exists."""

    def __init__(self, supervisor: ConnectionSupervisor, plan: Plan, consumes: Callable[[], bool]) -> None:
        self._supervisor, self._plan, self._consumes = supervisor, plan, consumes
        self._trouble = Trouble(log, f"finding the exchanges of queue {plan.queue!r}")
        self._task: asyncio.Task[None] | None = None

    @property
    def problem(self) -> str | None:
        """The reason while something is missing that cannot be restored."""
        return self._trouble.text

    def start(self) -> None:
        """Begin to check, after the plan was declared."""
        plan = self._plan
        has_routes = plan.exchange is not None or plan.bindings or plan.dead_letter is not None
        if has_routes and plan.declare != "off":
            self._task = asyncio.create_task(self._keep_checking(), name=f"streamfw rabbit {plan.queue} upkeep")

    async def close(self) -> None:
        """End the checks."""
        if self._task is not None:
            await ended((self._task,))

    async def _keep_checking(self) -> None:
        while True:
            await asyncio.sleep(EVERY)
            if not self._consumes():
                continue
            try:
                await self._check()
            except NotFound as error:
                self._trouble.failed(error)
            except BrokerError as error:  # an outage or a missing right says nothing about the routes
                log.debug("%s", error)
            else:
                self._trouble.worked()

    async def _check(self) -> None:
        try:
            await renew_routes(self._supervisor, self._plan)
        except NotFound as error:
            if self._plan.declare != "declare":
                raise
            if f"no queue '{self._plan.queue}'" in str(error):  # the source notices that by itself
                return
            try:
                await self._restore()
            except BrokerRefused as refusal:
                raise NotFound(f"a part is missing, and cannot be declared: {refusal}") from error
            log.warning("%s; it was deleted, and is now declared again", error)

    async def _restore(self) -> None:
        connection = await self._supervisor.connected(self._supervisor.options.timeout)
        await declare(self._supervisor, self._plan, connection.server_version)
        for ladder in ladders_of(self._plan):  # delayed messages wait for the exchange
            with suppress(TopologyMismatch):  # another program's exchange has no delayed messages
                await ladder.bind_again(self._supervisor)

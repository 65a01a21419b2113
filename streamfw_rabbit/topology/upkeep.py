"""Restores the exchanges and bindings of running subscribers.

The server tells a consumer when its queue is deleted, but not when an exchange or a binding is. A missing exchange is
found by a passive declaration, which writes nothing. But AMQP cannot list bindings, and a publisher may declare the
exchange again at once. So a queue whose subscriber gets no messages is bound again, which changes nothing if the
binding exists.

A cluster without a majority answers a write to its metadata by closing the connection (541). So the writes have a
connection of their own, which lasts for one round.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import random
from collections.abc import Callable, Hashable, Mapping
from contextlib import suppress
from typing import Final

from streamfw.brokerkit.trouble import Trouble
from streamfw.errors import BrokerError
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.errors import NotFound, TopologyMismatch

from .declarations import Plan, declare, declares, exchanges_of, ladders_of, missing_exchanges, renew_routes

log = logging.getLogger("streamfw.rabbit")

EVERY: Final = 10.0  # seconds between two rounds, at most
_RARELY: Final = 6  # a queue that stays idle is bound again in one of so many rounds


class Routes:
    """The routes to one subscription. `arrivals` returns a value that changes with each message, or None while the
    queue is not in use, and so may not exist."""

    def __init__(self, consuming: ConnectionSupervisor, plan: Plan, arrivals: Callable[[], Hashable | None]) -> None:
        self.plan = plan
        self._consuming = consuming
        self._arrivals = arrivals
        self._trouble = Trouble(log, f"finding the exchanges of queue {plan.queue!r}")
        self._seen: Hashable | None = None
        self._idle_rounds = 0
        self._missing: NotFound | None = None  # since then, the queue was not bound
        self._tasks = consuming.tasks.child()

    @property
    def problem(self) -> str | None:
        """The reason while something is missing."""
        return self._trouble.text

    def is_due(self, missing: Mapping[str, NotFound], rare_round: bool) -> bool:
        """Note what a round has found. Return whether to call `mend`."""
        seen = self._seen
        self._seen = self._arrivals()
        if self._seen is None:
            return False
        self._idle_rounds = self._idle_rounds + 1 if seen in (None, self._seen) else 0
        for name in exchanges_of(self.plan):
            if name in missing:
                self._missing = missing[name]
                self._trouble.failed(self._missing)
                return declares(self.plan, self._missing)
        if self.plan.declare == "passive":
            self._trouble.worked()
            return False
        return self._missing is not None or self._idle_rounds == 1 or (self._idle_rounds > 1 and rare_round)

    async def mend(self, spare: ConnectionSupervisor) -> None:
        """Bind the queue again, and declare what is missing. `close` ends that."""
        if self._arrivals() is None:
            return
        mending = self._tasks.call("binding a queue again", self._mend(spare))
        await asyncio.wait({mending})
        if not mending.cancelled():
            mending.result()

    async def close(self) -> None:
        """Wait until nothing is declared any more. `arrivals` must return None by now."""
        await self._tasks.close()

    async def _mend(self, spare: ConnectionSupervisor) -> None:
        try:
            await self._bind(await self._writer(spare))
        except BrokerError as error:
            if self._missing is None:
                log.debug("%s", error)
            else:
                self._trouble.failed(f"{self._missing}; restoring it: {error}")
            return
        if self._missing is not None:
            log.warning("%s; it was deleted, and is now declared and bound again", self._missing)
            self._missing = None
            self._trouble.worked()
        else:
            log.debug("%s is idle, so the bindings of queue %r were renewed", self.plan.where, self.plan.queue)

    async def _writer(self, spare: ConnectionSupervisor) -> ConnectionSupervisor:
        """Only its own connection may bind an exclusive queue. So the spare one first shows that writes succeed."""
        if not self.plan.source.exclusive:
            return spare
        async with spare.declarations(f"{self.plan.where}: trying a declaration") as channel:
            await channel.queue_declare("", exclusive=True)
        return self._consuming

    async def _bind(self, writer: ConnectionSupervisor) -> None:
        if self._missing is None:
            try:
                await renew_routes(writer, self.plan)
                return
            except NotFound as error:
                if f"no queue '{self.plan.queue}'" in str(error):  # the source notices that by itself
                    raise
                self._missing = error
        connection = await writer.connected(writer.options.timeout)
        with suppress(TopologyMismatch):  # somebody has declared it in another way, which may work as well
            await declare(writer, self.plan, connection.server_version)
        await renew_routes(writer, self.plan)
        for ladder in ladders_of(self.plan):  # delayed messages wait for the exchange
            with suppress(TopologyMismatch):  # another program's exchange has no delayed messages
                await ladder.bind_again(writer)


class Upkeep:
    """Checks the routes of all subscriptions of one broker connection, in rounds."""

    def __init__(self, consuming: ConnectionSupervisor) -> None:
        self._consuming = consuming
        options = consuming.options
        self._options = dataclasses.replace(options, name=f"{options.name} upkeep", transport="aiormq")
        self._all: list[Routes] = []
        self._trouble = Trouble(log, "connecting to bind idle queues again")
        self._tasks = consuming.tasks.child()
        self._rounds = 0

    def add(self, routes: Routes) -> None:
        """Begin to check these, after their plan was declared."""
        plan = routes.plan
        has_routes = plan.exchange is not None or plan.bindings or plan.dead_letter is not None
        if not has_routes or plan.declare == "off":
            return
        self._all.append(routes)
        self._tasks.repeat("checking the routes", self._check)

    async def remove(self, routes: Routes) -> None:
        """End their checks."""
        if routes in self._all:
            self._all.remove(routes)
        await routes.close()

    async def close(self) -> None:
        """End all checks."""
        await self._tasks.close()

    async def _check(self) -> None:
        await asyncio.sleep(EVERY * random.uniform(0.8, 1))  # so that replicas drift apart
        self._rounds += 1
        watched = list(self._all)
        names = [name for routes in watched for name in exchanges_of(routes.plan)]
        missing = await missing_exchanges(self._consuming, names)
        due = [routes for routes in watched if routes.is_due(missing, self._rounds % _RARELY == 0)]
        if due:
            await self._mend(due)

    async def _mend(self, due: list[Routes]) -> None:
        spare = ConnectionSupervisor(self._options, owner=self._consuming.tasks)
        spare.start()
        try:
            for routes in due:
                await spare.connected(self._options.timeout)
                await routes.mend(spare)
        except BrokerError as error:
            self._trouble.failed(error)
        else:
            self._trouble.worked()
        finally:
            await spare.close()

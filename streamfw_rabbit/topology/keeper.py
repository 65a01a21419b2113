"""Keeps retry queues and queues of dead letters from expiring.

A policy with ``expires`` deletes a queue without consumers, together with its messages. No argument overrides it, and
AMQP does not show it. A quorum queue is not renewed by a declaration or a publish. Reading a message would renew it,
but counts towards the delivery limit. So each of these queues gets a consumer without credit (`idle_consumers`).

Retry queues that other processes have made are searched for when a subscriber opens, and then ever more rarely,
because the server logs each name that it does not find.
"""

from __future__ import annotations

import asyncio
import logging
import shlex
from typing import Final

from streamfw.brokerkit import Signal, backoff
from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.supervisor import DONE, Pause
from streamfw.errors import BrokerClosed, BrokerError
from streamfw_rabbit.amqp.connection import ServerConnection
from streamfw_rabbit.amqp.idle_consumers import idle_consumers
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor
from streamfw_rabbit.errors import NotFound

from .declarations import Plan, declare_kept, ladders_of
from .retry_queues import Ladder

log = logging.getLogger("streamfw.rabbit")

_LOOK: Final = 1.0  # seconds between two checks of the consumers
_SEARCH: Final = (30.0, 3600.0)  # the first and the longest time between two searches, in seconds


def remedy_for_broken(queue: str, vhost: str) -> str:
    """Return the advice for a quorum queue that does not answer."""
    command = shlex.join(["rabbitmqctl", "delete_queue", "-p", vhost, queue])
    return (
        f"if the queue {queue!r} stays without a leader, delete it with `{command}`, "
        "but start all nodes first, because its messages are deleted too"
    )


class QueueKeeper:
    """The kept queues of one broker connection. Connects when it gets the first one."""

    def __init__(self, supervisor: ConnectionSupervisor, enabled: bool) -> None:
        self._supervisor = supervisor
        self._enabled = enabled
        self.held: set[str] = set()
        """The queues that have an idle consumer now."""
        self.silent: set[str] = set()
        """The queues that have accepted no consumer although the server was reachable. They may be broken."""
        self._wanted: dict[str, bool] = {}  # True: the last attempt was refused
        self._adding: str | None = None
        self._plans: dict[str, Plan] = {}
        self._on_demand: dict[str, str] = {}  # names of dead letters, and their subscriptions
        self._unsearched: dict[str, Ladder] = {}
        self._more_queues = Signal()
        self._more_ladders = Signal()
        self._tasks = supervisor.tasks.child()
        self._trouble = Trouble(log, "keeping retry queues and dead letters from expiring")
        self._failures = 0

    def keep(self, queue: str) -> None:
        """Keep a quorum queue that exists."""
        if queue not in self._wanted and self._started():
            self._wanted[queue] = False
            self._more_queues.set()

    def keep_for(self, plan: Plan) -> None:
        """Keep the dead letters and the existing retry queues of a subscription that was just declared."""
        if plan.declare != "declare":
            return
        if plan.dead_letter is not None and plan.dead_letter_on_demand:
            self._on_demand[plan.dead_letter] = plan.where
            return
        if not self._started():
            return
        if plan.source.lasting:
            self._plans[plan.queue] = plan
        if plan.dead_letter is not None:
            self.keep(plan.dead_letter)
        self._unsearched |= {ladder.name: ladder for ladder in ladders_of(plan)}
        self._more_ladders.set()

    async def declare_on_demand(self, name: str) -> None:
        """Declare and keep `name` if it is a temporary queue's name for dead letters. Raises a `BrokerError`."""
        if name in self._on_demand:
            await declare_kept(self._supervisor, name, self._on_demand[name])
            self.keep(name)

    async def close(self) -> None:
        """End the consumers."""
        self._enabled = False
        await self._tasks.close()

    def _started(self) -> bool:
        if self._enabled:
            self._tasks.repeat("keeping queues from expiring", self._keep_holding)
            self._tasks.repeat("searching for retry queues", self._keep_searching)
        return self._enabled

    async def _keep_holding(self) -> Pause:
        while self._enabled:
            connection = self._supervisor.current
            if connection is None or not self._wanted:
                await self._more_queues.wait_for(_LOOK)
            elif not connection.server_version:  # another product would deliver the messages
                self._enabled = False
            else:
                try:
                    await self._hold(connection)
                except BrokerClosed:
                    return DONE
                except BrokerError as error:
                    await self._failed(error)
        return DONE

    async def _hold(self, connection: ServerConnection) -> None:
        """Give each queue a consumer. Returns when one has ended, or the app has lost its server."""
        try:
            async with idle_consumers(self._supervisor, connection.server_version) as consumers:
                while self._enabled and connection.closed is None and await consumers.intact():
                    for queue in [one for one in self._wanted if one not in self.held]:
                        self._adding = queue
                        async with asyncio.timeout(self._supervisor.options.timeout):
                            await consumers.add(queue)
                        self._adding = None
                        self._wanted[queue] = False
                        self.held.add(queue)
                        self.silent.discard(queue)
                    self._failures = 0
                    self._trouble.worked()
                    if len(self.held) == len(self._wanted):
                        await self._more_queues.wait_for(_LOOK)
        finally:
            self.held.clear()

    async def _failed(self, error: BrokerError) -> None:
        queue = self._adding
        self._adding = None
        if queue is None and not error.transient:
            log.warning("no queue is kept from expiring: %s", error)
            self._enabled = False
            return
        if queue is not None:
            refused = self._wanted.pop(queue)
            if isinstance(error, NotFound):
                self.silent.discard(queue)
                log.warning("queue %r was deleted or has expired, with any messages in it", queue)
                return
            if refused and not error.transient:  # the first refusal may be that of an old token
                log.warning("queue %r is not kept from expiring: %s", queue, error)
                return
            self._wanted[queue] = not error.transient  # now it is the last, so that it holds up no other
        if error.transient and self._failures:
            self._trouble.failed(error)
            if queue is not None and queue not in self.silent and self._supervisor.current is not None:
                self.silent.add(queue)
                remedy = remedy_for_broken(queue, self._supervisor.options.vhost)
                log.warning("queue %r does not answer, and holds up the messages on their way to it; %s", queue, remedy)
        await asyncio.sleep(backoff(self._failures))
        self._failures += 1

    async def _keep_searching(self) -> Pause:
        pause, longest = _SEARCH
        while self._enabled:
            if self._unsearched:
                await self._search(self._unsearched.popitem()[1])
                continue
            try:
                async with asyncio.timeout(pause):
                    await self._more_ladders.wait()
            except TimeoutError:
                pause = min(2 * pause, longest)
                for plan in list(self._plans.values()):
                    self.keep_for(plan)
        return DONE

    async def _search(self, ladder: Ladder) -> None:
        try:
            for queue in await ladder.existing(self._supervisor):
                self.keep(queue)
        except BrokerError as error:
            log.debug("searching for the retry queues %r: %s", ladder.name, error)

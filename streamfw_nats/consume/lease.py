"""Keeps the messages and the lock of one source, and gives them up in time if the server cannot be reached.

Theory of operation
    The server delivers a message again after the consumer's ``ack_wait``, and another process takes the lock after the
    member's term. A renewal extends both, ten times per term. After 95 % of a term without one, the lease *lapses*:

    - Messages that have not begun are dropped, because another process may have them.
    - With an order, running handlers are cancelled too. Otherwise they go on, and their success still counts.
    - Afterwards the source waits a little before it pulls, so that others can renew after an outage of all.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable

from streamfw.broker import Subscription
from streamfw.brokerkit import (
    RENEW_AFTER,
    VALID_FOR,
    BrokerError,
    BrokerRefused,
    BrokerUnavailable,
    Supervisor,
    Trouble,
    grace_of,
    keep_renewing,
    longest_silence,
)
from streamfw_nats.client import log
from streamfw_nats.errors import NoResponders
from streamfw_nats.group import Group
from streamfw_nats.jetstream import ConsumerInfo
from streamfw_nats.topology import Topology
from streamfw_nats.wire import Wire

from .claims import Claims
from .members import Members


class Lease:
    """It creates a deleted consumer or bucket again, if it may. `on_loss` is called after each lapse.

    `consumer` is the consumer as it was when the connection was last checked.
    """

    def __init__(
        self,
        topology: Topology,
        group: Group,
        subscription: Subscription,
        consumer: ConsumerInfo,
        members: Members,
        claims: Claims,
        on_loss: Callable[[], None],
        owner: Supervisor,
    ) -> None:
        self._group = group
        self._pump = subscription.pump
        self._members = members
        self._claims = claims
        self._topology = topology
        self._subscription = subscription
        self._on_loss = on_loss
        self.consumer = consumer
        self.trouble = Trouble(log, f"renewing the messages of {subscription.name!r}")
        self.is_draining = False
        self._loop = asyncio.get_running_loop()
        self._checked: Wire | None = None
        self._valid_until = -math.inf
        self._has_lapsed = False
        self._grace_until = 0.0
        self._timer: asyncio.TimerHandle | None = None
        self._tasks = owner.child()
        self._due = asyncio.Event()

    @property
    def term(self) -> float:
        """The seconds for which a renewal holds. No other process pulls while this one has the lock."""
        own = self._members.me.term
        return own if self._members.me.ordered else min(own, self.consumer.config.lease)

    @property
    def patience(self) -> float:
        """The seconds that a renewal waits for an answer. A silent connection is replaced then."""
        return min(longest_silence(self.term), self._group.jetstream.client.settings.command_timeout)

    @property
    def may_pull(self) -> bool:
        """Whether the lease is valid, and the others have had their time to renew."""
        self.check()
        if self._has_lapsed:
            return False
        if self._grace_until == math.inf:
            self._grace_until = self._loop.time() + grace_of(self.term)
        return self._loop.time() >= self._grace_until or not self._members.others

    async def begin(self) -> None:
        """Join the group, and start renewing. Raises `BrokerError`."""
        sent = self._loop.time()
        await self._members.renew()
        self._extend(sent)
        keep_renewing(self._tasks, "leases", self._keep, self.term, self.trouble, self._due, RENEW_AFTER * self.term)

    async def close(self) -> None:
        """Stop renewing."""
        await self._tasks.close()
        if self._timer is not None:
            self._timer.cancel()

    async def wire(self) -> Wire:
        """Return a connection on which the receipts mean the same messages as before. Raises `BrokerError`."""
        wire = await self._group.jetstream.client.wire()
        if wire is self._checked:
            return wire
        held = list(self._claims.open.values())
        consumer = await self._group.jetstream.consumer(self._group.stream, self._group.durable, self.patience)
        consumer = consumer or await self._register()
        before = self.consumer.created
        now = consumer.created
        is_new = before is not None and now is not None and abs((now - before).total_seconds()) > 1
        self.consumer = consumer
        self._checked = wire
        if any(is_new or one.sequence > consumer.delivered.stream_seq for one in held if self._claims.holds(one)):
            log.warning("%s has forgotten messages that this process has, so they are given up", self._group)
            self._lapse(keep_running=False)
        return wire

    async def _register(self) -> ConsumerInfo:
        """Create a deleted group again. A consumer that streamfw may not create is an outage until it is back."""
        try:
            group, consumer = await self._topology.register(self._subscription, ())
        except BrokerRefused as error:
            raise BrokerUnavailable(str(error)) from None
        if group.stream != self._group.stream:
            raise BrokerRefused(
                f"{self._subscription.name!r} has moved to the stream {group.stream!r}: restart the app"
            )
        log.warning("%s was deleted, and is created again; its messages are lost", group)
        return consumer

    def doubt(self) -> None:
        """Let `wire` look at the consumer again, after an error."""
        self._checked = None

    async def _keep(self) -> float | None:
        try:
            await self._renew()
        except BrokerError:
            self.doubt()
            raise
        return RENEW_AFTER * self.term  # which follows the consumer's settings

    async def _renew(self) -> None:
        wire = await self.wire()
        self.check()
        sent = self._loop.time()
        await self._claims.renew(wire, self.term, self.patience)
        try:
            is_kept = await self._members.renew(self.patience)
        except NoResponders:
            await self._topology.require_bucket([self._subscription], self.patience)
            raise
        self.check()
        if not is_kept:
            self._lapse(keep_running=False)
        self._extend(sent)

    def _extend(self, sent: float) -> None:
        if self._has_lapsed and not self._members.me.ordered:
            self._grace_until = math.inf  # it begins with the next fetch
        self._valid_until = sent + self.term * VALID_FOR
        self._has_lapsed = False
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_at(self._valid_until + 0.001, self._vouch)
        self._vouch()

    def _vouch(self) -> None:
        """The pump also calls this before a handler begins, if the process was suspended or its event loop blocked."""
        self.check()
        left = self.term if self._has_lapsed else self._valid_until - self._loop.time()
        self._pump.claims_valid_for(left, self._vouch)

    def check(self) -> None:
        """Let the lease lapse if its time is over."""
        if not self._has_lapsed and self._loop.time() >= self._valid_until:
            self._lapse(keep_running=not self._members.me.ordered)

    def _lapse(self, keep_running: bool) -> None:
        self._has_lapsed = True
        self._members.lapse()
        begun = set(map(id, self._pump.at_work())) - set(map(id, self._pump.not_yet_begun()))
        held = list(self._claims.open.values())
        running = [one for one in held if id(one) in begun or one.finishing]
        for one in running:
            one.overdue = True
        self._claims.lose([one for one in held if not one.overdue], unbegun=True)
        if not keep_running:
            self._claims.lose(running)
        if held:
            log.warning("the lease of %d messages of %s has ended", len(held), self._group)
        self._loop.call_soon(self.drop_lost)
        self._due.set()
        self._on_loss()

    def drop_lost(self) -> None:
        """Let the pump forget the lost deliveries, and cancel their handlers if there is an order."""
        self._pump.hold()
        if self.is_draining:  # the pump is held for good
            self._pump.cancel_ordered(lambda delivery: delivery.lost)
        else:
            self._pump.release(drop=lambda delivery: delivery.lost)

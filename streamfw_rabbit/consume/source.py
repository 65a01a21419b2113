"""`RabbitSource`: fetches and settles the messages of one subscription to a RabbitMQ queue.

Its caller is the *pump*, the subscriber's loop that calls `fetch`, runs the handlers and calls `settle`. The source
also steers the pump: `hold` pauses it, `release` resumes it, and `quiesce` waits until no handler runs.

**Opening.** The source uses one channel after another. `reopen` builds everything in order: wait for the connection,
declare, set the prefetch, consume. The source is *live* after the server's ConsumeOk, and otherwise *away*.

**Fetching and settling.** Deliveries wait in `UnsettledDeliveries` until `fetch` takes them. Messages that were
delivered before go through `Recovery`, which looks for poison messages, and so do later ones while it has any. Each
call of `settle` sends as few acknowledgements as possible.

**Retries.** For a retry after a delay, a copy is published to the retry queues in the background. The message is
acknowledged when the copy is confirmed. If the channel ends before that, the message comes twice.

**A lost channel.** All its unsettled deliveries are lost, and the server delivers them again to any consumer. The pump
is notified at once, so it starts no handler for them. Late settlements are answered with `StaleDelivery`, and nothing
is sent.

**Ordered subscriptions** close differently. If the consumer were cancelled, the next consumer would start at once, and
would get messages behind those that are still unsettled here. So the source keeps consuming into its inbox until it
closes. Then everything returns together, in order. If it loses its channel or its consumer, another process continues
at once. So its running handlers are cancelled, also when the server may soon give up an unresponsive connection.
"""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import Collection, Hashable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from operator import attrgetter
from typing import Final, Literal, TypeAlias

from streamfw.broker import Delivery, Health, Settlement, Source, Subscription
from streamfw.contracts.supervisor import supervisor_of
from streamfw.errors import (
    BrokerClosed,
    BrokerError,
    BrokerUnavailable,
    SettleError,
    StaleDelivery,
    Unsupported,
)
from streamfw.outcome import ACK, Ack, Drop, Outcome, Reject, Retry
from streamfw_rabbit.amqp.channel import Channel, RawDelivery
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor, ServerConnection
from streamfw_rabbit.errors import ChannelGone, CloseReason, PreconditionFailed
from streamfw_rabbit.publish.publisher import RabbitPublisher
from streamfw_rabbit.settings import MIN_DELIVERY_LIMIT, Settings
from streamfw_rabbit.topology.declarations import TopologyPlan, missing_as_transient, plan_warnings, queue_ladder
from streamfw_rabbit.topology.route_monitor import RouteMonitor, RouteRestorer
from streamfw_rabbit.topology.server_versions import QUORUM_TIMEOUTS

from .attempt_log import AttemptLog
from .consumer import PrefetchWindow
from .consumer_timeout import TimeoutClock, is_lift_refused, parse_server_timeout
from .delivery import RabbitDelivery, delivery_factory, return_count
from .delivery_limit import warn_near_delivery_limit
from .lost_node import LostNodeWatch
from .prefetch_tuner import PrefetchTuner
from .queue_setup import QueueSetup
from .recovery import Recovery
from .retry_publisher import RetryPublisher
from .stall_guard import StallGuard
from .unsettled import UnsettledDeliveries

log = logging.getLogger("streamfw.rabbit")

_Phase: TypeAlias = Literal["running", "stopped", "closed"]
"""A source passes these in order. A stopped one delivers nothing, but still settles."""

_STARTING_REASON: Final = "the consumer starts"
_QUIESCE_TIMEOUT_SECONDS: Final = 5.0  # for handlers to finish before a new channel with a larger prefetch
_ACK_LINGER_SECONDS: Final = 0.25  # until a quorum queue has certainly got what its channel has read
_CLOSE_TIMEOUT_SECONDS: Final = 2.0  # to finish retries when the source closes
_STOP_POLL_SECONDS: Final = 1.0  # between two checks whether the source was stopped
# For the server to get the acknowledgements before a possible poison message starts.
_COMMIT_TIMEOUT_SECONDS: Final = 2.0
_is_redelivered: Final = attrgetter("raw.redelivered")
_LOST_ROUTING_KEY_REASON: Final = (
    "a rejected message stays unsettled: it has lost its routing key in a requeue or a pause, so the queue's dead "
    "letter exchange might delete it. Name that exchange as dead_letter=, with declare='passive'; or use Drop"
)


def _lacks_routing_key(delivery: RabbitDelivery) -> bool:
    """Return whether the server would dead-letter this message with the wrong routing key.

    That happens if a retry or a requeue has replaced the original key, and the queue sets no key of its own. A dead
    letter exchange that routes by keys might then drop the message.
    """
    return delivery.was_rerouted and delivery.dead_letter_key is None


class RabbitSource(Source):
    """The `streamfw.broker.Source` of one subscription to a queue.

    `plan` lists what is declared for it. `has_retry_queues`: it has retry queues, and with them an *attempt log*, a
    queue that stores attempts and delays.

    Its state is `_phase` (running, stopped or closed) and `_away_reason` (None while a consumer runs). It delegates to
    these parts:

    - `_unsettled`: the current channel with its consumer, deliveries and acknowledgements. It is replaced with the
      channel.
    - `_setup`: declares the queue, and restores its bindings.
    - `_window`: computes the prefetch. `_prefetch_tuner`: reacts if prefetched messages are stuck.
    - `_retry_publisher`: sends retries to the retry queues.
    - `_recovery`: continues the attempts of redelivered messages, and isolates possible poison messages.
    - `_timeout_clock`: triggers the checks against the server's ``consumer_timeout``.
    - `_lost_node`: explains in health why nothing arrives after a node was lost.
    - `_stall_guard`: pauses the pump after this process was suspended.
    """

    def __init__(
        self,
        subscription: Subscription,
        plan: TopologyPlan,
        settings: Settings,
        consuming: ConnectionSupervisor,
        publisher: RabbitPublisher,
        route_monitor: RouteMonitor,
        has_retry_queues: bool,
    ) -> None:
        self._subscription = subscription
        self._plan = plan
        self._settings = settings
        self._consuming = consuming
        self._tasks = supervisor_of(self)
        self._channel_close_tasks = self._tasks.child()  # closes a channel that was given up

        # Only these five are assigned again.
        self._phase: _Phase = "running"
        self._unsettled: UnsettledDeliveries | None = None  # the current channel with its deliveries; None without one
        # Why there is no confirmed consumer; None while the source is live.
        self._away_reason: str | None = "not open yet"
        self._waiter: asyncio.Future[None] | None = None  # `fetch` waits for it
        self.stale_settlements = 0  # how many came too late, or twice

        ladder = queue_ladder(plan.queue) if has_retry_queues else None
        self._setup = QueueSetup(
            plan, ladder, consuming, publisher, route_monitor, RouteRestorer(consuming, plan, self._arrival_marker)
        )
        self._make_delivery = delivery_factory(
            subscription.name, subscription.ordered_by, plan.queue, plan.source.key, ladder, plan.dead_letter_key
        )
        limit = plan.arguments.get("x-delivery-limit")
        # From this ``x-delivery-count`` on, a message is near the delivery limit, and is published again if possible.
        self._republish_threshold = (limit if isinstance(limit, int) else MIN_DELIVERY_LIMIT) // 2

        self._retry_publisher: RetryPublisher | None = None  # None without retry queues
        self._recovery: Recovery | None = None  # None without retry queues
        attempt_log = None
        if ladder is not None:
            self._retry_publisher = RetryPublisher(
                ladder,
                consuming,
                publisher,
                is_channel_open=self._is_channel_open,
                on_stored=self._on_retry_stored,
                keeps_routing_key=plan.dead_letter is None,  # a dead letter exchange that we do not know may need it
                owner=self._tasks,
            )
            attempt_log = AttemptLog(ladder, consuming, publisher)
            self._recovery = Recovery(
                subscription,
                attempt_log,
                near_limit_count=self._republish_threshold if plan.source.type == "quorum" else None,
                is_exclusive="x-single-active-consumer" in plan.arguments,
                commit=self.commit_finished,
                republish=self._republish if subscription.ordered_by is None else None,
            )

        self._window = PrefetchWindow(plan, subscription, settings.consumer_timeout)
        self._prefetch_tuner = PrefetchTuner(
            subscription,
            plan,
            self._window,
            consuming,
            attempt_log,
            self._retry_publisher,
            requeue_unstarted=self._requeue_unstarted,
            wake=self._wake_fetch,
        )
        self._timeout_clock = TimeoutClock(plan.where, settings.consumer_timeout, self._check_consumer_timeout)
        self._lost_node = LostNodeWatch(plan, self._prefetch_tuner.queue_counts)
        self._stall_guard = StallGuard(subscription, settings, consuming, self._resume_pump, self._tasks)

    @property
    def _is_stopped(self) -> bool:
        return self._phase != "running"

    @property
    def _is_receiving(self) -> bool:
        """Whether the source is live, and wants more messages."""
        return self._away_reason is None and not self._is_stopped

    # Opening

    async def open(self) -> None:
        """Open the source for the first time. The server must be reachable. Raises a `BrokerError`."""
        await self._open(await self._consuming.connected(self._consuming.options.timeout))
        for warning in plan_warnings(self._plan, ordered=self._subscription.ordered_by is not None):
            log.warning("%s: %s", self._plan.where, warning)
        self._timeout_clock.start()
        self._stall_guard.start()
        self._setup.start_restoring_routes()

    def _arrival_marker(self) -> Hashable | None:
        """Return a value that changes whenever a message arrives, or None while the source is not receiving.

        `RouteRestorer` compares it to find an idle queue, whose bindings may have been deleted.
        """
        unsettled = self._unsettled
        if unsettled is None or not self._is_receiving:
            return None
        return unsettled.channel_id, unsettled.last_tag()

    async def reopen(self) -> None:
        """See `Source.reopen`. Waits for the server until the source is stopped."""
        self._require_open()
        await self._close_channel()
        while not self._is_stopped:
            try:
                connection = await self._consuming.connected(_STOP_POLL_SECONDS)
            except BrokerUnavailable:
                continue
            await self._open(connection)
            return

    async def _open(self, connection: ServerConnection) -> None:
        """Start consuming. If another process has stored a larger prefetch meanwhile, start again with
        that prefetch.
        """
        try:
            await self._setup.probe_if_damaged()
            await self._declare_and_consume(connection)
            while await self._prefetch_tuner.has_missed_larger_prefetch() and not self._is_stopped:
                await self._close_channel()
                await self._declare_and_consume(connection)
        except ChannelGone as error:
            self._setup.record_channel_close(error.closed)
            raise
        self._setup.record_consumer_started()

    async def _declare_and_consume(self, connection: ServerConnection) -> None:
        await self._setup.declare(connection.server_version)
        if self._recovery is not None and self._subscription.ordered_by is not None:
            await self._recovery.attempt_log.create()
        await self._prefetch_tuner.sync_prefetch()
        try:
            await self._open_channel(connection, lifts_timeout=self._should_lift_timeout(connection))
        except PreconditionFailed as error:
            if not is_lift_refused(error):
                raise
            # AMQP does not show the type of a queue that others have declared. This one has no timeout to lift.
            await self._open_channel(connection, lifts_timeout=False)
        self._setup.start_adopting_dead_letters(self._tasks)

    def _should_lift_timeout(self, connection: ServerConnection) -> bool:
        """Return whether to ask the queue never to take messages back; see the module `consumer_timeout`.

        That is for a consumer that cannot requeue late messages, on a server whose quorum queues have the timeout.
        """
        if not self._settings.heartbeat:
            return False  # then only the timeout frees the messages of a frozen process
        if self._subscription.ordered_by is None and "x-consumer-timeout" in self._plan.source.arguments:
            return False  # the user wants that timeout, and it breaks no order
        has_timeout = self._plan.source.type == "quorum" and connection.server_version >= QUORUM_TIMEOUTS
        return has_timeout and not self._window.can_replace_consumer

    async def _open_channel(self, connection: ServerConnection, lifts_timeout: bool) -> None:
        channel = await connection.channel(timeout=self._consuming.options.timeout)
        self._window.start_channel()
        try:
            # A queue that was deleted just now is declared again by the next try.
            with missing_as_transient(self._plan):
                await self._consume(channel, connection.server_version, lifts_timeout)
        except BaseException:
            if self._is_current(channel):
                self._forget_channel()
            await channel.close()
            raise

    async def _consume(self, channel: Channel, version: tuple[int, ...], lifts_timeout: bool) -> None:
        """Make `channel` the current one, and start its consumer.

        The source is then live, unless either has ended meanwhile.
        """
        timeout = self._timeout_clock.seconds
        unsettled = UnsettledDeliveries(
            channel,
            version,
            self._plan,
            self._window,
            self._subscription,
            timeout,
            self._on_acks_allowed,
            self._recovery,
            lifts_timeout=lifts_timeout,
        )
        self._unsettled = unsettled
        self._away_reason = _STARTING_REASON
        channel.on_closed = partial(self._on_channel_closed, channel)
        channel.on_cancelled = partial(self._on_consumer_cancelled, channel)
        channel.on_delivery = self._wake_fetch
        if self._subscription.ordered_by is not None:
            channel.on_silence = partial(self._on_server_silent, channel)
        if channel.closed is not None:
            raise ChannelGone(channel.closed, "opening")
        await unsettled.consumer.start()
        self._require_open()  # it may have been closed meanwhile
        was_cancelled = channel.on_cancelled is None  # `_on_consumer_cancelled` clears that callback
        if self._is_current(channel) and not was_cancelled:
            self._away_reason = None
            self._lost_node.start(unsettled, version, self._tasks)

    # Callbacks of the channel, which must not suspend or raise

    def _is_current(self, channel: Channel) -> bool:
        return self._unsettled is not None and self._unsettled.channel is channel

    def _on_channel_closed(self, channel: Channel, closed: CloseReason) -> None:
        if self._unsettled is None or not self._is_current(channel):
            return
        if closed.kind == "lost":
            self._lost_node.record_loss(self._unsettled)
        self._adapt_to_timeout(parse_server_timeout(closed))
        self._setup.record_channel_close(closed)
        self._lose_channel(channel, str(closed))

    def _on_consumer_cancelled(self, channel: Channel, tag: str) -> None:
        """React to the server's end of the consumer. The channel is still open, and its deliveries can be settled.

        An ordered source gives up the channel, because another process gets its keys now. Any other source keeps it
        until `reopen`, which follows when `fetch` raises.
        """
        if not self._is_current(channel):
            return
        channel.on_cancelled = None  # also tells a running `_consume` about the cancellation
        self._adapt_to_timeout(None)
        reason = (
            f"the server ended the consumer of queue {self._plan.queue!r}: it was deleted, or lost its leader, or "
            "(from 4.3 on) a message was here for longer than the server's consumer_timeout"
        )
        if self._subscription.ordered_by is not None:
            self._abandon_channel(channel, reason)
        else:
            self._away_reason = reason
            self._wake_fetch()

    def _on_server_silent(self, channel: Channel) -> None:
        """Give up the channel of an ordered source before the server does, so that its handlers end before another
        process starts.
        """
        if self._unsettled is not None and self._is_current(channel) and self._unsettled.open_count:
            self._lost_node.record_loss(self._unsettled)
            self._abandon_channel(channel, "the server is silent, and may soon give the messages to another process")

    def _abandon_channel(self, channel: Channel, reason: str) -> None:
        """Give up a channel that is still open, because its keys may go to another process."""
        self._lose_channel(channel, reason)
        self._channel_close_tasks.spawn("closing a channel", channel.close())

    def _lose_channel(self, channel: Channel, reason: str) -> None:
        """Forget the channel, make the pump drop its deliveries, and let `fetch` raise `reason`."""
        self._forget_channel()
        self._away_reason = reason
        self._drop_from_pump(channel.channel_id)
        self._wake_fetch()

    def _forget_channel(self) -> None:
        """Reset everything that belongs to the current channel. The channel itself is not closed here."""
        if self._unsettled is not None:
            self._unsettled.mark_ended()
        self._unsettled = None
        if self._away_reason is None:
            self._away_reason = _STARTING_REASON
        self._prefetch_tuner.stop()
        self._lost_node.stop()
        if self._recovery is not None:
            self._recovery.forget_all()

    def _drop_from_pump(self, channel_id: int) -> None:
        """Let the pump continue without the deliveries of a closed channel."""
        self._subscription.pump.hold()  # pauses the pump, because otherwise `release` would not scan its queue
        self._subscription.pump.release(drop=lambda delivery: delivery.channel_id == channel_id)  # type: ignore[attr-defined]

    def _resume_pump(self) -> None:
        if not self._is_stopped:
            # `release` needs a pause, and `_drop_from_pump` may have ended the earlier one.
            self._subscription.pump.hold()
            self._subscription.pump.release()

    def _wake_fetch(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    # Fetching

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._phase == "closed"

    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """See `Source.fetch`. Raises `BrokerUnavailable` if there is no consumer and nothing left to deliver."""
        while True:
            self._require_open()
            if self._phase == "stopped":
                return ()
            # First replace the channel if the tuner asks for that.
            if self._prefetch_tuner.proposed_prefetch and await self._grow_prefetch():
                continue
            if self._prefetch_tuner.must_yield:
                await self._yield_to_higher_priority()
                continue
            deliveries = self._take_arrived(limit, max_bytes)
            recovery = self._recovery
            if self._window.must_check_bytes:
                self._window.warn_of_bytes(self._plan.where)
            if recovery is None and any(map(_is_redelivered, deliveries)):
                self._record_return_counts(deliveries)
            # Once `Recovery` holds messages, later ones queue behind them to keep the order.
            if recovery is not None and (recovery.queue or any(map(_is_redelivered, deliveries))):
                deliveries = await self._pass_through_recovery(recovery, deliveries, limit)
                if not deliveries and self._away_reason is None:
                    continue
            if deliveries:
                return deliveries
            if self._away_reason is not None:
                raise BrokerUnavailable(f"{self._plan.where}: {self._away_reason}")
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter

    async def _pass_through_recovery(
        self, recovery: Recovery, deliveries: list[RabbitDelivery], limit: int
    ) -> list[RabbitDelivery]:
        """Queue all messages that have arrived, and return the next ones that may be delivered."""
        deliveries += self._take_arrived(sys.maxsize, sys.maxsize)  # everything, without a limit
        self._record_return_counts(deliveries)
        recovery.add(deliveries, _is_redelivered)
        if not recovery.unread:
            return await recovery.take(limit)
        # Read the attempt log for the new messages. It may also say that all consumers have to use a larger prefetch.
        # Then the running handlers are cancelled, and the channel is replaced.
        if self._prefetch_tuner.adopt_stored_prefetch(await recovery.read_records()) and not self._is_stopped:
            self._subscription.pump.hold()
            await self._subscription.pump.hand_over(self._timeout_clock.seconds / 2)
            await self.reopen()
            self._resume_pump()
        return []

    def _record_return_counts(self, deliveries: list[RabbitDelivery]) -> None:
        """Track the highest ``x-delivery-count`` of the channel, and warn once when it comes near the
        delivery limit.
        """
        unsettled = self._unsettled
        if unsettled is None or not deliveries:
            return
        most_returned = max(deliveries, key=lambda delivery: return_count(delivery.raw))
        returns = return_count(most_returned.raw)
        # A message that can be published again usually gets a new count at the threshold (see `_republish_near_limit`).
        # So it is only worth a warning at 1.5 times that count.
        is_republished = self._retry_publisher is not None and self._subscription.ordered_by is None
        warn_threshold = self._republish_threshold * 3 // 2 if is_republished else self._republish_threshold
        if unsettled.max_return_count < warn_threshold <= returns:
            warn_near_delivery_limit(self._plan, self._subscription, most_returned)
        unsettled.max_return_count = max(unsettled.max_return_count, returns)

    async def _grow_prefetch(self) -> bool:
        """Continue with a larger prefetch on a new channel, if no handler is running.

        Returns whether the channel was replaced or the source has stopped.
        """
        pump = self._subscription.pump
        unsettled = self._unsettled
        pump.hold()
        is_quiet = await pump.quiesce(_QUIESCE_TIMEOUT_SECONDS)
        if (
            await self._prefetch_tuner.store_larger_prefetch(is_quiet and self._unsettled is unsettled)
            and not self._is_stopped
        ):
            await self.reopen()
        self._resume_pump()
        return self._is_stopped or self._unsettled is not unsettled

    async def _yield_to_higher_priority(self) -> None:
        """Leave the unsettled messages to a consumer with a higher priority, when the running handlers have ended."""
        pump = self._subscription.pump
        unsettled = self._unsettled
        pump.hold()
        is_quiet = await pump.quiesce(self._timeout_clock.seconds / 2)
        self._prefetch_tuner.must_yield = False
        if is_quiet and self._unsettled is unsettled and not self._is_stopped:
            log.info("%s: a consumer with a higher priority takes over its waiting messages", self._plan.where)
            await self.reopen()
        self._resume_pump()

    def _take_arrived(self, limit: int, max_bytes: int) -> list[RabbitDelivery]:
        """Return deliveries that have arrived, without waiting. Retries that came back early are sent off again."""
        unsettled = self._unsettled
        make = self._make_delivery
        if unsettled is None:
            return []
        channel_id = unsettled.channel_id
        while taken := [make(raw, channel_id) for raw in unsettled.take(limit, max_bytes, self._phase == "running")]:
            if not self._prefetch_tuner.is_watching:
                self._prefetch_tuner.watch(unsettled, self._tasks)
            if self._retry_publisher is not None and any(delivery.was_retried for delivery in taken):
                taken = self._retry_publisher.resend_early(taken)
            if taken:
                return taken
        return []

    # Settling

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """See `Source.settle`. Settlements are sent when this returns, but AMQP does not confirm them."""
        self._require_open()
        final_settlements = settlements
        retries: Sequence[Settlement] = ()
        # Usually all outcomes are plain acks, and then no lists are built.
        for settlement in settlements:
            if settlement.outcome is not ACK:
                final_settlements, retries = self._split_off_retries(settlements)
                break
        unsettled = self._unsettled
        if unsettled is None:
            return [self._stale_error(settlement.delivery) for settlement in (*final_settlements, *retries)]

        errors = self._record_outcomes(unsettled, final_settlements)
        for settlement in retries:
            if not self._start_retry(unsettled, settlement):
                errors.append(self._stale_error(settlement.delivery))
        unsettled.flush_acks()
        if self._recovery is not None and self._recovery.recorded:
            self._recovery.record_settled([settlement.delivery for settlement in (*final_settlements, *retries)])
        return errors

    def _split_off_retries(self, settlements: Sequence[Settlement]) -> tuple[list[Settlement], list[Settlement]]:
        """Return the final settlements and the retries. Refuses undeclared outcomes before anything is done."""
        final = []
        retries = []
        for settlement in settlements:
            outcome = settlement.outcome
            if isinstance(outcome, Retry) and self._retry_publisher is not None:
                retries.append(settlement)
            elif isinstance(outcome, Ack | Drop | Reject):
                final.append(settlement)
            else:
                raise Unsupported(f"{self._plan.where}: RabbitMQ cannot settle with {outcome!r}")
        return final, retries

    def _record_outcomes(self, unsettled: UnsettledDeliveries, settlements: Sequence[Settlement]) -> list[SettleError]:
        """Record final outcomes for the next `UnsettledDeliveries.flush_acks`.

        Return an error for each delivery that was no longer open.
        """
        errors = []
        channel_id = unsettled.channel_id
        being_retried = None if self._retry_publisher is None else self._retry_publisher.in_flight
        for settlement in settlements:
            delivery: RabbitDelivery = settlement.delivery  # type: ignore[assignment]
            # A delivery whose copy is being published was settled already, with a retry.
            is_being_retried = being_retried and (channel_id, delivery.tag) in being_retried
            if delivery.channel_id != channel_id or is_being_retried:
                was_open = False
            elif settlement.outcome is ACK:
                was_open = unsettled.tags.settle(delivery.tag)
            else:
                was_open = self._settle_not_acked(unsettled, delivery, settlement.outcome)
            if not was_open:
                errors.append(self._stale_error(delivery))
        unsettled.settled_count += len(settlements) - len(errors)
        return errors

    def can_reject(self, delivery: Delivery) -> bool:
        """See `Source.can_reject`.

        Return False if the server might lose the rejected message, while we could publish its dead letter.
        """
        assert isinstance(delivery, RabbitDelivery)
        plan = self._plan
        if plan.declare == "declare" and plan.dead_letter is not None:  # our own exchange, which takes any key
            return not plan.declares_dead_letters_lazily  # a queue that is declared lazily may not exist yet
        return plan.dead_letter is None or not _lacks_routing_key(delivery)

    def _settle_not_acked(self, unsettled: UnsettledDeliveries, delivery: RabbitDelivery, outcome: Outcome) -> bool:
        """Settle a delivery that was dropped or rejected. Return False if it was settled before.

        A rejected message that has lost its routing key stays unsettled, because the server might delete it.
        """
        if not isinstance(outcome, Reject):
            return unsettled.tags.settle(delivery.tag)
        if self._plan.dead_letter is not None or not _lacks_routing_key(delivery):
            return unsettled.reject(delivery.tag)
        # Withhold the rejection, and log that once per channel. Health fails meanwhile.
        if not unsettled.withheld_count:
            log.error("%s: %s (its key was %.300r)", self._plan.where, _LOST_ROUTING_KEY_REASON, delivery.routing_key)
        unsettled.withheld_count += 1
        return True

    def _stale_error(self, delivery: Delivery) -> SettleError:
        self.stale_settlements += 1
        return StaleDelivery(delivery, "settled already, or its channel is gone")

    def _on_acks_allowed(self) -> None:
        if self._unsettled is not None:
            self._unsettled.flush_acks()
        self._wake_fetch()

    # Retries after a delay

    def _start_retry(self, unsettled: UnsettledDeliveries, settlement: Settlement) -> bool:
        """Begin to send a delivery to the retry queues. Return False if it was no longer open."""
        delivery = settlement.delivery
        retry = settlement.outcome
        assert isinstance(delivery, RabbitDelivery)
        assert isinstance(retry, Retry)
        assert self._retry_publisher is not None
        is_being_retried = (delivery.channel_id, delivery.tag) in self._retry_publisher.in_flight
        if (
            delivery.channel_id != unsettled.channel_id
            or is_being_retried
            or not unsettled.tags.is_unsettled(delivery.tag)
        ):
            return False
        self._retry_publisher.start(
            # An uncounted retry keeps its attempt.
            delivery,
            retry.after or 0.0,
            delivery.attempt + retry.counted,
            self._subscription.pump,
        )
        return True

    def can_retry(self, delivery: Delivery) -> bool:
        """See `Source.can_retry`. A copy has additional headers, and all headers must fit into one frame."""
        assert isinstance(delivery, RabbitDelivery)
        connection = self._consuming.current
        return (
            self._retry_publisher is None
            or connection is None
            or self._retry_publisher.copy_fits(delivery, connection.frame_max)
        )

    def note_attempt(self, delivery: Delivery) -> None:
        """See `Source.note_attempt`.

        The pump will retry this delivery in the process, so store its attempt and delay.
        """
        assert isinstance(delivery, RabbitDelivery)
        unsettled = self._unsettled
        if unsettled is None or delivery.channel_id != unsettled.channel_id:
            return
        if self._recovery is not None:
            self._recovery.record_retry(delivery)
        if self._is_receiving:
            # The waiting message occupies the prefetch, so make room beside it. `held[0]` is the number of such
            # messages.
            unsettled.consumer.grow_beside_held(self._subscription.pump.held[0])

    async def commit_finished(self) -> None:
        """See `Source.commit_finished`.

        Sends the acknowledgements now, because a possible poison message is about to start.
        """
        with suppress(BrokerClosed):
            await self.flush(asyncio.get_running_loop().time() + _COMMIT_TIMEOUT_SECONDS)

    def _is_channel_open(self, channel_id: int) -> bool:
        return self._unsettled is not None and channel_id == self._unsettled.channel_id

    def _on_retry_stored(self, delivery: RabbitDelivery) -> None:
        """Acknowledge a message whose copy a retry queue has confirmed."""
        unsettled = self._unsettled
        if unsettled is not None and unsettled.tags.settle(delivery.tag):
            unsettled.settled_count += 1
            unsettled.flush_acks()

    # Consumer timeout

    def _check_consumer_timeout(self, now: float) -> None:
        if self._unsettled is not None:
            self._unsettled.check_timeout(now, may_requeue=self._is_receiving and self._window.can_replace_consumer)

    def _adapt_to_timeout(self, server_timeout: float | None) -> None:
        """Let fewer messages wait in this process, if the server has ended the channel or consumer because of its
        timeout.

        `server_timeout` is that timeout in seconds, if the server has named it as the reason.
        """
        now = asyncio.get_running_loop().time()
        if server_timeout is not None or (self._unsettled is not None and self._unsettled.is_late(now)):
            self._window.shrink()
        if server_timeout and not self._window.can_replace_consumer:
            self._timeout_clock.adopt_server_timeout(server_timeout)

    # Closing

    async def flush(self, deadline: float) -> None:
        """See `Source.flush`. AMQP does not confirm acknowledgements, but a quorum queue gets them soon after its
        channel does."""
        self._require_open()
        loop = asyncio.get_running_loop()
        if self._retry_publisher is not None:
            await self._retry_publisher.wait_for_confirms(max(0.0, deadline - loop.time()))
        unsettled = self._unsettled
        if unsettled is None:
            return
        await unsettled.flush_all_acks()
        try:
            async with asyncio.timeout_at(deadline):
                await unsettled.channel.flush()
                # Shortly after an acknowledgement, make sure that the channel has read it, and give the queue time to
                # get it.
                if (linger := unsettled.last_ack_at + _ACK_LINGER_SECONDS - loop.time()) > 0:
                    await unsettled.consumer.round_trip()
                    await asyncio.sleep(linger)
        except (TimeoutError, BrokerError):
            pass  # unacknowledged messages are delivered again

    async def stop(self) -> None:
        """See `Source.stop`. Messages that were not fetched return to the queue at once."""
        if self._is_stopped:
            return
        self._phase = "stopped"
        self._wake_fetch()
        self._prefetch_tuner.stop()
        if self._recovery is not None:
            self._recovery.interrupt()
        unsettled = self._unsettled
        # An ordered source keeps its consumer until it closes; see the top of the module.
        if unsettled is None or self._subscription.ordered_by is not None:
            return
        try:
            await unsettled.consumer.cancel()
        except BrokerError:
            return
        if self._unsettled is unsettled:
            self._republish_near_limit(unsettled)
            await unsettled.requeue_unstarted(lambda raw: True)

    async def _requeue_unstarted(self, unsettled: UnsettledDeliveries) -> None:
        """Return the messages that no handler has started, for other processes."""
        self._republish_near_limit(unsettled)
        # Without retry queues, a message's delivery count cannot be reset, and the delivery limit may be unknown. Then
        # only messages that have never come back are requeued.
        await unsettled.requeue_unstarted(lambda raw: self._retry_publisher is not None or not return_count(raw))

    def _republish_near_limit(self, unsettled: UnsettledDeliveries) -> None:
        """Publish messages again that were returned half as often as the delivery limit allows.

        Before RabbitMQ 4.3, returned messages count towards the limit even if no handler has started. The copy starts
        from zero.
        """
        if self._retry_publisher is None or self._unsettled is not unsettled:
            return

        def is_near_limit(raw: RawDelivery) -> bool:
            return return_count(raw) >= self._republish_threshold

        unfetched = [self._make_delivery(raw, unsettled.channel_id) for raw in unsettled.take_unfetched(is_near_limit)]
        for delivery in (*unsettled.take_unstarted(lambda delivery: is_near_limit(delivery.raw)), *unfetched):
            self._republish(delivery)

    def _republish(self, delivery: RabbitDelivery) -> None:
        """Send a copy through the shortest retry queue, as the same attempt.

        That resets the server's delivery count.
        """
        assert self._retry_publisher is not None
        self._retry_publisher.start(delivery, 1.0, delivery.attempt)

    async def close(self) -> None:
        """See `Source.close`."""
        if self._phase == "closed":
            return
        await self.stop()
        self._phase = "closed"
        self._wake_fetch()
        if self._retry_publisher is not None:
            self._retry_publisher.cancel()
        self._setup.stop_adopting()
        self._timeout_clock.stop()
        await self._stall_guard.close()
        await self._setup.stop_restoring_routes()
        if self._recovery is not None:
            # First, because the next process reads the attempt log when it gets the messages.
            await self._recovery.close()
        await self._close_channel()
        await self._tasks.close(_CLOSE_TIMEOUT_SECONDS)

    async def _close_channel(self) -> None:
        """Close the channel, which returns its unsettled deliveries."""
        await self._channel_close_tasks.wait()
        unsettled = self._unsettled
        if unsettled is None:
            return
        await unsettled.flush_all_acks()
        self._forget_channel()
        self._drop_from_pump(unsettled.channel_id)
        try:
            if self._recovery is not None:
                await self._recovery.attempt_log.flush()
            await unsettled.step_down()  # works around a queue that would keep our dead consumer
        finally:
            await unsettled.channel.close()

    def _require_open(self) -> None:
        if self._phase == "closed":
            raise BrokerClosed("this subscription to RabbitMQ was closed")

    def count_retries_in_flight(self, subscription: Subscription) -> int:
        """Return how many settled retries of `subscription` this source has not stored in a retry queue yet."""
        if subscription is not self._subscription or self._retry_publisher is None:
            return 0
        return len(self._retry_publisher.in_flight)

    def gauges(self) -> Mapping[str, float]:
        """See `Source.gauges`. ``open``: unsettled messages. ``buffered``: those of them that were not fetched yet.
        ``prefetch``: the limit."""
        unsettled = self._unsettled
        counts = (0, 0) if unsettled is None else (unsettled.open_count, unsettled.unfetched_count)
        return {"open": counts[0], "buffered": counts[1], "prefetch": self._window.size}

    def health(self) -> Health:
        """See `Source.health`. The source is live after the server's ConsumeOk."""
        if self._phase == "closed":
            return Health(False, "closed")
        if (reason := self._away_reason) is not None:
            return Health(False, reason, "away")
        problem = self._setup.problem
        if problem is None and self._retry_publisher is not None:
            problem = self._retry_publisher.trouble
        if problem is None and self._unsettled is not None and self._unsettled.withheld_count:
            problem = _LOST_ROUTING_KEY_REASON
        if problem is not None:
            return Health(False, problem, "blocked")
        if self._lost_node.reason is not None:
            return Health(True, self._lost_node.reason, "blocked")
        return Health(True)

    async def due_messages(self) -> Collection[Hashable]:
        """See `Source.due_messages`. Return a marker for the next message that `fetch` should deliver, or nothing.

        The app reports a stall if the same marker keeps coming back. While messages are unsettled here, the queue is
        not asked, because the prefetch may rightly keep its messages back.
        """
        unsettled = self._unsettled
        pump = self._subscription.pump
        if unsettled is None or self._away_reason is not None:
            return ()
        # These messages start one after another, so the next is only due when none runs or waits in the pump.
        if self._recovery is not None and self._recovery.queue:
            return () if pump.at_work() or pump.held[0] else [id(self._recovery.queue[0])]
        if unsettled.unfetched_count:  # messages have arrived and were not fetched
            return [(unsettled.channel_id, unsettled.last_tag() - unsettled.unfetched_count)]
        if unsettled.open_count or not await self._prefetch_tuner.is_passed_over(has_received=unsettled.last_tag() > 0):
            return ()
        return [(unsettled.channel_id, unsettled.last_tag())]  # the queue has messages and does not send them

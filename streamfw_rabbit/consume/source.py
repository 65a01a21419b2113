"""Source for a RabbitMQ queue. Opens one channel after another, and acknowledges with as few frames as possible.

Theory of operation
    `reopen` builds everything in order: wait for the connection, declare, set the prefetch, consume. The source is live
    after the server's ConsumeOk. Deliveries wait in `UnsettledDeliveries` until `fetch` takes them. Each call of
    `settle` sends as few acknowledgements as possible.

    When a channel ends, all its unsettled deliveries are lost, and the server delivers them again to any consumer. The
    pump is told at once, so it starts no handler for them. Late settlements are answered with `StaleDelivery`, and
    nothing is sent.

    For a retry after a pause, a copy is published to the retry queues in the background. The message is acknowledged
    when the copy is confirmed. If the channel ends before that, the message comes twice.

    Messages that were delivered before go through `Recovery`, and so do later ones while it has any.

    A subscription with an order closes differently. If its consumer were cancelled, the next consumer would start at
    once, and would get messages behind those that are still unsettled here. So the source keeps consuming into its
    inbox until it closes. Then everything returns together, in order. If it loses its channel or its consumer, another
    process continues at once. So its running handlers are cancelled, also when the server may soon give up a silent
    connection.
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
from streamfw_rabbit.errors import ChannelGone, Closed, PreconditionFailed
from streamfw_rabbit.publish.publisher import RabbitPublisher
from streamfw_rabbit.settings import LEAST_LIMIT, Settings
from streamfw_rabbit.topology.declarations import Plan, declared, plan_warnings, queue_ladder
from streamfw_rabbit.topology.server_versions import QUORUM_TIMEOUTS
from streamfw_rabbit.topology.upkeep import Routes, Upkeep

from .congestion import Congestion
from .consumer import Window
from .consumer_timeout import TimeoutClock, refuses_lifting, timeout_in
from .delivery import RabbitDelivery, maker_of, returns_of
from .delivery_limit import warn_of_limit
from .lost_node import LostNodeWatch
from .notebook import Notebook
from .queue_setup import QueueSetup
from .recovery import Recovery
from .retry_later import RetryLater
from .standstill import Standstill
from .unsettled import UnsettledDeliveries

log = logging.getLogger("streamfw.rabbit")

_Phase: TypeAlias = Literal["running", "stopped", "closed"]
"""A source passes these in order. A stopped one delivers nothing, but still settles."""

_STARTING: Final = "the consumer starts"
_QUIET: Final = 5.0  # seconds for handlers to finish before a new channel with a larger prefetch
_LINGER: Final = 0.25  # seconds until a quorum queue has certainly got what its channel has read
_ADOPTS: Final = 2.0  # seconds to finish retries when the source closes
_SLICE: Final = 1.0  # seconds between two checks whether the source was stopped
_COMMIT: Final = 2.0  # seconds for the server to get the acknowledgements before a suspect begins
_REDELIVERED: Final = attrgetter("raw.redelivered")
_REROUTED: Final = (
    "a rejected message stays unsettled: it has lost its routing key in a requeue or a pause, so the queue's dead "
    "letter exchange might delete it. Name that exchange as dead_letter=, with declare='passive'; or use Drop"
)


def _lacks_key(delivery: RabbitDelivery) -> bool:
    """Return whether the server's letter would lack the key by which a dead letter exchange of others may route."""
    return delivery.was_rerouted and delivery.dead_letter_key is None


class RabbitSource(Source):
    """See `streamfw.broker.Source`."""

    def __init__(
        self,
        subscription: Subscription,
        plan: Plan,
        settings: Settings,
        consuming: ConnectionSupervisor,
        publishing: RabbitPublisher,
        upkeep: Upkeep,
        retries: bool,
    ) -> None:
        self._subscription = subscription
        self._plan = plan
        self._settings = settings
        self._consuming = consuming
        self._tasks = supervisor_of(self)
        self._abandoned = self._tasks.child()  # closes a channel that was given up

        # Only these five are assigned again.
        self._phase: _Phase = "running"
        self._held: UnsettledDeliveries | None = None  # deliveries of the current channel
        self._away: str | None = "not open yet"  # why there is no confirmed consumer; None while the source is live
        self._waiter: asyncio.Future[None] | None = None
        self.late = 0

        ladder = queue_ladder(plan.queue) if retries else None
        self._setup = QueueSetup(plan, ladder, consuming, publishing, upkeep, Routes(consuming, plan, self._arrivals))
        self._make = maker_of(
            subscription.name, subscription.ordered_by, plan.queue, plan.source.key, ladder, plan.dead_letter_key
        )
        limit = plan.arguments.get("x-delivery-limit")
        self._worn = (limit if isinstance(limit, int) else LEAST_LIMIT) // 2

        self._again: RetryLater | None = None
        self._recovery: Recovery | None = None
        notebook = None
        if ladder is not None:
            self._again = RetryLater(
                ladder,
                consuming,
                publishing,
                alive=self._is_alive,
                done=self._put_aside,
                keeps_key=plan.dead_letter is None,
                owner=self._tasks,
            )
            notebook = Notebook(ladder, consuming, publishing)
            self._recovery = Recovery(
                subscription,
                notebook,
                worn=self._worn if plan.source.type == "quorum" else None,
                exclusive="x-single-active-consumer" in plan.arguments,
                commit=self.commit_finished,
                renew=self._publish_again if subscription.ordered_by is None else None,
            )

        self._window = Window(plan, subscription, settings.consumer_timeout)
        self._congestion = Congestion(
            subscription,
            plan,
            self._window,
            consuming,
            notebook,
            self._again,
            give_back=self._give_back,
            wake=self._wake,
        )
        self._timeout = TimeoutClock(plan.where, settings.consumer_timeout, self._look)
        self._lost_node = LostNodeWatch(plan, self._congestion.queue_counts)
        self._standstill = Standstill(subscription, settings, consuming, self._resume, self._tasks)

    @property
    def _stopped(self) -> bool:
        return self._phase != "running"

    @property
    def _is_receiving(self) -> bool:
        """Whether the source is live, and wants more messages."""
        return self._away is None and not self._stopped

    # -- opening

    async def open(self) -> None:
        """Open the source for the first time. The server must be reachable. Raises a `BrokerError`."""
        await self._open(await self._consuming.connected(self._consuming.options.timeout))
        for warning in plan_warnings(self._plan, ordered=self._subscription.ordered_by is not None):
            log.warning("%s: %s", self._plan.where, warning)
        self._timeout.start()
        self._standstill.start()
        self._setup.keep_routes()

    def _arrivals(self) -> Hashable | None:
        held = self._held
        if held is None or not self._is_receiving:
            return None
        return held.channel_id, held.last_tag()

    async def reopen(self) -> None:
        """See `Source.reopen`. Waits for the server until the source is stopped."""
        self._require_open()
        await self._leave()
        while not self._stopped:
            try:
                connection = await self._consuming.connected(_SLICE)
            except BrokerUnavailable:
                continue
            await self._open(connection)
            return

    async def _open(self, connection: ServerConnection) -> None:
        try:
            await self._setup.try_if_suspect()
            await self._open_on(connection)
            while await self._congestion.missed_a_growth() and not self._stopped:
                await self._leave()
                await self._open_on(connection)
        except ChannelGone as error:
            self._setup.note_end(error.closed)
            raise
        self._setup.note_working()

    async def _open_on(self, connection: ServerConnection) -> None:
        await self._setup.declare(connection.server_version)
        if self._recovery is not None and self._subscription.ordered_by is not None:
            await self._recovery.notebook.create()
        await self._congestion.read_agreement()
        try:
            await self._open_channel(connection, lifts_timeout=self._should_lift_timeout(connection))
        except PreconditionFailed as error:
            if not refuses_lifting(error):
                raise
            # AMQP does not tell the type of a queue that others have declared. This one has no timeout to lift.
            await self._open_channel(connection, lifts_timeout=False)
        self._setup.adopt_letters(self._tasks)

    def _should_lift_timeout(self, connection: ServerConnection) -> bool:
        """Return whether to ask the queue never to take messages back; see `consumer_timeout`."""
        if not self._settings.heartbeat:
            return False  # then only the timeout frees the messages of a frozen process
        if self._subscription.ordered_by is None and "x-consumer-timeout" in self._plan.source.arguments:
            return False  # the user wants that timeout, and it breaks no order
        has_timeout = self._plan.source.type == "quorum" and connection.server_version >= QUORUM_TIMEOUTS
        return has_timeout and not self._window.changes

    async def _open_channel(self, connection: ServerConnection, lifts_timeout: bool) -> None:
        channel = await connection.channel(timeout=self._consuming.options.timeout)
        self._window.begin()
        try:
            with declared(self._plan):
                await self._consume(channel, connection.server_version, lifts_timeout)
        except BaseException:
            if self._has(channel):
                self._forget_channel()
            await channel.close()
            raise

    async def _consume(self, channel: Channel, version: tuple[int, ...], lifts_timeout: bool) -> None:
        timeout = self._timeout.seconds
        held = UnsettledDeliveries(
            channel,
            version,
            self._plan,
            self._window,
            self._subscription,
            timeout,
            self._go_on,
            self._recovery,
            lifts_timeout=lifts_timeout,
        )
        self._held = held
        self._away = _STARTING
        channel.on_closed = partial(self._ended, channel)
        channel.on_cancelled = partial(self._cancelled, channel)
        channel.on_delivery = self._wake
        if self._subscription.ordered_by is not None:
            channel.on_silence = partial(self._silent, channel)
        if channel.closed is not None:
            raise ChannelGone(channel.closed, "opening")
        await held.consumer.begin()
        self._require_open()  # it may have been closed meanwhile
        was_cancelled = channel.on_cancelled is None
        if self._has(channel) and not was_cancelled:
            self._away = None
            self._lost_node.start(held, version, self._tasks)

    # -- callbacks of the channel, which must not suspend or raise

    def _has(self, channel: Channel) -> bool:
        return self._held is not None and self._held.channel is channel

    def _ended(self, channel: Channel, closed: Closed) -> None:
        if self._held is None or not self._has(channel):
            return
        if closed.kind == "lost":
            self._lost_node.note_loss(self._held)
        self._mind_time(timeout_in(closed))
        self._setup.note_end(closed)
        self._lose(channel, str(closed))

    def _cancelled(self, channel: Channel, tag: str) -> None:
        if not self._has(channel):
            return
        channel.on_cancelled = None
        self._mind_time(None)
        why = (
            f"the server ended the consumer of queue {self._plan.queue!r}: it was deleted, or lost its leader, or "
            "(from 4.3 on) a message was here for longer than the server's consumer_timeout"
        )
        if self._subscription.ordered_by is not None:
            self._abandon(channel, why)
        else:
            self._away = why
            self._wake()

    def _silent(self, channel: Channel) -> None:
        if self._held is not None and self._has(channel) and self._held.open:
            self._lost_node.note_loss(self._held)
            self._abandon(channel, "the server is silent, and may soon give the messages to another process")

    def _abandon(self, channel: Channel, why: str) -> None:
        """Give up a channel that is still open, because its keys may go to another process."""
        self._lose(channel, why)
        self._abandoned.spawn("closing a channel", channel.close())

    def _lose(self, channel: Channel, why: str) -> None:
        self._forget_channel()
        self._away = why
        self._drop(channel.channel_id)
        self._wake()

    def _forget_channel(self) -> None:
        if self._held is not None:
            self._held.end()
        self._held = None
        if self._away is None:
            self._away = _STARTING
        self._congestion.end()
        self._lost_node.stop()
        if self._recovery is not None:
            self._recovery.drop()

    def _drop(self, gone: int) -> None:
        """Let the pump continue without the deliveries of a closed channel."""
        self._subscription.pump.hold()  # otherwise `release` would not look at the queue
        self._subscription.pump.release(drop=lambda delivery: delivery.channel_id == gone)  # type: ignore[attr-defined]

    def _resume(self) -> None:
        if not self._stopped:
            self._subscription.pump.hold()  # `_drop` may have ended the earlier hold
            self._subscription.pump.release()

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    # -- fetch

    @property
    def closed(self) -> bool:
        """Whether `close` was called."""
        return self._phase == "closed"

    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """See `Source.fetch`."""
        while True:
            self._require_open()
            if self._phase == "stopped":
                return ()
            if self._congestion.wider and await self._widen():
                continue
            if self._congestion.must_leave:
                await self._make_way()
                continue
            found = self._take(limit, max_bytes)
            recovery = self._recovery
            if self._window.minds_bytes:
                self._window.warn_of_bytes(self._plan.where)
            if recovery is None and any(map(_REDELIVERED, found)):
                self._note_returns(found)
            if recovery is not None and (recovery.queue or any(map(_REDELIVERED, found))):
                found = await self._recover(recovery, found, limit)
                if not found and self._away is None:
                    continue
            if found:
                return found
            if self._away is not None:
                raise BrokerUnavailable(f"{self._plan.where}: {self._away}")
            self._waiter = asyncio.get_running_loop().create_future()
            await self._waiter

    async def _recover(self, recovery: Recovery, found: list[RabbitDelivery], limit: int) -> list[RabbitDelivery]:
        """Queue all messages that have arrived, and return the next ones that may be delivered."""
        found += self._take(sys.maxsize, sys.maxsize)
        self._note_returns(found)
        recovery.add(found, _REDELIVERED)
        if not recovery.unread:
            return await recovery.take(limit)
        if self._congestion.is_behind(await recovery.read()) and not self._stopped:
            self._subscription.pump.hold()
            await self._subscription.pump.hand_over(self._timeout.seconds / 2)
            await self.reopen()
            self._resume()
        return []

    def _note_returns(self, found: list[RabbitDelivery]) -> None:
        held = self._held
        if held is None or not found:
            return
        oldest = max(found, key=lambda delivery: returns_of(delivery.raw))
        returns = returns_of(oldest.raw)
        is_renewed = self._again is not None and self._subscription.ordered_by is None  # usually; see `_renew_worn`
        alarming = self._worn * 3 // 2 if is_renewed else self._worn
        if held.most_returns < alarming <= returns:
            warn_of_limit(self._plan, self._subscription, oldest)
        held.most_returns = max(held.most_returns, returns)

    async def _widen(self) -> bool:
        """Continue with a larger prefetch on a new channel, if no handler is running."""
        pump = self._subscription.pump
        held = self._held
        pump.hold()
        quiet = await pump.quiesce(_QUIET)
        if await self._congestion.agree(quiet and self._held is held) and not self._stopped:
            await self.reopen()
        self._resume()
        return self._stopped or self._held is not held

    async def _make_way(self) -> None:
        """Leave the unsettled messages to a consumer with a higher priority, when the running handlers have ended."""
        pump = self._subscription.pump
        held = self._held
        pump.hold()
        is_quiet = await pump.quiesce(self._timeout.seconds / 2)
        self._congestion.must_leave = False
        if is_quiet and self._held is held and not self._stopped:
            log.info("%s: a consumer with a higher priority takes over its waiting messages", self._plan.where)
            await self.reopen()
        self._resume()

    def _take(self, limit: int, max_bytes: int) -> list[RabbitDelivery]:
        held = self._held
        make = self._make
        if held is None:
            return []
        channel_id = held.channel_id
        while taken := [make(raw, channel_id) for raw in held.take(limit, max_bytes, self._phase == "running")]:
            if not self._congestion.watching:
                self._congestion.watch(held, self._tasks)
            if self._again is not None and any(delivery.was_retried for delivery in taken):
                taken = self._again.without_early(taken)
            if taken:
                return taken
        return []

    # -- settling

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """See `Source.settle`. Settlements are sent when this returns, but AMQP does not confirm them."""
        self._require_open()
        final = settlements
        retries: Sequence[Settlement] = ()
        for settlement in settlements:
            if settlement.outcome is not ACK:
                final, retries = self._split(settlements)
                break
        held = self._held
        if held is None:
            return [self._stale(settlement.delivery) for settlement in (*final, *retries)]

        errors = self._finish(held, final)
        for settlement in retries:
            if not self._start_retry(held, settlement):
                errors.append(self._stale(settlement.delivery))
        held.tell()
        if self._recovery is not None and self._recovery.noted:
            self._recovery.settled([settlement.delivery for settlement in (*final, *retries)])
        return errors

    def _split(self, settlements: Sequence[Settlement]) -> tuple[list[Settlement], list[Settlement]]:
        """Return the final settlements and the retries. Refuses undeclared outcomes before anything is done."""
        final = []
        retries = []
        for settlement in settlements:
            outcome = settlement.outcome
            if isinstance(outcome, Retry) and self._again is not None:
                retries.append(settlement)
            elif isinstance(outcome, Ack | Drop | Reject):
                final.append(settlement)
            else:
                raise Unsupported(f"{self._plan.where}: RabbitMQ cannot settle with {outcome!r}")
        return final, retries

    def _finish(self, held: UnsettledDeliveries, settlements: Sequence[Settlement]) -> list[SettleError]:
        """Note final outcomes for the next `held.tell`. Return an error for each delivery that was no longer open."""
        errors = []
        channel_id = held.channel_id
        moving = None if self._again is None else self._again.moving
        for settlement in settlements:
            delivery: RabbitDelivery = settlement.delivery  # type: ignore[assignment]
            is_being_retried = moving and (channel_id, delivery.tag) in moving
            if delivery.channel_id != channel_id or is_being_retried:
                was_open = False
            elif settlement.outcome is ACK:
                was_open = held.tags.settle(delivery.tag)
            else:
                was_open = self._end(held, delivery, settlement.outcome)
            if not was_open:
                errors.append(self._stale(delivery))
        held.settled += len(settlements) - len(errors)
        return errors

    def can_reject(self, delivery: Delivery) -> bool:
        """See `Source.can_reject`. Not if the server would lose a message that `dead_letter=` can take."""
        assert isinstance(delivery, RabbitDelivery)
        plan = self._plan
        if plan.declare == "declare" and plan.dead_letter is not None:  # our own exchange, which takes any key
            return not plan.dead_letter_on_demand
        return plan.dead_letter is None or not _lacks_key(delivery)

    def _end(self, held: UnsettledDeliveries, delivery: RabbitDelivery, outcome: Outcome) -> bool:
        """Settle a delivery with a final outcome. Return False if it was settled before."""
        if not isinstance(outcome, Reject):
            return held.tags.settle(delivery.tag)
        if self._plan.dead_letter is not None or not _lacks_key(delivery):
            return held.reject(delivery.tag)
        if not held.kept:
            log.error("%s: %s (its key was %.300r)", self._plan.where, _REROUTED, delivery.routing_key)
        held.kept += 1
        return True

    def _stale(self, delivery: Delivery) -> SettleError:
        self.late += 1
        return StaleDelivery(delivery, "settled already, or its channel is gone")

    def _go_on(self) -> None:
        if self._held is not None:
            self._held.tell()
        self._wake()

    # -- retries after a pause

    def _start_retry(self, held: UnsettledDeliveries, settlement: Settlement) -> bool:
        """Begin to send a delivery to the retry queues. Return False if it was no longer open."""
        delivery = settlement.delivery
        retry = settlement.outcome
        assert isinstance(delivery, RabbitDelivery)
        assert isinstance(retry, Retry)
        assert self._again is not None
        is_being_retried = (delivery.channel_id, delivery.tag) in self._again.moving
        if delivery.channel_id != held.channel_id or is_being_retried or not held.tags.is_out(delivery.tag):
            return False
        self._again.start(delivery, retry.after or 0.0, delivery.attempt + retry.counted, self._subscription.pump)
        return True

    def can_retry(self, delivery: Delivery) -> bool:
        """See `Source.can_retry`. A copy has additional headers, and all headers must fit into one frame."""
        assert isinstance(delivery, RabbitDelivery)
        channel_id = self._consuming.current
        return self._again is None or channel_id is None or self._again.fits(delivery, channel_id.frame_max)

    def note_attempt(self, delivery: Delivery) -> None:
        """See `Source.note_attempt`."""
        assert isinstance(delivery, RabbitDelivery)
        held = self._held
        if held is None or delivery.channel_id != held.channel_id:
            return
        if self._recovery is not None:
            self._recovery.retried(delivery)
        if self._is_receiving:
            held.consumer.make_room(self._subscription.pump.held[0])

    async def commit_finished(self) -> None:
        """See `Source.commit_finished`."""
        with suppress(BrokerClosed):
            await self.flush(asyncio.get_running_loop().time() + _COMMIT)

    def _is_alive(self, channel_id: int) -> bool:
        return self._held is not None and channel_id == self._held.channel_id

    def _put_aside(self, delivery: RabbitDelivery) -> None:
        held = self._held
        if held is not None and held.tags.settle(delivery.tag):
            held.settled += 1
            held.tell()

    # -- consumer timeout

    def _look(self, now: float) -> None:
        if self._held is not None:
            self._held.look(now, shrinks=self._is_receiving and self._window.changes)

    def _mind_time(self, told: float | None) -> None:
        """Note that the server has ended this channel or consumer. If the reason was its timeout, fewer messages may
        wait in this process. `told`: the seconds of that timeout, if the server has named it as the reason."""
        now = asyncio.get_running_loop().time()
        if told is not None or (self._held is not None and self._held.is_late(now)):
            self._window.shrink()
        if told and not self._window.changes:
            self._timeout.learn(told)

    # -- closing

    async def flush(self, deadline: float) -> None:
        """See `Source.flush`. AMQP does not confirm acknowledgements, but a quorum queue gets them soon after its
        channel does."""
        self._require_open()
        loop = asyncio.get_running_loop()
        if self._again is not None:
            await self._again.finished(max(0.0, deadline - loop.time()))
        held = self._held
        if held is None:
            return
        await held.tell_all()
        try:
            async with asyncio.timeout_at(deadline):
                await held.channel.flush()
                if (rest := held.told_at + _LINGER - loop.time()) > 0:
                    await held.consumer.heard()
                    await asyncio.sleep(rest)
        except (TimeoutError, BrokerError):
            pass  # unacknowledged messages are delivered again

    async def stop(self) -> None:
        """See `Source.stop`. Messages that were not fetched return to the queue at once."""
        if self._stopped:
            return
        self._phase = "stopped"
        self._wake()
        self._congestion.end()
        if self._recovery is not None:
            self._recovery.interrupt()
        held = self._held
        if held is None or self._subscription.ordered_by is not None:
            return
        try:
            await held.consumer.cancel()
        except BrokerError:
            return
        if self._held is held:
            self._renew_worn(held)
            await held.give_back(lambda raw: True)

    async def _give_back(self, held: UnsettledDeliveries) -> None:
        """Return the messages that no handler has begun, for other processes."""
        self._renew_worn(held)
        # Without retry queues their count cannot begin again, and the delivery limit may be unknown.
        await held.give_back(lambda raw: self._again is not None or not returns_of(raw))

    def _renew_worn(self, held: UnsettledDeliveries) -> None:
        """Publish messages again that were returned half as often as the delivery limit allows. Before RabbitMQ 4.3,
        returned messages count towards the limit even if no handler has begun. The copy starts from zero."""
        if self._again is None or self._held is not held:
            return

        def is_worn(raw: RawDelivery) -> bool:
            return returns_of(raw) >= self._worn

        unread = [self._make(raw, held.channel_id) for raw in held.take_out(is_worn)]
        for delivery in (*held.take_unbegun(lambda delivery: is_worn(delivery.raw)), *unread):
            self._publish_again(delivery)

    def _publish_again(self, delivery: RabbitDelivery) -> None:
        assert self._again is not None
        self._again.start(delivery, 1.0, delivery.attempt)

    async def close(self) -> None:
        """See `Source.close`."""
        if self._phase == "closed":
            return
        await self.stop()
        self._phase = "closed"
        self._wake()
        if self._again is not None:
            self._again.cancel()
        self._setup.stop_adopting()
        self._timeout.stop()
        await self._standstill.close()
        await self._setup.release_routes()
        if self._recovery is not None:
            await self._recovery.close()  # first, because the next process reads the notes when it gets the messages
        await self._leave()
        await self._tasks.close(_ADOPTS)

    async def _leave(self) -> None:
        """Close the channel, which returns its unsettled deliveries."""
        await self._abandoned.wait()
        held = self._held
        if held is None:
            return
        await held.tell_all()
        self._forget_channel()
        self._drop(held.channel_id)
        try:
            if self._recovery is not None:
                await self._recovery.notebook.store()
            await held.step_down()
        finally:
            await held.channel.close()

    def _require_open(self) -> None:
        if self._phase == "closed":
            raise BrokerClosed("this subscription to RabbitMQ was closed")

    def retries_under_way(self, subscription: Subscription) -> int:
        """Return how many settled retries of `subscription` this source has not stored in a retry queue yet."""
        if subscription is not self._subscription or self._again is None:
            return 0
        return len(self._again.moving)

    def gauges(self) -> Mapping[str, float]:
        """See `Source.gauges`. ``open``: unsettled messages. ``buffered``: those of them that were not fetched yet.
        ``prefetch``: the limit."""
        held = self._held
        found = (0, 0) if held is None else (held.open, held.waiting)
        return {"open": found[0], "buffered": found[1], "prefetch": self._window.size}

    def health(self) -> Health:
        """See `Source.health`. The source is live after the server's ConsumeOk."""
        if self._phase == "closed":
            return Health(False, "closed")
        if (why := self._away) is not None:
            return Health(False, why, "away")
        trouble = self._setup.problem
        if trouble is None and self._again is not None:
            trouble = self._again.trouble
        if trouble is None and self._held is not None and self._held.kept:
            trouble = _REROUTED
        if trouble is not None:
            return Health(False, trouble, "blocked")
        if self._lost_node.reason is not None:
            return Health(True, self._lost_node.reason, "blocked")
        return Health(True)

    async def due_messages(self) -> Collection[Hashable]:
        """See `Source.due_messages`. While messages are unsettled here, the prefetch may keep others in the queue."""
        held = self._held
        pump = self._subscription.pump
        if held is None or self._away is not None:
            return ()
        if self._recovery is not None and self._recovery.queue:  # they begin one after another
            return () if pump.at_work() or pump.held[0] else [id(self._recovery.queue[0])]
        if held.waiting:
            return [(held.channel_id, held.last_tag() - held.waiting)]
        if held.open or not await self._congestion.is_passed_over(has_received=held.last_tag() > 0):
            return ()
        return [(held.channel_id, held.last_tag())]

"""The unsettled deliveries of one channel. They are lost when the channel ends.

The `acknowledgements` module computes which acknowledgements to send.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, cast

from streamfw.broker import Delivery, Subscription
from streamfw.errors import BrokerError
from streamfw_rabbit.amqp.channel import Channel, RawDelivery
from streamfw_rabbit.topology.declarations import Plan

from .acknowledgements import DeliveryTags
from .consumer import Consumer, Window
from .consumer_timeout import ConsumerTimeout
from .delivery import RabbitDelivery
from .parking import Parking, can_park
from .recovery import Recovery

log = logging.getLogger("streamfw.rabbit")

_GAP: Final = 0.05  # seconds that a gap may hold back acknowledgements
_ANSWER: Final = 2.0  # seconds for the server to answer


class UnsettledDeliveries:
    """The deliveries of a channel's consumer.

    - `timeout`: seconds after which the server takes back unsettled messages.
    - `go_on`: called when the consumer allows acknowledgements again.
    - `recovery`: has the deliveries that were taken from here and not fetched yet.
    - `lifts_timeout`: the consumer asks the queue never to take its messages back.
    - `kept`: how many of the `settled` ones the server does not hear of, so that they return with the channel.
    - `most_returns`: the highest ``x-delivery-count`` so far.
    - `settled`: number of settled deliveries. `told_at`: time of the last acknowledgement (loop time).
    """

    __slots__ = (
        "_ended",
        "_gap_timer",
        "_inbox",
        "_last",
        "_overdue",
        "_parking",
        "_parks",
        "_recovery",
        "_rejected",
        "_subscription",
        "_taken_back",
        "_timeout",
        "_where",
        "_window",
        "channel",
        "channel_id",
        "consumer",
        "kept",
        "most_returns",
        "settled",
        "tags",
        "told_at",
    )  # fmt: skip

    def __init__(
        self,
        channel: Channel,
        server_version: tuple[int, ...],
        plan: Plan,
        window: Window,
        subscription: Subscription,
        timeout: float,
        go_on: Callable[[], None],
        recovery: Recovery | None,
        *,
        lifts_timeout: bool,
    ) -> None:
        self.channel = channel
        self.channel_id = channel.channel_id
        self.tags = DeliveryTags()
        self.consumer = Consumer(
            channel,
            plan,
            window,
            server_version,
            last=self.last_tag,
            untold=self.tags.untold,
            go_on=go_on,
            lifts_timeout=lifts_timeout,
        )
        self.settled = 0
        self.kept = 0
        self.most_returns = 0
        self.told_at = float("-inf")
        self._window = window
        self._subscription = subscription
        self._where = plan.where
        self._timeout = timeout
        self._parks = not window.changes and can_park(server_version)
        self._parking: Parking | None = None
        self._overdue = ConsumerTimeout(
            plan.where, timeout, stays=self._parks or lifts_timeout, ordered=subscription.ordered_by is not None
        )
        self._ended = False
        self._taken_back: list[int] = []  # tags that were taken out of the pump and not returned to the server yet
        self._rejected: set[int] = set()  # tags whose rejection is not sent yet
        self._recovery = recovery
        self._inbox: list[RawDelivery] = []
        self._last = 0  # the last tag taken from the channel
        self._gap_timer: asyncio.TimerHandle | None = None

    def end(self) -> None:
        """Note that the channel has ended."""
        self._ended = True
        self._inbox.clear()
        if self._parking is not None:
            self._parking.end()
        if self._gap_timer is not None:
            self._gap_timer.cancel()
            self._gap_timer = None

    # -- messages that were not fetched

    @property
    def waiting(self) -> int:
        """The number of messages that were not fetched."""
        return len(self._inbox) + len(self.channel.inbox)

    @property
    def open(self) -> int:
        """The number of unsettled deliveries."""
        return self.last_tag() - self.settled + self.kept

    def last_tag(self) -> int:
        """Return the tag of the last delivery that has arrived."""
        inbox = self.channel.inbox
        return inbox[-1].tag if inbox else self._last

    def take(self, limit: int, max_bytes: int, resize: bool) -> list[RawDelivery]:
        """Return at most `limit` messages with at most `max_bytes` in total, but at least one if there is one.
        `resize`: the prefetch may be changed now."""
        if not self._inbox:
            self._inbox = self.channel.take()
            if self._inbox:
                self._last = self._inbox[-1].tag
                self._window.saw(len(self._inbox[-1].body))
            if resize:
                self.consumer.look(not self._inbox, self.settled)
        inbox = self._inbox
        count = 0
        for raw in inbox:
            max_bytes -= len(raw.body)
            if count == limit or (max_bytes < 0 and count):
                break
            count += 1
        taken = inbox[:count]
        del inbox[:count]
        return taken

    def take_out(self, wanted: Callable[[RawDelivery], bool]) -> list[RawDelivery]:
        """Remove and return the waiting messages that match `wanted`. They stay unsettled."""
        self._last = self.last_tag()
        waiting = [*self._inbox, *self.channel.take()]
        found = [raw for raw in waiting if wanted(raw)]
        self._inbox = [raw for raw in waiting if not wanted(raw)] if found else waiting
        return found

    def take_unbegun(self, wanted: Callable[[RabbitDelivery], bool]) -> list[RabbitDelivery]:
        """Remove and return matching deliveries that were taken, and that no handler has begun. They stay unsettled."""

        def matches(delivery: Delivery) -> bool:
            assert isinstance(delivery, RabbitDelivery)
            return delivery.channel_id == self.channel_id and wanted(delivery)

        taken = cast("list[RabbitDelivery]", list(self._subscription.pump.take_back(matches)))
        if self._recovery is not None:
            self._recovery.given_back(taken)
            taken += self._recovery.take_out(matches)
        return taken

    # -- acknowledging

    def reject(self, tag: int) -> bool:
        """Reject a delivery with the next `tell`. Return False if it was settled before."""
        if tag in self._rejected or not self.tags.is_out(tag):
            return False
        self._rejected.add(tag)
        return True

    def tell(self, step_over: bool = False) -> None:
        """Send the acknowledgements that are possible now. `step_over`: include deliveries behind a gap."""
        consumer = self.consumer
        tags = self.tags
        if consumer.holding:
            return
        frames = tags.frames(step_over or bool(self._rejected))
        rejected: Sequence[int] = ()
        if self._rejected:
            rejected = tags.give_back(sorted(self._rejected), max(self._rejected))
            self._rejected.clear()
        if frames or rejected:
            self.told_at = asyncio.get_running_loop().time()
            if self._parking is not None:
                self._parking.acknowledge(frames, rejected)
            else:
                for tag, multiple in frames:
                    self.channel.ack(tag, multiple)
                for tag in rejected:
                    self.channel.reject(tag, requeue=False)
            if consumer.paused:
                consumer.occupied = False
                consumer.resume()
        if self._gap_timer is None and tags.gap is not None:
            self._mind(tags.gap)

    async def tell_all(self) -> None:
        """Send the acknowledgements of all settled deliveries."""
        await self.consumer.rest()
        self.tell(step_over=True)
        if self._parking is not None:
            await self._parking.rest()

    def _mind(self, gap: int) -> None:
        self._gap_timer = asyncio.get_running_loop().call_later(_GAP, self._step_over, gap)

    def _step_over(self, gap: int) -> None:
        self._gap_timer = None
        still = self.tags.gap
        if still == gap:
            self.tell(step_over=True)
        elif still is not None:
            self._mind(still)

    # -- returning messages

    async def give_back(self, wanted: Callable[[RawDelivery], bool]) -> int:
        """Return the matching messages that no handler has begun, once no more can come. Return their number."""
        if self.consumer.holding or self._ended:
            return 0
        self._taken_back += [one.tag for one in self.take_unbegun(lambda delivery: wanted(delivery.raw))]
        self._taken_back += [raw.tag for raw in self.take_out(wanted)]
        if self._recovery is not None:
            await self._recovery.notebook.store()  # otherwise the next process would read of a crash
        if self._parking is not None:
            return 0  # they return with the channel
        self.tell(step_over=True)
        given = self.tags.give_back(sorted(self._taken_back), self._last)
        self._taken_back.clear()
        self.settled += len(given)
        # Not for retries, which have to count towards the delivery limit. From 4.3 on, this does not count.
        for tag in given:
            self.channel.nack(tag, requeue=True)
        return len(given)

    async def step_down(self) -> None:
        """Return all messages before the channel closes, if the queue would otherwise keep a displaced consumer.

        The server does not tell whether ours is displaced. If it is not, it would get these messages again, behind
        those under way. So a second consumer displaces it first, gets them in order, and returns them with the channel.
        """
        if not self.open or not self.consumer.may_stay_behind:
            return
        with suppress(BrokerError, TimeoutError):  # the messages still return with the channel
            async with asyncio.timeout(_ANSWER):
                await self.consumer.displace()
            last = self.last_tag()
            for tag in self.tags.give_back(range(self.tags.oldest(), last + 1), last):
                self.channel.nack(tag, requeue=True)

    def look(self, now: float, shrinks: bool) -> None:
        """Warn about late deliveries, and park them. `shrinks`: return those that have not begun. `now`: loop time."""
        self._overdue.look(now, self.tags.oldest(), self.last_tag())
        if self._parks and self._parking is None and self.is_late(now):
            self._parking = Parking(self.channel)
        if self._parking is not None:
            self._parking.look(self.is_late(now), self.last_tag())
        if shrinks and not self.consumer.busy and self._waits_too_long(now):
            self.consumer.shrink(self._give_back_late)

    def is_late(self, now: float) -> bool:
        """Return whether the server may soon take back a delivery."""
        return self._overdue.waiting(now) >= self.tags.oldest()

    def _waits_too_long(self, now: float) -> bool:
        """Return whether a delivery has waited for almost half of the server's timeout without a handler. Such
        deliveries are taken out of the pump."""
        late = self._overdue.waiting(now)
        if late < self.tags.oldest():
            return False
        self._taken_back += [one.tag for one in self.take_unbegun(lambda delivery: delivery.tag <= late)]
        return bool(self._taken_back) or bool(self._inbox and self._inbox[0].tag <= late)

    async def _give_back_late(self) -> None:
        """Return all deliveries that no handler has begun. No more come, and nothing is held back."""
        if self._ended:
            return
        given = await self.give_back(lambda raw: True)
        log.warning(
            "%s: %d messages have waited here for so long that RabbitMQ might take them back (consumer_timeout is %.0f "
            "s); they are given back, and fewer are asked for",
            self._where,
            given,
            self._timeout,
        )

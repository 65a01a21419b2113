"""The source of the memory broker: it takes messages from one queue, and settles them."""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Hashable, Iterable, Sequence
from typing import Protocol, cast

from streamfw.broker import Delivery, Health, Settlement, Source, Subscription, Waiting
from streamfw.contracts.administration import Removal
from streamfw.errors import LeaseLost, SettleError, Unsupported
from streamfw.outcome import ACK, RELEASE, Ack, DeadLetter, Drop, Retry

from .store import Queue, Store, Stored


class MemoryDelivery(Delivery, gc=False, kw_only=True):
    """`tag` identifies this delivery. The next delivery of the same message has another one."""

    tag: int
    stored: Stored


class _Host(Protocol):
    """The connection that has opened a source."""

    def require_open(self) -> None:
        """Raise `BrokerClosed` if the connection was closed."""

    def forget(self, source: MemorySource) -> None:
        """Note that a source was closed."""


class MemorySource(Source):
    """See `streamfw.broker.Source`. `_out` has the current deliveries by tag."""

    def __init__(self, connection: _Host, store: Store, queue: Queue, subscription: Subscription) -> None:
        self._connection = connection
        self._store = store
        self._queue = queue
        self._dead_letter = subscription.dead_letter
        self._ordered = subscription.ordered_by == "key"
        self._out: dict[int, MemoryDelivery] = {}
        self._stopped = False
        self._closed = False
        queue.join(self, self._ordered or subscription.permits is not None)
        queue.in_work[self] = lambda: [delivery.stored.seq for delivery in self._out.values()]
        self._pump = subscription.pump
        self._pump.on_crowded = self._crowded

    def _crowded(self) -> None:
        asyncio.get_running_loop().call_soon(self._make_room)

    def _make_room(self) -> None:
        if not self._stopped:
            self._put_back(self._pump.take_waiting(lambda _: True, for_room=True))

    def give_up(self, removal: Removal) -> int:
        """Return the deliveries that a removal takes to the queue, unless they have begun. Return how many stay."""

        def is_meant(delivery: Delivery) -> bool:
            return removal.takes(delivery.message_id)

        lanes = {delivery.lane for delivery in self._out.values() if is_meant(delivery)} - {None}
        self._put_back(self._pump.take_waiting(lambda delivery: is_meant(delivery) or delivery.lane in lanes))
        self._put_back(map(Waiting, self._pump.take_back(is_meant)))
        return sum(map(is_meant, self._out.values()))

    def _put_back(self, taken: Iterable[Waiting]) -> None:
        """Return deliveries to the queue, with their attempts and pauses."""
        now = self._store.clock()
        for one in taken:
            delivery = cast(MemoryDelivery, one.delivery)
            due = now + one.seconds if one.seconds else None
            del self._out[delivery.tag]
            if due is not None or delivery.interrupted or delivery.stored.attempt != delivery.attempt - 1:
                delivery.stored.due = due or now
            delivery.stored.attempt = delivery.attempt - 1
            delivery.stored.last_error = delivery.last_error
            if due is not None and one.holds_key:
                self._queue.hold(delivery.key, due)
            self._queue.put_back(delivery.stored, due)

    @property
    def in_work(self) -> int:
        """The number of unsettled deliveries."""
        return len(self._out)

    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        queue = self._queue
        try:
            while True:
                self._connection.require_open()
                if self._stopped:
                    return ()
                if queue.serves(self) and (taken := queue.take(limit, max_bytes)):
                    return self._hand_out(taken)
                await queue.wait(self)
        finally:
            # A wake lets one source take messages. If it leaves some or was stopped, it wakes the next.
            queue.wake()

    def _hand_out(self, taken: list[Stored]) -> list[MemoryDelivery]:
        ordered = self._ordered
        first = self._store.tag
        last = first + len(taken)
        self._store.tag = last
        deliveries = [
            MemoryDelivery(
                name=s.name, body=s.body, message_id=s.message_id, key=s.key, attempt=s.attempt + 1,
                timestamp=s.timestamp, raw_headers=s.headers, lane=s.key if ordered else None, tag=tag, stored=s,
                may_ask=s.may_ask, may_expire=s.may_expire,
            )
            for tag, s in enumerate(taken, first)
        ]  # fmt: skip
        self._out.update(zip(range(first, last), deliveries, strict=True))
        return deliveries

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        self._connection.require_open()
        pop = self._out.pop
        count = 0
        size = 0
        odd: list[Settlement] = []
        errors: list[SettleError] = []
        for settlement in settlements:
            if settlement.outcome is not ACK:
                odd.append(settlement)
                continue
            # A source gets back only its own deliveries, and tags are unique in the whole store.
            delivery = pop(settlement.delivery.tag, None)  # type: ignore[attr-defined]
            if delivery is None:
                errors.append(_lost(settlement.delivery))
            else:
                count += 1
                size += delivery.stored.size
        if count:
            self._store.free(count, size)
        if odd:
            self._settle_odd(odd, errors)
        return errors

    def _settle_odd(self, settlements: Sequence[Settlement], errors: list[SettleError]) -> None:
        """Settle everything except the constant `ACK`."""
        for settlement in settlements:
            outcome = settlement.outcome
            if not isinstance(outcome, Ack | Retry | Drop | DeadLetter) and outcome is not RELEASE:
                raise Unsupported(f"a memory broker cannot settle with {outcome!r}")
            delivery = self._out.pop(settlement.delivery.tag, None)  # type: ignore[attr-defined]
            if delivery is None:
                errors.append(_lost(settlement.delivery))
                continue
            stored = delivery.stored
            if isinstance(outcome, Retry):
                stored.attempt += outcome.counted
                stored.last_error = outcome.error
                stored.due = self._store.clock() + (outcome.after or 0.0)
                self._queue.put_back(stored, stored.due if outcome.after else None)
            elif outcome is RELEASE:
                if delivery.interrupted:
                    stored.due = self._store.clock()
                self._queue.put_back(stored)
            elif isinstance(outcome, DeadLetter) and self._dead_letter is not None:
                # The delivery's own count, because the runtime increases it for retries in the process.
                self._store.bury(stored, delivery.attempt, self._queue, self._dead_letter, outcome)
            else:
                self._store.free(1, stored.size)

    async def stop(self) -> None:
        self._stopped = True
        self._queue.interrupt(self)

    async def flush(self, deadline: float) -> None:
        self._connection.require_open()  # `settle` has already done everything

    async def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        self._stopped = True
        out = list(self._out.values())
        self._put_back(self._pump.take_waiting(lambda _: True) if self._ordered else ())
        self._put_back([Waiting(delivery) for delivery in self._out.values()])
        for delivery in out:
            delivery.lost = True
        self._pump.on_crowded = None
        self._queue.leave(self)
        self._connection.forget(self)

    def health(self) -> Health:
        if self._closed:
            return Health(False, "closed")
        if not self._queue.serves(self):
            return Health(True, "standing by: another source of this group is ordered", "standby")
        return Health(True)

    async def due_messages(self) -> Collection[Hashable]:
        """See `Source.due_messages`. A fetch also takes the messages of a held key, to put them behind it."""
        if not self._queue.serves(self):
            return ()
        return [(stored.seq, stored.attempt) for stored in self._queue.first_ready()]


def _lost(delivery: Delivery) -> LeaseLost:
    return LeaseLost(delivery, "settled already, or given back when its source closed")

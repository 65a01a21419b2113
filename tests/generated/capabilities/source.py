"""The source of the generated broker.

It uses every freedom of the contract. It stores no noted attempt, a retry goes to the end of the queue, a settlement
takes effect as late as `Capabilities.settlement` allows, and a log repeats what its position does not cover.
"""

import asyncio
from contextlib import asynccontextmanager

from streamfw.broker import Delivery, Health, Settlement, Source
from streamfw.engine.assembly.calls.wrappers import dead_letter_of
from streamfw.errors import BrokerUnavailable, LeaseLost, Unsupported
from streamfw.memory.transaction import MemoryTransaction
from streamfw.outcome import RELEASE, Ack, DeadLetter, Drop, Retry

from .server import Entry, lane_of, now

LATENCY = {"sent": 0.002, "grouped": 0.05}  # seconds until a settlement takes effect


class GeneratedDelivery(Delivery, gc=False, kw_only=True):
    entry: Entry


class Transaction(MemoryTransaction):
    """Settles its deliveries with the commit. Publishes take part only with `publishing_transactions`."""

    def __init__(self, source, connection, deliveries):
        super().__init__(connection, preview=connection.refusal)
        self._source, self._deliveries = source, deliveries
        self.publishes = connection.capabilities.publishing_transactions

    def belongs_to(self, connection):
        return self.publishes and super().belongs_to(connection)

    async def finish(self, outcome):
        for delivery in self._deliveries:
            if not self._source.has(delivery):
                raise LeaseLost(delivery, "it was taken back")
        await super().finish(outcome)
        await self._source.settle([Settlement(delivery, outcome) for delivery in self._deliveries])
        self._source.apply()


class GeneratedSource(Source):
    def __init__(self, connection, subscription):
        self._connection, self._subscription = connection, subscription
        self._can, self._server = connection.capabilities, connection.server
        self._queue = self._server.groups[subscription.name][subscription.group]
        self._queue.members.append(self)
        self.out: dict[Entry, GeneratedDelivery] = {}
        self._recorded: list[Settlement] = []
        self._timer = self._waiter = None
        self.is_fetching = self._stopped = self._closed = self._is_cut = False

    def wake(self):
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def has(self, delivery):
        return self.out.get(delivery.entry) is delivery

    # -- fetching

    async def fetch(self, limit, max_bytes):
        assert not self.is_fetching, "two fetches at the same time"
        assert limit >= 1
        self.is_fetching = True
        try:
            while True:
                self._connection.require_open()
                if self._stopped:
                    return ()
                if self._is_cut:
                    raise BrokerUnavailable("the connection was cut")
                if deliveries := self._take(limit, max_bytes):
                    self._queue.wake()
                    return deliveries
                self._waiter = asyncio.get_running_loop().create_future()
                await self._waiter
        finally:
            self.is_fetching = False

    def _take(self, limit, max_bytes):
        if self._subscription.permits is not None and self._queue.members[0] is not self:
            return []  # One member at a time keeps every limit.
        entries = self._available()
        if self._can.priorities:
            entries.sort(key=lambda entry: entry.message.priority)
        deliveries = []
        for entry in entries[: min(limit, self._share(len(entries)))]:
            max_bytes -= len(entry.message.body)
            if deliveries and max_bytes < 0:
                break
            deliveries.append(self._deliver(entry))
        return deliveries

    def _share(self, count):
        """Without releases, only the broker can spread messages over the members that wait for some."""
        if self._can.release or self._subscription.permits is not None or self._unit() is not None:
            return count
        fetching = [member for member in self._queue.members if member.is_fetching]
        total = count + sum(len(member.out) for member in fetching)
        return max(0, -(-total // len(fetching)) - len(self.out))

    def _unit(self):
        """Return what only one member at a time may have: a partition, a key, or None."""
        return "partition" if self._can.settlement == "positional" else self._subscription.ordered_by

    def _available(self):
        unit, time, entries = self._unit(), now(), self._queue.entries
        of_others = {lane_of(one, unit) for one in entries if one.holder not in (None, self)} - {None}
        returning = {lane_of(one, unit or "key") for one in entries if one.is_returning} - {None}
        free = [one for one in entries if one.holder is None and one.due <= time]
        if not of_others and not returning:
            return free
        return [
            one for one in free if lane_of(one, unit) not in of_others and lane_of(one, unit or "key") not in returning
        ]

    def _deliver(self, entry):
        if self._can.attempts == "process" and entry.counted_by is not self._connection:
            entry.failures = 0
        message = entry.message
        entry.holder = self
        delivery = self.out[entry] = GeneratedDelivery(
            name=message.name,
            body=message.body,
            message_id=message.message_id,
            key=message.key,
            raw_headers=message.headers,
            attempt=entry.failures + 1,
            lane=lane_of(entry, self._subscription.ordered_by),
            entry=entry,
        )
        return delivery

    # -- settling

    async def settle(self, settlements):
        self._connection.require_open()
        for settlement in settlements:
            if not self._is_declared(settlement):
                raise Unsupported(f"{settlement.outcome!r} of lane {settlement.delivery.lane!r} was not declared")
        errors = []
        for settlement in settlements:
            delivery = settlement.delivery
            if not self.has(delivery):
                errors.append(LeaseLost(delivery, "settled already, or taken back"))
                continue
            del self.out[delivery.entry]
            delivery.entry.is_returning = settlement.outcome is RELEASE
            self._recorded.append(settlement)
        if self._can.settlement not in LATENCY:
            self.apply()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(LATENCY[self._can.settlement], self.apply)
        return errors

    def _is_declared(self, settlement):
        can, outcome, has_lane = self._can, settlement.outcome, settlement.delivery.lane is not None
        if isinstance(outcome, Retry):
            return can.retry and outcome.after is not None and (can.overtaking or not has_lane)
        if outcome is RELEASE:
            return can.release and (can.release_keys or not has_lane)
        if isinstance(outcome, DeadLetter):
            return can.dead_letter
        return isinstance(outcome, Ack | Drop)

    def note_attempt(self, delivery):
        if self._connection.broker.stores_noted_attempts:
            delivery.entry.failures = delivery.attempt - 1
        pause = self._subscription.pump.pause_left(delivery)
        if self._can.longest_pause is not None and pause > self._can.longest_pause + 0.001:
            self._connection.broker.violations.append(f"a retry waits in the process for {pause} s")

    def apply(self):
        """Let the recorded settlements take effect."""
        for settlement in self._take_recorded():
            self._apply(settlement.delivery, settlement.outcome)
        if self._can.settlement == "positional":
            self._queue.commit()
        self._queue.wake()

    def _take_recorded(self):
        if self._timer is not None:
            self._timer.cancel()
        recorded, self._recorded, self._timer = self._recorded, [], None
        return recorded

    def _apply(self, delivery, outcome):
        entry, subscription = delivery.entry, self._subscription
        if outcome is RELEASE:
            entry.holder, entry.is_returning = None, False
            return
        if isinstance(outcome, Retry):
            del self._queue.entries[entry]
            failures, due = delivery.attempt - 1 + outcome.counted, self._server.due_after(outcome.after)
            self._queue.add(Entry(entry.message, entry.partition, due, failures, self._connection))
            return
        if isinstance(outcome, DeadLetter) and subscription.dead_letter is not None:
            self._server.route(dead_letter_of(delivery, outcome, subscription.dead_letter, subscription.group))
        if self._can.settlement == "positional":
            entry.is_passed = True
        else:
            del self._queue.entries[entry]

    def holds_back(self, delivery):
        entries = [one for one in self._queue.entries if one.partition == delivery.entry.partition]
        return self.has(delivery) and any(one.is_passed for one in entries[entries.index(delivery.entry) :])

    def transaction(self, deliveries):
        if not self._can.transactions:
            return super().transaction(deliveries)
        return self._transaction(deliveries)

    @asynccontextmanager
    async def _transaction(self, deliveries):
        self._connection.require_open()
        unit = Transaction(self, self._connection, deliveries)
        try:
            yield unit
        finally:
            unit.end()

    # -- ending

    def cut(self):
        """Lose every delivery, and every settlement that has not taken effect."""
        self._is_cut = True
        self._take_recorded()
        for delivery in self.out.values():
            delivery.lost = True
        self.out.clear()
        for entry in self._queue.entries:
            if entry.holder is self:
                entry.holder = None
                entry.is_passed = entry.is_returning = False
        self._queue.wake()

    async def reopen(self):
        self._connection.require_open()
        self._is_cut = False

    async def stop(self):
        self._stopped = True
        self._queue.wake()

    async def flush(self, deadline):
        self._connection.require_open()
        self.apply()

    async def close(self):
        if not self._closed:
            self._closed = self._stopped = True
            self.cut()
            self._queue.members.remove(self)

    def health(self):
        return Health(False, "closed") if self._closed else Health(True)

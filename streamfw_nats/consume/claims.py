"""The messages that one source holds, from their arrival until the server has their outcome."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Sequence

from streamfw.broker import Settlement, Subscription
from streamfw.brokerkit import (
    Ack,
    Drop,
    LeaseLost,
    Release,
    Retry,
    SettleBlocked,
    SettleError,
    StaleDelivery,
    Unsupported,
)
from streamfw_nats.group import ACKNOWLEDGE, HEARTBEAT, Group, Write, nak
from streamfw_nats.wire import Wire

from .delivery import NatsDelivery


class Claims:
    """`open` has all held messages by their sequence. `ready` has those that the pump has not got yet, in order.

    A redelivery of a held message is no new message: it only renews the claim. Methods raise `BrokerError`.
    """

    def __init__(self, group: Group, subscription: Subscription, member: str) -> None:
        self._group = group
        self._subscription = subscription
        self._member = member
        self._ordered = subscription.ordered_by is not None
        self._stores_retries = bool(group.bucket) and not self._ordered
        self.open: dict[int, NatsDelivery] = {}
        self.ready: list[NatsDelivery] = []
        self._changing = asyncio.Lock()  # keeps the writes and the deletion of a note in order
        self._changed: dict[int, NatsDelivery] = {}  # their notes must be written
        self._abandoned: list[NatsDelivery] = []  # lost before they began, although their notes name a holder
        self._finished: list[NatsDelivery] = []  # their notes must be deleted

    def add(self, delivery: NatsDelivery) -> None:
        """Hold a message that has arrived."""
        held = self.open.get(delivery.sequence)
        if held is not None and held.stamp == delivery.stamp:
            held.receipt = delivery.receipt
            held.overdue = False
            return
        if held is not None:  # the server has lost that message, and has used its sequence again
            self.lose([held])
        self.open[delivery.sequence] = delivery
        self.ready.append(delivery)

    def holds(self, delivery: NatsDelivery) -> bool:
        """Return whether this very delivery is open."""
        return self.open.get(delivery.sequence) is delivery

    def take(self, deliveries: Iterable[NatsDelivery]) -> None:
        """Remove deliveries from `ready`."""
        taken = set(map(id, deliveries))
        self.ready = [one for one in self.ready if id(one) not in taken]

    def lose(self, deliveries: Sequence[NatsDelivery], unbegun: bool = False) -> None:
        """Stop holding deliveries, without a word to the server. `unbegun`: their redelivery uses no attempt."""
        for delivery in deliveries:
            delivery.lost = True
            self.open.pop(delivery.sequence, None)
        self.take(deliveries)
        if unbegun:
            self._abandoned += [one for one in deliveries if one.revision > 0]

    async def renew(self, wire: Wire, lease: float, timeout: float) -> None:
        """Send a heartbeat for each held message, even a waiting one. The server has queued an overdue message for
        redelivery, and only a delayed NAK takes it out of that queue."""
        answers = [(one.receipt, nak(lease) if one.overdue else HEARTBEAT) for one in self.open.values()]
        await self._group.answer(wire, answers, timeout)

    # -- notes

    async def explain(self) -> None:
        """Read the notes of the redeliveries in `ready`."""
        deliveries = [one for one in self.ready if one.unexplained]
        notes = await self._group.notes([one.sequence for one in deliveries])
        cut = await self._group.marks("cut") if len(notes) < len(deliveries) else None
        for one in deliveries:
            was_cut = (
                cut is not None and one.sequence <= max(cut.value.sequences, default=0) and one.timestamp <= cut.time
            )
            entry = notes.get(one.sequence)
            one.explain(entry.value if entry else None, was_cut or not self._group.bucket, self._group.may_lack_keys)

    async def note_holder(self, deliveries: Sequence[NatsDelivery]) -> None:
        """Store that this process has these messages, and their attempts, pauses and crashes."""
        async with self._changing:
            await self._write([one for one in deliveries if self.holds(one)], self._member)

    def note_later(self, delivery: NatsDelivery) -> None:
        """Let `store_changes` call `note_holder`."""
        self._changed[delivery.sequence] = delivery

    @property
    def has_changes(self) -> bool:
        """Whether `store_changes` has work."""
        return bool(self._changed or self._abandoned or self._finished)

    async def store_changes(self) -> None:
        """Write and delete the notes that could wait."""
        async with self._changing:
            changed = self._changed
            abandoned = self._abandoned
            finished = self._finished
            self._changed = {}
            self._abandoned = []
            self._finished = []
            try:
                await self._write([one for one in changed.values() if self.holds(one)], self._member)
                await self._group.write_if_room([Write(one.note_key, one.note(), one.revision) for one in abandoned])
                await self._group.delete([one.note_key for one in finished])
            except BaseException:
                self._changed = changed | self._changed
                self._abandoned += abandoned
                self._finished += finished
                raise

    async def _write(self, deliveries: Sequence[NatsDelivery], holder: str = "") -> bool:
        """Return False if the server is full."""
        holds_keys = self._subscription.retries_hold_key
        writes = [Write(one.note_key, one.note(holder, holds_keys and one.lane is not None)) for one in deliveries]
        for one in deliveries:
            one.needs_note = True
            one.revision = one.revision or -1  # the note may exist from now on, even if the answer is lost
        revisions = await self._group.write_if_room(writes)
        if revisions is None:
            return False
        for one, revision in zip(deliveries, revisions, strict=True):
            one.revision = revision
        return True

    # -- outcomes

    async def settle(self, wire: Wire, settlements: Sequence[Settlement]) -> list[SettleError]:
        """See `Source.settle`. A success costs only its acknowledgement."""
        finished: list[NatsDelivery] = []
        others: list[Settlement] = []
        held = self.open
        for settlement in settlements:
            delivery = settlement.delivery
            outcome = settlement.outcome
            assert isinstance(delivery, NatsDelivery)
            if isinstance(outcome, Ack | Drop) and held.get(delivery.sequence) is delivery:
                delivery.finishing = True
                finished.append(delivery)
            elif isinstance(outcome, Ack | Drop | Release) or (isinstance(outcome, Retry) and self._stores_retries):
                others.append(settlement)
            else:
                raise Unsupported(f"this source of NatsBroker cannot settle {type(outcome).__name__}")
        errors = await self._settle_others(wire, others) if others else []
        await self.acknowledge(wire, finished)
        if others:  # last, because the whole call is repeated after an error
            errors += self._keep_unstored(others)
        return errors

    def _keep_unstored(self, settlements: Sequence[Settlement]) -> list[SettleError]:
        """Give the pump the retries that are still held, because there was no room for their notes."""
        errors: list[SettleError] = []
        for settlement in settlements:
            delivery = settlement.delivery
            assert isinstance(delivery, NatsDelivery)
            if not self.holds(delivery):
                continue
            if self._subscription.pump.keep_retry(delivery, delivery.due - time.time(), delivery.attempt):
                delivery.retried = False
            else:
                errors.append(SettleBlocked(delivery, "the server has no room for its retry"))
        return errors

    async def acknowledge(self, wire: Wire, deliveries: Sequence[NatsDelivery]) -> None:
        """Finish messages. They stay held until the confirm, so that none runs again while the server is away."""
        await self._group.answer(wire, [(one.receipt, ACKNOWLEDGE) for one in deliveries])
        for one in deliveries:
            self.open.pop(one.sequence, None)
            if one.revision or not one.needs_note:
                self._finished.append(one)

    async def _settle_others(self, wire: Wire, settlements: Sequence[Settlement]) -> list[SettleError]:
        errors: list[SettleError] = []
        returning: list[NatsDelivery] = []
        for settlement in settlements:
            delivery = settlement.delivery
            outcome = settlement.outcome
            assert isinstance(delivery, NatsDelivery)
            if delivery.overdue and self.holds(delivery):  # its note and a NAK might hit another process's delivery
                self.lose([delivery])
            if delivery.lost:
                errors.append(LeaseLost(delivery, "its lease has ended, so the server delivers it again"))
            elif not self.holds(delivery) and not delivery.returned:
                errors.append(StaleDelivery(delivery, "it was settled before"))
            else:
                if isinstance(outcome, Retry) and not delivery.retried:
                    delivery.attempt += outcome.counted
                    delivery.due = time.time() + (outcome.after or 0.0)
                    delivery.crashes = 0
                    delivery.retried = True
                returning.append(delivery)
        await self.give_back(wire, returning)
        return errors

    async def give_back(self, wire: Wire, deliveries: Sequence[NatsDelivery]) -> None:
        """Return messages to the server, for the rest of their pauses. It may be repeated after an error.

        The note comes first, because the next process reads it. The heartbeats end before the NAK, because a later one
        would replace the pause by the lease. On a full server, a new retry stays held, or its attempts would never end.

        A NAK is never sent twice, because the second could take the message from its next process. If the NAK is lost,
        the message comes back by `Recovery` or after its lease.
        """
        self.take(deliveries)
        async with self._changing:
            held = [one for one in deliveries if self.holds(one)]
            if not await self._note_return(held):
                held = [one for one in held if not one.retried]
            held = [one for one in held if self.holds(one)]
            for one in held:
                one.returned = True
                del self.open[one.sequence]
            now = time.time()
            in_order = sorted(held, key=lambda one: one.sequence)
            # The successor of an ordered source needs all messages at once, and waits for their pauses itself.
            pauses = [one.due - now if self._stores_retries else 0.0 for one in in_order]
            await self._group.answer(
                wire, [(one.receipt, nak(pause)) for one, pause in zip(in_order, pauses, strict=True)]
            )

    async def _note_return(self, deliveries: Sequence[NatsDelivery]) -> bool:
        """Store that these messages have not crashed this process. Return False if the server is full."""
        noted = [delivery for delivery in deliveries if delivery.needs_note]
        for delivery in noted:
            delivery.clear_blame()
            if delivery.interrupted:
                delivery.due = max(delivery.due, time.time())
        return await self._write(noted)

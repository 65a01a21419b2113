"""Gets back the messages that the server has delivered to nobody, or to a process that is gone.

The server delivers them again after ``ack_wait``. That is too late for an ordered source, which must not begin a later
message first. The server does not say which messages it waits for, so a *sweep* sends a NAK for every sequence that may
be one. That is only safe while no other process has messages of the group.
"""

from __future__ import annotations

from typing import Final

from streamfw_nats.group import Group, Marks, Write, nak
from streamfw_nats.jetstream import ConsumerInfo
from streamfw_nats.wire import Wire

from .claims import Claims
from .delivery import NatsDelivery
from .members import Members
from .pulls import Puller

_PORTION: Final = 10_000  # sequences of one round trip, and of the whole sweep of a source without an order


class Recovery:
    """The reasons to `run`, which raises `BrokerError`:

    - `was_cut`: a pull request has failed, so messages may have been lost on their way here.
    - `has_gap`: other deliveries are missing. An ordered source must deliver nothing until they are back.

    `is_shared`: other clients may read the same consumer.
    """

    def __init__(self, group: Group, members: Members, claims: Claims, puller: Puller, is_shared: bool) -> None:
        self._group = group
        self._members = members
        self._claims = claims
        self._puller = puller
        self._is_shared = is_shared
        self.was_cut = False
        self.has_gap = False
        self._next_number = 0

    def count(self, delivery: NatsDelivery) -> None:
        """Look for a gap before a delivery to an ordered source, which gets all deliveries of its consumer."""
        if delivery.number != self._next_number:
            self.has_gap = True
        self._next_number = delivery.number + 1

    async def run(self, wire: Wire) -> None:
        """With an order, all unfinished messages are held afterwards, and `Claims.ready` is sorted."""
        await self._puller.finish()
        was_cut = self.was_cut
        self.was_cut = False
        self.has_gap = False
        try:
            info = await self._group.info()
            self._next_number = info.delivered.consumer_seq + 1
            if info.num_ack_pending and was_cut:  # their redelivery is no crash
                await self._group.write_if_room([Write("cut", Marks([info.delivered.stream_seq]))])
            if info.num_ack_pending and await self._reads_alone():
                await self._get_back(wire, info)
        except BaseException:
            self.was_cut = self.was_cut or was_cut
            self.has_gap = True
            raise
        if self._members.me.ordered:
            self._claims.ready.sort(key=lambda one: one.sequence)

    async def _reads_alone(self) -> bool:
        """Members without the order appear in a deploy that removes it."""
        await self._members.look()
        if self._members.me.ordered:
            return all(other.ordered for other in self._members.others)
        return not (self._members.others or self._is_shared or self._group.may_lack_keys)

    async def _get_back(self, wire: Wire, info: ConsumerInfo) -> None:
        if not self._members.me.ordered:
            await self._sweep_without_lock(wire, info)
            return
        # After an orderly stop or a whole ``ack_wait``, the server has queued all messages without a sweep.
        await self._take_redeliveries(wire, info)
        earlier = [one for one in self._claims.ready if one.sequence <= info.delivered.stream_seq]
        if len(earlier) < info.num_ack_pending:
            await self._sweep(wire, info, info.ack_floor.stream_seq)
            await self._take_redeliveries(wire, info)

    async def _sweep_without_lock(self, wire: Wire, info: ConsumerInfo) -> None:
        """A process that joins also writes its key before it looks. So at least one of the two sees the other."""
        self._members.me.sweeping = True
        try:
            await self._members.renew()
            if await self._reads_alone():
                await self._sweep(wire, info, max(info.ack_floor.stream_seq, info.delivered.stream_seq - _PORTION))
        finally:
            self._members.me.sweeping = False
        await self._members.renew()

    async def _take_redeliveries(self, wire: Wire, info: ConsumerInfo) -> None:
        """The server sends a new message only if no redelivery is due."""
        while self._members.has_lock:
            before = len(self._claims.ready)
            await self._puller.take(wire, info.config, min(info.num_ack_pending, 500))
            if self._puller.is_empty or any(
                one.sequence > info.delivered.stream_seq for one in self._claims.ready[before:]
            ):
                return

    async def _sweep(self, wire: Wire, info: ConsumerInfo, after: int) -> None:
        """A retry that comes too early by this goes back for the rest of its pause."""
        last = info.delivered.stream_seq
        for first in range(after + 1, last + 1, _PORTION):
            if self._members.me.ordered and not self._members.has_lock:
                return
            missing = [one for one in range(first, min(first + _PORTION, last + 1)) if one not in self._claims.open]
            await self._group.answer(wire, [(self._group.receipt(one, info), nak()) for one in missing])

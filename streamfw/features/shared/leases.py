"""The claims of one subscriber: renews them, and finds those that are lost."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Callable, Collection, Sequence
from typing import Final

from streamfw.broker import Subscription
from streamfw.brokerkit.leases.renewal import Renewer
from streamfw.brokerkit.leases.rows import Claim, OpenRows
from streamfw.contracts.logs import SharedDelivery

from .reader import Reader, micros
from .requests import Held, Note, Renew

VOID: Final = Claim(1, -math.inf)
"""The claim of a delivery from before a seek. Its success must not end the message that is read again."""


class Leases:
    """The open deliveries of a source, and its side of `brokerkit.leases`. `freed` is called when some are lost."""

    log = logging.getLogger("streamfw.shared")

    def __init__(self, reader: Reader, subscription: Subscription, lease: float, freed: Callable[[], object]) -> None:
        self._replica = reader.replica
        self._subscription = subscription
        self._lease = lease
        self._freed = freed
        self.out = OpenRows[SharedDelivery]()
        self.renewer = Renewer(self, self.out, lease, self._lost, self._check)
        self.losses = 0
        self._replica.on_reset.append(self._verify)
        self._replica.journal.serve(lease)

    def add(self, deliveries: Sequence[SharedDelivery]) -> None:
        """Keep the deliveries of a claim until they are settled."""
        rows = self.out.rows
        if earlier := [rows[one.id] for one in deliveries if one.id in rows]:
            self.out.lose(earlier)
        self.out.add(deliveries)
        if deliveries[0].claim.until - time.monotonic() < 3 * self.renewer.turn:  # the answer was slow
            self._check()

    def check_if_due(self) -> None:
        """Find lost deliveries, before the next ones of their keys are added."""
        self.renewer.check()

    def _check(self) -> None:
        self.renewer.lose_lapsed(self._subscription.pump)

    def _verify(self) -> None:
        standing = self._replica.machine.standing
        lost = self.out.lose([one for one in self.out.rows.values() if standing(*one.receipt) != "held"])
        for one in lost:
            if standing(*one.receipt) == "finished":
                one.claim = VOID
        self._lose_lanes([one for one in lost if one.claim is not VOID])

    def _lost(self, deliveries: Sequence[SharedDelivery]) -> None:
        if deliveries:
            text = "%r: the leases of %d messages have ended, so other processes may get them"
            self.log.warning(text, self._subscription, len(deliveries))
            self._lose_lanes(deliveries)

    def _lose_lanes(self, lost: Sequence[SharedDelivery]) -> None:
        """Give up the other messages of these keys, whose leases may be younger."""
        lanes = {one.lane for one in lost} - {None}
        self.give_up([one for one in self.out.rows.values() if one.lane in lanes])
        self._subscription.pump.cancel_ordered(lambda one: one.lost)
        self._freed()

    def give_up(self, deliveries: Sequence[SharedDelivery]) -> list[SharedDelivery]:
        """Mark deliveries as lost, and return those that were open."""
        self.losses += 1
        return self.out.lose(deliveries)

    def followable(self, run: int) -> list[Held]:
        """Return the keys of which this source may have more messages."""
        held: dict[object, Held] = {}
        for one in self.out.rows.values():
            if one.lane is not None:
                held[one.lane] = (*one.receipt, held[one.lane][2] + 1 if one.lane in held else 1)
        return [one for one in held.values() if one[2] < run and self._replica.machine.followable(*one)]

    async def renew(self, rows: Sequence[SharedDelivery]) -> Collection[int]:
        """See `HeldLeases.renew`."""
        claims = list({row.claim.token for row in rows})
        results = await self._replica.submit([Renew(claim, micros(self._lease)) for claim in claims])
        renewed = {claim for claim, result in zip(claims, results, strict=True) if result}
        return {row.id for row in rows if row.claim.token in renewed}

    async def ours(self, rows: Sequence[SharedDelivery]) -> Collection[int]:
        """See `HeldLeases.ours`. Nothing is ever locked, so a lease that was not renewed has ended."""
        return ()

    async def mark(self, row: SharedDelivery, recovered: int) -> None:
        """See `HeldLeases.mark`."""
        await self._replica.submit([Note(row.claim.token, row.id, row.attempt, recovered)])

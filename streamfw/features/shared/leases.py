"""Renews the leases of one subscriber of the shared reader, and detects the lost ones. `source.py` uses it.

The leases live in the group's state machine, so a renewal is a request to the group's journal. A delivery's `receipt`
is the token of its claim and its address in the log. Its `lane` is set if the messages of its key must run in order.
"""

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

from .reader import SharedReader, to_micros
from .requests import FollowedKey, Renew, SetAttempts

VOID_CLAIM: Final = Claim(1, -math.inf)
"""The claim of a delivery from before a seek. Its success must not settle the message that is read again."""


class SourceLeases:
    """The in-flight deliveries of a source. Implements `LeaseStatements` for the `Renewer` of `brokerkit.leases`.

    `on_lost` is called when deliveries are lost.
    """

    log = logging.getLogger("streamfw.shared")

    def __init__(
        self, reader: SharedReader, subscription: Subscription, lease_seconds: float, on_lost: Callable[[], object]
    ) -> None:
        self._replica = reader.replica
        self._subscription = subscription
        self._lease_seconds = lease_seconds
        self._on_lost = on_lost
        self.in_flight = OpenRows[SharedDelivery]()
        self.renewer = Renewer(self, self.in_flight, lease_seconds, self._handle_expired, self._lose_expired)
        self.losses = 0  # counts the calls of `mark_lost`, so that a caller can detect a loss during an await
        self._replica.on_reset.append(self._verify_after_reset)
        self._replica.journal.serve(lease_seconds)

    def add(self, deliveries: Sequence[SharedDelivery]) -> None:
        """Keep the deliveries of a claim until they are settled."""
        rows = self.in_flight.rows
        if superseded := [rows[delivery.id] for delivery in deliveries if delivery.id in rows]:
            self.in_flight.lose(superseded)
        self.in_flight.add(deliveries)
        if deliveries[0].claim.until - time.monotonic() < 3 * self.renewer.check_interval:  # the reply was slow
            self._lose_expired()

    def check_if_due(self) -> None:
        """Find lost deliveries, before the next ones of their keys are added."""
        self.renewer.check_if_overdue()

    def _lose_expired(self) -> None:
        self.renewer.lose_expired(self._subscription.pump)

    def _verify_after_reset(self) -> None:
        """Give up the deliveries that their claims no longer own, after a seek or a reload of the replica."""
        standing = self._replica.machine.claim_status
        lost = self.in_flight.lose(
            [delivery for delivery in self.in_flight.rows.values() if standing(*delivery.receipt) != "held"]
        )
        for delivery in lost:
            if standing(*delivery.receipt) == "finished":
                delivery.claim = VOID_CLAIM
        self._lose_lanes([delivery for delivery in lost if delivery.claim is not VOID_CLAIM])

    def _handle_expired(self, deliveries: Sequence[SharedDelivery]) -> None:
        if deliveries:
            text = "%r: the leases of %d messages have ended, so other processes may get them"
            self.log.warning(text, self._subscription, len(deliveries))
            self._lose_lanes(deliveries)

    def _lose_lanes(self, lost: Sequence[SharedDelivery]) -> None:
        """Give up the other messages of these keys, whose leases may be younger."""
        lanes = {delivery.lane for delivery in lost} - {None}
        self.mark_lost([delivery for delivery in self.in_flight.rows.values() if delivery.lane in lanes])
        self._subscription.pump.cancel_ordered(lambda delivery: delivery.lost)
        self._on_lost()

    def mark_lost(self, deliveries: Sequence[SharedDelivery]) -> list[SharedDelivery]:
        """Mark deliveries as lost, and return those that were in flight."""
        self.losses += 1
        return self.in_flight.lose(deliveries)

    def followable_keys(self, run_length: int) -> list[FollowedKey]:
        """Return the locked keys of which this source may claim more messages, since it has fewer than `run_length` of
        each.
        """
        keys_by_lane: dict[object, FollowedKey] = {}
        for delivery in self.in_flight.rows.values():
            if delivery.lane is not None:
                # The claim and address of the lane's last delivery, and the number of its deliveries.
                keys_by_lane[delivery.lane] = (
                    *delivery.receipt,
                    keys_by_lane[delivery.lane][2] + 1 if delivery.lane in keys_by_lane else 1,
                )
        return [
            key for key in keys_by_lane.values() if key[2] < run_length and self._replica.machine.followable_key(*key)
        ]

    async def renew(self, rows: Sequence[SharedDelivery]) -> Collection[int]:
        """Renew the claims of these deliveries, and return the ids of those whose lease was extended."""
        claims = list({row.claim.token for row in rows})
        results = await self._replica.submit([Renew(claim, to_micros(self._lease_seconds)) for claim in claims])
        renewed = {claim for claim, result in zip(claims, results, strict=True) if result}
        return {row.id for row in rows if row.claim.token in renewed}

    async def find_owned(self, rows: Sequence[SharedDelivery]) -> Collection[int]:
        """Return no ids (see `LeaseStatements.find_owned`).

        Nothing is ever locked, so a lease that was not renewed has expired.
        """
        return ()

    async def store_recovered(self, row: SharedDelivery, recovered: int) -> None:
        """Store a delivery's attempt and its count of recoveries in the journal.

        See `LeaseStatements.store_recovered`.
        """
        await self._replica.submit([SetAttempts(row.claim.token, row.id, row.attempt, recovered)])

"""Claimed rows of a queue table, and the statements that the rules need for them."""

from __future__ import annotations

import asyncio
import math
import secrets
from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from logging import Logger
from typing import Generic, Protocol, TypeVar

from streamfw.brokerkit.urls import number
from streamfw.contracts.leases import Claim, LeasedDelivery, RowId

__all__ = [
    "LONGEST",
    "SHORTEST",
    "Claim",
    "HeldLeases",
    "LeaseTable",
    "LeasedDelivery",
    "OpenRows",
    "Row",
    "RowId",
    "Version",
    "lease_mistakes",
    "new_token",
]

Row = TypeVar("Row", bound="LeasedDelivery")
_Row = TypeVar("_Row", bound="LeasedDelivery", contravariant=True)
Version = tuple[str, float | None]  # message id and timestamp
# A renewal has a tenth of the term; see `term`.
SHORTEST = 1.0
LONGEST = 86400.0
_MANY = 32  # open rows of one key


def lease_mistakes(lease: float, where: str) -> list[str]:
    """Return what is wrong with a lease of `lease` seconds, or None. `where` begins the message."""
    if isinstance(lease, int | float) and SHORTEST <= lease <= LONGEST:
        return []
    return [f"{where}{lease!r}): seconds from {number(SHORTEST)} to {number(LONGEST)} are needed"]


def new_token() -> int:
    """Return a token for a claim: 62 random bits, never 0, which means no owner."""
    return secrets.randbits(62) | 1


class HeldLeases(Protocol[_Row]):
    """The statements of one source. They raise `BrokerError`, and change a row only if it has its claim's token."""

    log: Logger

    async def renew(self, rows: Sequence[_Row]) -> Collection[RowId]:
        """Extend the leases of rows that are not locked, and return their ids. Without rows, only reach the server."""

    async def ours(self, rows: Sequence[_Row]) -> Collection[RowId]:
        """Return the ids of rows that still have their token, after any settlement that is under way."""

    async def mark(self, row: _Row, recovered: int) -> None:
        """Store how often a row was recovered."""


class LeaseTable(HeldLeases[_Row], Protocol):
    """The further statements of a source whose messages are rows."""

    async def store_attempts(self, rows: Sequence[_Row]) -> None:
        """Store `Delivery.attempt`."""

    async def end_late(self, rows: Mapping[RowId, Version]) -> tuple[int, Collection[RowId]]:
        """Remove these versions, whatever their token. Return their number, and the ids of those that stay: locked
        rows, and rows whose new lease is what holds their key."""


class OpenRows(Generic[Row]):
    """The open deliveries of a source.

    `held`: rows that a handler's own transaction has locked. They need no lease. `added`: set by `add`.
    """

    __slots__ = ("added", "held", "rows")

    def __init__(self) -> None:
        self.rows: dict[RowId, Row] = {}
        self.held: set[RowId] = set()
        self.added = asyncio.Event()

    def add(self, deliveries: Iterable[Row]) -> None:
        """Add claimed rows."""
        self.rows.update({d.id: d for d in deliveries})
        self.added.set()

    def remove(self, ids: Iterable[RowId]) -> None:
        """Remove settled rows."""
        pop = self.rows.pop
        for row_id in ids:
            pop(row_id, None)

    def lose(self, deliveries: Iterable[Row]) -> list[Row]:
        """Remove rows and mark them as lost. Return those that were still open."""
        lost = []
        for delivery in deliveries:
            if self.rows.get(delivery.id) is delivery:
                del self.rows[delivery.id]
            if not delivery.lost:
                delivery.lost = True
                lost.append(delivery)
        return lost

    def lose_lanes(self, deliveries: Iterable[Row]) -> list[Row]:
        """Lose the open rows in the lanes of these."""
        lanes = {d.lane for d in deliveries} - {None}
        return self.lose([d for d in self.rows.values() if d.lane in lanes])

    def busy_keys(self, retried: Collection[RowId], batch: int | None = None) -> set[str | None]:
        """Return the keys of which no more rows should be claimed: many are open, or some wait behind a retry."""
        behind = Counter([d.key for d in self.rows.values() if d.id not in retried])
        waiting = {self.rows[row_id].key for row_id in retried if row_id in self.rows}
        many = max(_MANY, 2 * (batch or 1))
        return {key for key, rows in behind.items() if key is not None and (rows >= many or key in waiting)}

    def overdue(self, now: float) -> list[Row]:
        """Return the rows whose lease has ended by our clock."""
        return [d for d in self.rows.values() if d.claim.until < now and d.id not in self.held]

    def unrenewed(self, now: float) -> list[Row]:
        """Return `overdue` rows, and also held ones. If a transaction breaks, its rows are free while they are open."""
        return [d for d in self.rows.values() if d.claim.until < now and d.claim.leased]

    def soonest(self, after: float = -math.inf) -> float:
        """Return when the first lease ends by our clock, of those that do not end before `after`."""
        ends = [d.claim.until for d in self.rows.values() if d.claim.until >= after and d.id not in self.held]
        return min(ends, default=math.inf)

    def tokens(self) -> list[int]:
        """Return the tokens of all open rows."""
        return list({d.claim.token for d in self.rows.values()})

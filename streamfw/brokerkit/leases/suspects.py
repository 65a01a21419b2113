"""The evidence about rows that may have killed their process. `streamfw.brokerkit.suspects` has the rules.

A claim counts an attempt for every row, and `recovered` counts how often a row's lease has ended without a settlement.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, Protocol

from streamfw.broker import Subscription
from streamfw.brokerkit.suspects import (
    ALONE,
    LOOK,
    SURVIVED,
    Isolator,
    is_suspect,
    mark,
    together,
)

from .rows import HeldLeases, LeasedDelivery, OpenRows, Row

__all__ = ["Isolation", "Neighbour", "leading"]


def leading(batch: Sequence[LeasedDelivery], capacity: int, room: int) -> tuple[int, bool]:
    """Return how many of the first rows to deliver, and whether they are suspects. `room`: how many can start now."""
    suspicious = [is_suspect(row.recovered) for row in batch]
    if not suspicious or not suspicious[0]:
        return min([*suspicious, True].index(True), max(1, room)), False
    count = 0
    most = capacity
    while count < len(batch) and suspicious[count]:
        most = min(most, together(batch[count].recovered, capacity))
        if count >= most:
            break
        count += 1
    return count, True


class Neighbour(Protocol):
    """A source, as its connection and its `Isolation` see it."""

    @property
    def name(self) -> str:
        """The queue."""

    def wake(self, after: float = 0.0, rescan: bool = False) -> None:
        """Look for rows."""


class Isolation(Generic[Row]):
    """Delivers the suspects of one source through an `Isolator`, and is its `Evidence`.

    - `wait`: waits until the given loop time, or until something changes.
    - `waiting`: suspects that were claimed and not delivered yet. `recovered`: their highest count of recoveries.
    - `claiming`: a claim is under way, which may bring suspects.
    - `current`: suspects that were delivered, until `wait_over` has seen the end of their isolation.
    """

    def __init__(
        self,
        source: Neighbour,
        subscription: Subscription,
        out: OpenRows[Row],
        table: HeldLeases[Row],
        wait: Callable[[float], Awaitable[None]],
    ) -> None:
        self._source = source
        self._subscription = subscription
        self._out = out
        self._table = table
        self._wait = wait
        self.isolator = Isolator(subscription, self, table.log)
        self.waiting: list[Row] = []
        self.recovered = 0
        self.claiming = False
        self.current: Sequence[Row] | None = None
        self._stopped = False

    async def deliver(self) -> Sequence[Row]:
        """Return the waiting suspects when they may begin. If the source was stopped or has lost them, return nothing,
        and leave them in `waiting`."""
        suspects = self.waiting

        def interrupted() -> bool:
            return self._stopped or self._excluded or self._are_behind(suspects)

        if await self.isolator.begin(suspects, self.recovered, interrupted):
            self.current = suspects
        elif self._excluded:
            self.current = ()  # they are given back, or the other suspect's crash would count for them
            return ()
        elif self._stopped or any(row.lost for row in suspects) or not self._are_behind(suspects):
            return ()
        self.waiting = []
        return suspects

    @property
    def _excluded(self) -> bool:
        pump = self._subscription.pump
        return pump.solo.holds(pump)

    async def stand_aside(self) -> None:
        """Wait until this source has no suspects, if those of another source are about to begin. The pump limits the
        wait, as for every `Source.commit_finished`."""
        while self._excluded and not self._stopped and (self.claiming or self.waiting):  # noqa: ASYNC110, no signal
            await asyncio.sleep(LOOK / 5)

    def _are_behind(self, suspects: Sequence[Row]) -> bool:
        """Return whether suspects wait behind a retry of their key, so that stopping others would be of no use."""
        lanes = {row.lane for row in self._others(suspects)} - {None}
        return not self._has_company(suspects) and any(row.lane in lanes for row in suspects)

    def _others(self, rows: Sequence[Row]) -> list[Row]:
        ids = {row.id for row in rows}
        return [row for row in self._out.rows.values() if row.id not in ids]

    def _has_company(self, rows: Sequence[Row]) -> bool:
        """Return whether other rows of this source are open and do not wait for a retry or a limit."""
        waiting, _ = self._subscription.pump.held
        return len(self._others(rows)) > waiting

    async def rests(self, seconds: float, but: Sequence[Row] = ()) -> bool:
        """See `Evidence.rests`."""
        loop = asyncio.get_running_loop()
        end = loop.time() + seconds
        # A service's own table cannot take a mark back, so its suspect stays alone even while it waits for a limit.
        stays = not but and self.recovered >= SURVIVED
        while not self.settled() and (stays or self._has_company(but)):
            if loop.time() >= end:
                return False
            if but:
                await self._wait(min(end, loop.time() + LOOK))
            else:
                await asyncio.sleep(LOOK)  # `wait_over` is the one caller of `wait` meanwhile
        return True

    async def note_begin(self, suspects: Sequence[Row], alone: bool) -> bool:
        """See `Evidence.note_begin`. If a lease has ended during the write, its row will not begin. Then the mark is
        taken back, because it would condemn the row."""
        if any(row.lost for row in suspects):
            return False
        if not alone:
            return True
        (suspect,) = suspects
        await self._table.mark(suspect, mark(self.recovered, ALONE))
        if not suspect.lost and not (suspect.claim.leased and suspect.claim.until <= time.monotonic()):
            return True
        await self._table.mark(suspect, self.recovered % ALONE)
        return False

    async def note_end(self, suspects: Sequence[Row], survived: bool) -> None:
        """See `Evidence.note_end`."""
        if survived and self.isolator.active:
            await self._table.mark(suspects[0], mark(self.recovered, SURVIVED))
        asyncio.get_running_loop().call_soon(self._source.wake)

    async def wait_over(self) -> bool:
        """Wait until no suspect of any source runs apart. Return False if the source was stopped first."""
        while not self._stopped:
            if self.isolator.active:
                await self._wait(asyncio.get_running_loop().time() + LOOK)
            elif self._excluded:
                await self._subscription.pump.solo.wait_free(LOOK)
            else:
                break
        if self._stopped:
            return False
        self.current = None
        return True

    def settled(self) -> bool:
        """End the isolation if all current suspects are settled, or wait for a retry. Return whether that is so."""
        if not self.current:
            return False
        rows = [row for row in self.current if row.id in self._out.rows]
        if not all(map(self._subscription.pump.pause_left, rows)):
            return False
        self.isolator.end()
        return True

    def stop(self) -> None:
        """Deliver no more suspects."""
        self._stopped = True

    def close(self) -> None:
        """Let other handlers run again."""
        self.isolator.end()

"""Rules for rows that may have killed their process.

A claim counts an attempt for every row. If one row kills the process, its 199 neighbours lose an attempt as well. After
a few crashes, all of them would become dead letters. These rules prevent that:

- `recovered` counts how often a row's lease has ended without a settlement. While there are such rows, a source claims
  only what its workers can start at once. So the next crash counts only for rows whose handlers ran.
- From the second time on, or if the attempt is its last, a row is a *suspect*. Suspects are delivered together when no
  other handler runs in the process: as many as there are workers, half as many after each further crash, and finally
  one by one. So many innocent rows take little longer than one.
- A row beyond its attempts becomes a dead letter without its handler only if it was alone when the process died
  (`recovered` from ALONE on). Otherwise it gets one more delivery, alone. So no row is lost for another's crash, but a
  crash can cost one delivery beyond `attempts`.
- If a suspect survives for `PATIENCE`, or waits for a reply or for the limit of its key, that is stored (`recovered`
  from SURVIVED on), and other handlers run again. If the process dies then, the suspect was not alone, and next time it
  stays alone to its end.
- Reply inboxes are never stopped, because a suspect may wait for a reply.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence, Set
from typing import Generic, Protocol

from streamfw.broker import Subscription
from streamfw.brokerkit.solo import Solo
from streamfw.errors import BrokerError
from streamfw.util.printable import one_line

from .rows import HeldLeases, LeasedDelivery, OpenRows, Row, RowId

ALONE, SURVIVED = 100, 1000
# Seconds to wait until no other handler runs, and seconds that a suspect has to survive before others run again.
PATIENCE = 30.0
LOOK = 0.1  # seconds between two looks for handlers that have ended with a retry, which settles nothing


def is_suspect(recovered: int, attempt: int, attempts: int | None) -> bool:
    """Return whether a claimed row has to be alone. `attempt` includes this delivery."""
    return recovered >= 2 or (recovered >= 1 and attempts is not None and attempt >= attempts)


def is_condemned(recovered: int, attempt: int, attempts: int | None) -> bool:
    """Return whether a row is beyond its attempts and has died alone."""
    return attempts is not None and attempt > attempts and ALONE <= recovered < SURVIVED


def together(recovered: int, workers: int) -> int:
    """Return how many suspects may be delivered together, if one of them was recovered so often."""
    return 1 if recovered >= ALONE else max(1, workers >> (recovered - 1))


def deliverable(
    batch: Sequence[LeasedDelivery], recovered: Mapping[RowId, int], attempts: int | None, workers: int, room: int
) -> tuple[int, bool]:
    """Return how many of the first rows to deliver, and whether they are suspects. `room`: how many can start now."""
    suspicious = [is_suspect(recovered[d.id], d.attempt, attempts) for d in batch]
    if not suspicious or not suspicious[0]:
        return min([*suspicious, True].index(True), max(1, room)), False
    count, most = 0, workers
    while count < len(batch) and suspicious[count]:
        most = min(most, together(recovered[batch[count].id], workers))
        if count >= most:
            break
        count += 1
    return count, True


def mark(recovered: int, level: int) -> int:
    """Return `recovered` with its level set to ALONE or SURVIVED."""
    return level + min(recovered % ALONE, 50)


class Neighbour(Protocol):
    """A source, as its connection and its `Isolation` see it."""

    @property
    def name(self) -> str:
        """The queue."""

    def wake(self, after: float = 0.0, rescan: bool = False) -> None:
        """Look for rows."""


class IsolatedSuspects:
    """Suspects that are being handled alone, until they are settled or other handlers may run. `needs_others` is set
    when one of them waits for a reply."""

    __slots__ = ("_solo", "needs_others", "over", "recovered", "row_ids")

    def __init__(self, solo: Solo, row_ids: Sequence[RowId], recovered: int) -> None:
        self._solo = solo
        self.row_ids = row_ids
        self.recovered = recovered
        self.needs_others = asyncio.Event()
        self.over = asyncio.Event()
        solo.alone = self

    def end(self) -> None:
        """Let other handlers run again. May be called more than once."""
        if not self.over.is_set():
            self.over.set()
            self.needs_others.set()
            self._solo.leave()


def names(ids: Sequence[str]) -> str:
    """Return a few message ids for a log line."""
    return ", ".join(map(one_line, ids[:5])) + (f" and {len(ids) - 5} more" if len(ids) > 5 else "")


class Isolation(Generic[Row]):
    """Delivers the suspects of one source while no other handler runs in this process.

    - `wait`: waits until the given loop time, or until something changes.
    - `waiting`: suspects that were claimed and not delivered yet. `recovered`: their highest count of recoveries.
    - `current`: suspects that were delivered, until they are settled or other handlers may run again.
    """

    def __init__(
        self,
        source: Neighbour,
        subscription: Subscription,
        out: OpenRows[Row],
        table: HeldLeases[Row],
        wait: Callable[[float], Awaitable[None]],
    ) -> None:
        self._source, self._subscription, self._out = source, subscription, out
        self._table, self._wait = table, wait
        self.waiting: list[Row] = []
        self.recovered = 0
        self.current: IsolatedSuspects | None = None
        self.watch: asyncio.Task[None] | None = None
        self.entering: asyncio.Task[bool] | None = None
        self._stopped = False

    @property
    def _solo(self) -> Solo:
        return self._subscription.pump.solo

    async def deliver(self) -> Sequence[Row]:
        """Return the waiting suspects when no other handler runs, or after `PATIENCE`. If the source was stopped or has
        lost them, return nothing, and leave them in `waiting`."""
        suspects, ids = self.waiting, {delivery.id for delivery in self.waiting}
        loop = asyncio.get_running_loop()
        patience_ends = loop.time() + PATIENCE
        while self._has_company(ids) and loop.time() < patience_ends and not self._stopped:
            await self._wait(min(patience_ends, loop.time() + LOOK))
        lanes = {row.lane for row in self._out.rows.values() if row.id not in ids} - {None}
        if not self._stopped and not self._has_company(ids) and any(one.lane in lanes for one in suspects):
            self.waiting = []
            return suspects  # they wait behind a retry of their key, so stopping the others would be of no use
        quiet = await self._enter(patience_ends - loop.time())
        if quiet is None:
            return ()
        if any(delivery.lost for delivery in suspects):
            self._solo.leave()
            return ()
        # Only a suspect that was really alone is marked: if the process dies now, this one has killed it.
        marked = quiet and len(suspects) == 1 and not self._has_company(ids)
        current = IsolatedSuspects(self._solo, list(ids), self.recovered)
        try:
            if marked and not await self._mark_alone(suspects[0]):
                current.end()
                return ()
        except BaseException:
            current.end()  # it is delivered when the source is open again
            raise
        self.current, self.waiting = current, []
        self.watch = asyncio.create_task(self._survive(suspects[0], current, marked), name="streamfw suspect")
        self._table.log.warning(
            "messages %s of %r may have killed their process %d times: they are handled apart from all others",
            names([delivery.message_id for delivery in suspects]),
            self._subscription,
            self.recovered % ALONE,
        )
        return suspects

    async def _mark_alone(self, suspect: Row) -> bool:
        """Store that a suspect is alone. If its lease has ended meanwhile, it will not begin: then take the mark back,
        which would condemn it, and return False."""
        await self._table.mark(suspect, mark(self.recovered, ALONE))
        if not suspect.lost and not (suspect.claim.leased and suspect.claim.until <= time.monotonic()):
            return True
        await self._table.mark(suspect, self.recovered % ALONE)
        return False

    def _has_company(self, ids: Set[RowId]) -> bool:
        """Return whether other rows of this source are open and do not wait for a retry or a limit."""
        waiting, _ = self._subscription.pump.held
        return len(self._out.rows.keys() - ids) > waiting

    async def _enter(self, patience: float) -> bool | None:
        """Stop all other handlers of the process, and return whether they have finished. None: the source was stopped,
        and nothing is held."""
        if self._stopped:
            return None
        self.entering = asyncio.create_task(self._solo.enter(self._subscription.pump, max(0.0, patience)))
        await asyncio.wait({self.entering})
        if self.entering.cancelled():
            return None
        return self.entering.result()

    async def _survive(self, delivery: Row, current: IsolatedSuspects, marked: bool) -> None:
        """Let other handlers run again if a suspect waits for a reply, or has survived for `PATIENCE`. A suspect that
        has survived before stays alone to its end. `marked`: the table says that it is alone."""
        to_its_end = current.recovered >= SURVIVED and marked
        try:
            await asyncio.wait_for(current.needs_others.wait(), None if to_its_end else PATIENCE)
        except TimeoutError:
            pass
        if current.over.is_set():
            return
        try:
            if marked and not to_its_end:
                await self._table.mark(delivery, mark(current.recovered, SURVIVED))
            current.end()
            self._source.wake()
        except BrokerError as error:  # the mark still says "alone", so it stays alone
            self._table.log.warning("a suspect stays alone: %s", error)

    async def wait_over(self) -> bool:
        """Wait until other handlers may run again. Return False if the source was stopped first."""
        assert self.current is not None
        while not self.current.over.is_set() and not self._stopped:
            await self._wait(asyncio.get_running_loop().time() + LOOK)
            self.settled()
        if self.current.over.is_set():
            self.current = None
            return True
        return False

    def settled(self) -> bool:
        """End the isolation if all current suspects are settled, or wait for a retry. Return whether that is so."""
        if self.current is None:
            return False
        rows = [self._out.rows[row_id] for row_id in self.current.row_ids if row_id in self._out.rows]
        if not all(map(self._subscription.pump.pause_left, rows)):
            if self.current.recovered < SURVIVED and not self._has_company(set()):  # they wait for the limit of a key
                self.current.needs_others.set()
            return False
        self.current.end()
        return True

    def stop(self) -> None:
        """Deliver no more suspects."""
        self._stopped = True
        if self.entering is not None:
            self.entering.cancel()

    def close(self) -> None:
        """Let other handlers run again."""
        if self.watch is not None:
            self.watch.cancel()
        if self.current is not None:
            self.current.end()

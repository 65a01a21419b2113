"""The row lock form: an open transaction holds the rows of a claim, and its commit writes all their outcomes.

Theory of operation
    Outcomes are recorded until the last row of the claim has one. If the table has a lease column, a claim ends after
    `LONGEST_CLAIM` at the latest, and its unfinished rows get a lease. Otherwise it lasts as long as its slowest row.
    So claims begin with one row per worker, and only grow while they end quickly and rows are left.

    A renewal is a statement on the claim's connection. Without one, the server ends the session, which frees the rows
    of a suspended process. A claim that ends after `LONGEST_CLAIM` needs no such statement. So its connection, which
    has no `Pace`, cannot hold up the renewal of leased rows.

    If the commit fails, the rows are free. Their outcomes are then written without a lock, apart from each other, so a
    row that is refused or held up does not repeat the others. This process leaves a refused row alone for a while.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Final, Protocol

from streamfw.broker import Subscription
from streamfw.brokerkit.leases.due import DueRows
from streamfw.brokerkit.leases.rows import Claim, RowId, Version
from streamfw.brokerkit.leases.source import Home
from streamfw.brokerkit.leases.table import BACK, DEAD, DONE, Ending, Failure
from streamfw.contracts.supervisor import supervisor_of
from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable
from streamfw.outcome import ACK

from .options import QueueTable
from .rows import Rows, Spared, TableRow
from .source import RowSource

LONGEST_CLAIM = 1.0  # seconds
_QUICK: Final = 0.25  # seconds within which a claim has to end, for the next one to be larger


class Locking(Protocol):
    """The transaction of one claim. It never uses a later connection. Its methods raise `BrokerError`."""

    async def claim(self, want: int, inline: int, claim: Claim, spared: Spared) -> list[TableRow]:
        """Begin, and lock rows; see `Rows.claim`."""

    async def ping(self) -> None:
        """Keep the session from being ended as idle."""

    async def commit(self, endings: Sequence[Ending[TableRow]], leased: Sequence[TableRow]) -> None:
        """Write the endings, lease the other rows, and commit."""

    async def drop(self) -> None:
        """Roll back unless it is committed, and give the connection back. May be called again. Never raises."""


class Lock:
    """One claim. `rows`: those without an outcome. `open`: outcomes can be recorded. `over`: the transaction has
    ended."""

    def __init__(self, begin: Callable[[Callable[[], None]], Locking], broke: Callable[[Lock], None]) -> None:
        self.locking = begin(lambda: broke(self))
        self.rows: dict[RowId, TableRow] = {}
        self.endings: list[Ending[TableRow]] = []
        self.began = time.monotonic()
        self.token = 0
        self.open = True
        self.written = False
        self.over = asyncio.Event()
        self.timer: asyncio.TimerHandle | None = None


class LockedSource(RowSource):
    """One subscription in the row lock form.

    - `rows`: the statements outside of a claim.
    - `begin`: returns a new transaction, which calls its argument if its connection ends.
    - `connections`: the largest number of claims at a time.

    With transactional handlers, each claim is one handler's transaction; see `lock_of`.
    """

    def __init__(
        self,
        home: Home,
        subscription: Subscription,
        table: QueueTable,
        rows: Rows,
        lease: float,
        poll: float,
        max_body: int,
        begin: Callable[[Callable[[], None]], Locking],
        connections: int,
    ) -> None:
        super().__init__(home, subscription, table, _InLocks(self, rows), lease, poll, max_body)
        self._plain = rows
        self._begin = begin
        self._connections = connections
        if isinstance(rows, DueRows):
            self._due = rows
        self._leases = table.leased_until is not None and not subscription.transactional
        self._least = (subscription.batch or 1) * (1 if subscription.transactional else subscription.workers)
        self._size = self._least
        self._locks: dict[int, Lock] = {}
        self._ends = supervisor_of(self).child()

    @property
    def _must_wait(self) -> bool:
        return super()._must_wait or (bool(self.out.rows) and len(self._locks) >= self._connections)

    async def _may_claim(self) -> bool:
        if len(self._locks) < self._connections:
            return await super()._may_claim()
        await self._idle(asyncio.get_running_loop().time() + self._poll)
        return False

    async def lock(self, want: int, inline: int, claim: Claim, spared: Spared) -> list[TableRow]:
        """Claim rows in a new transaction."""
        lock = Lock(self._begin, self._broke)
        try:
            rows = await lock.locking.claim(want if self._leases else min(want, self._size), inline, claim, spared)
            if rows and not lock.open:
                raise BrokerUnavailable("the connection of a claim was lost before its first handler began")
            if (spared := self._spared()) and any(row.id in spared for row in rows):
                rows = []  # another claim of this source has let them go meanwhile
                self.wake()
            if not rows:
                lock.open = False
                await lock.locking.commit((), ())
        except BaseException:
            await lock.locking.drop()
            raise
        if not rows:
            self._size = self._least  # the next rows may be slow ones
            await lock.locking.drop()
            return rows
        lock.rows = {row.id: row for row in rows}
        lock.token = claim.token
        self._locks[claim.token] = lock
        if self._leases:
            lock.timer = asyncio.get_running_loop().call_later(LONGEST_CLAIM, self._conclude_soon, lock)
        return rows

    def lock_of(self, row: TableRow) -> Lock | None:
        """Return the claim of a row, unless its transaction has ended."""
        return self._locks.get(row.claim.token)

    async def record(self, endings: Sequence[Ending[TableRow]]) -> list[Ending[TableRow]]:
        """Record outcomes in their claims. Return those whose claim is over."""
        late = []
        for one in endings:
            lock = self._locks.get(one.row.claim.token)
            if lock is None or not lock.open:
                late.append(one)
            elif lock.rows.pop(one.row.id, None) is not None:  # otherwise it was recorded before
                lock.endings.append(one)
                if not lock.rows or (one.kind == BACK and self._leases):
                    asyncio.get_running_loop().call_soon(self._conclude_soon, lock)
        for lock in {self.lock_of(one.row) for one in late}:
            if lock is not None:
                await lock.over.wait()  # for a commit, not for a delivery
        return late

    def _conclude_soon(self, lock: Lock) -> None:
        if lock.open:
            lock.open = False
            self._ends.spawn("ending a claim", self._conclude(lock))

    async def _conclude(self, lock: Lock) -> None:
        try:
            await lock.locking.commit(lock.endings, list(lock.rows.values()) if self._leases else ())
        except BrokerError as error:
            self._table.log.warning("%r: a claim could not be ended: %s", self, error)
            await self.end_unwritten(lock)
            return
        if not self._leases:
            self.lost(self.out.lose(list(lock.rows.values())))
        if time.monotonic() - lock.began > _QUICK:
            self._size = max(self._least, self._size // 4)
        elif len(lock.endings) >= self._size and not self.subscription.transactional:
            self._size *= 2
        await self._end_of(lock)

    async def ping(self, lock: Lock) -> None:
        """Keep a claim's session alive. A failure is its end, also if the driver reports no closed connection."""
        if self._leases:  # the claim ends long before its session would
            return
        try:
            await lock.locking.ping()
        except BrokerError:
            self._broke(lock)

    def _broke(self, lock: Lock) -> None:
        if lock.open:
            lock.open = False
            if lock.token:
                self.lost(self.out.lose(list(lock.rows.values())))
                self._ends.spawn("ending a claim", self.end_unwritten(lock))

    async def end_unwritten(self, lock: Lock) -> None:
        """End a claim whose transaction has not written the recorded outcomes, and write them. Other rows are lost."""
        lock.open = False
        self.lost(self.out.lose(list(lock.rows.values())))
        try:
            await lock.locking.drop()
            if not lock.written:
                lock.written = True
                await self._write_apart([one for one in lock.endings if one.kind != BACK])
        finally:
            await self._end_of(lock)

    async def _write_apart(self, endings: Sequence[Ending[TableRow]]) -> None:
        try:
            if endings:
                await self._plain.write(endings)
        except BrokerError as error:
            failure = "refused" if isinstance(error, BrokerRefused) else self._plain.failure(error)
            if failure in ("refused", "locked", "slow") and (half := len(endings) // 2):
                await self._write_apart(endings[:half])
                await self._write_apart(endings[half:])
                return
            why = f"the outcomes of {len(endings)} messages could not be written, so they come again: {error}"
            if failure == "refused":
                why = f"the table refuses the outcome of message {endings[0].row.message_id!r}: {error}"
                self.retries.refuse(endings[0].row.id, None, why)
            self._table.log.warning("%r: %s", self, why)

    async def _end_of(self, lock: Lock) -> None:
        try:
            await lock.locking.drop()
        finally:
            if lock.timer is not None:
                lock.timer.cancel()
            self._locks.pop(lock.token, None)
            lock.over.set()
        for row, kind, after, _ in lock.endings:
            if kind not in (DONE, DEAD):  # only now can they be claimed
                self._outcomes.returned(row.priority, row.id, kind, after and 0.001)
        self._wake_for_returned()
        self._signal.set()

    def _spared(self) -> Spared:
        """Also leave rows alone whose outcomes are being written after a rollback."""
        ending = [one.row.id for lock in self._locks.values() if not lock.open for one in lock.endings]
        return {**dict.fromkeys(ending), **super()._spared()}

    def lost(self, deliveries: Sequence[TableRow]) -> None:
        """See `TableSource.lost`. A claim whose time has lapsed ends as a whole."""
        super().lost(deliveries)
        for lock in {self.lock_of(row) for row in deliveries}:
            if lock is not None:
                self._broke(lock)

    def leave_claim(self, rows: Sequence[TableRow]) -> None:
        """Lose rows that their claim cannot serve. They can be claimed again when its other rows have an outcome."""
        super().lost(self.out.lose(rows))
        lock = self.lock_of(rows[0])
        if lock is None:
            return
        for row in rows:
            lock.rows.pop(row.id, None)
        if not lock.rows:
            self._conclude_soon(lock)

    async def commit_finished(self) -> None:
        """End the claims that can end, and wait for it."""
        for lock in list(self._locks.values()):
            if self._leases or not lock.rows or (self._closed and self.out.held.isdisjoint(lock.rows)):
                self._conclude_soon(lock)
        await self._ends.wait()

    async def flush(self, deadline: float) -> None:
        """See `Source.flush`."""
        self._check_open()
        try:
            async with asyncio.timeout_at(deadline):
                await self.commit_finished()
        except TimeoutError:
            pass

    async def _give_back(self) -> None:
        await super()._give_back()
        await self.commit_finished()

    async def _disconnect(self) -> None:
        for lock in list(self._locks.values()):  # a handler that did not finish, or a server that does not answer
            lock.open = False
            await lock.locking.drop()


class _InLocks:
    """`Rows` whose statements go to the transactions of their claims while those last."""

    def __init__(self, source: LockedSource, plain: Rows) -> None:
        self._source = source
        self._plain = plain
        self.log = plain.log

    async def claim(self, want: int, inline: int, claim: Claim, spared: Spared) -> list[TableRow]:
        return await self._source.lock(want, inline, claim, spared)

    async def finish(self, rows: Sequence[TableRow]) -> int:
        late = await self._source.record([Ending(row, DONE, 0.0, ACK) for row in rows])
        return len(rows) - len(late) + (await self._plain.finish([one.row for one in late]) if late else 0)

    async def write(self, endings: Sequence[Ending[TableRow]], timeout: float | None = None) -> Collection[RowId]:
        late = await self._source.record(endings)
        recorded = {one.row.id for one in endings}.difference([one.row.id for one in late])
        late = [one for one in late if one.row.fences or one.outcome is ACK]  # others may have the row by now
        return recorded.union(await self._plain.write(late, timeout) if late else ())

    async def renew(self, rows: Sequence[TableRow]) -> Collection[RowId]:
        locks = {lock for row in rows if (lock := self._source.lock_of(row)) is not None and lock.open}
        await asyncio.gather(*map(self._source.ping, locks), return_exceptions=True)
        locked = {row.id for row in rows if not row.fences and not row.lost}
        leased = [row for row in rows if row.fences]
        return locked.union(await self._plain.renew(leased) if leased or not rows else ())

    async def ours(self, rows: Sequence[TableRow]) -> Collection[RowId]:
        return await self._plain.ours([row for row in rows if row.fences])

    async def next_due(self, since: float) -> float | None:
        return await self._plain.next_due(since)

    async def mark(self, row: TableRow, recovered: int) -> None:
        """Locked rows are never suspects."""

    async def store_attempts(self, rows: Sequence[TableRow]) -> None:
        """No retry waits in the process."""

    async def end_late(self, rows: Mapping[RowId, Version]) -> tuple[int, Collection[RowId]]:
        return await self._plain.end_late(rows)

    async def existing(self, rows: Sequence[TableRow]) -> Collection[RowId]:
        return await self._plain.existing(rows)

    async def unlocked(self, rows: Sequence[TableRow]) -> Collection[RowId]:
        """A row's own claim does not block its outcome: that claim waits for the outcome before it ends."""
        claimed = {row.id for row in rows if self._source.lock_of(row) is not None}
        others = [row for row in rows if row.id not in claimed]
        if not others:
            return claimed
        return claimed.union(await self._plain.unlocked(others))

    async def sizes(self, rows: Sequence[TableRow]) -> Mapping[RowId, int]:
        return await self._plain.sizes(rows)

    async def bodies(self, rows: Sequence[TableRow]) -> Mapping[RowId, bytes]:
        return await self._plain.bodies(rows)

    def failure(self, error: BrokerError) -> Failure | None:
        return self._plain.failure(error)

"""Claims rows within a budget of bytes, and separates the few that need special care."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from typing import Generic, cast

import msgspec

from streamfw.broker import Subscription
from streamfw.brokerkit.suspects import PROCESS_DIED, cause_of_death, is_condemned, names
from streamfw.errors import BrokerError
from streamfw.outcome import DeadLetter, Drop

from .outcomes import Outcomes
from .rows import Claim, OpenRows, Row, RowId, new_token
from .suspects import leading
from .table import Table
from .unanswered import FindsUnseen, Unanswered
from .waiters import Waiters

_UNSEEN = 64 * 1024


class Claimed(msgspec.Struct, Generic[Row]):
    """The result of a claim: deliveries, or suspects that have to be alone with their highest count of recoveries.
    `some`: whether there were any rows. `last`: these were all that it could find."""

    deliveries: list[Row]
    suspects: list[Row] = []
    recovered: int = 0
    some: bool = True
    last: bool = False


class Claims(ABC, Generic[Row]):
    """Claims rows for one source, one claim at a time. A back end implements `_take`."""

    def __init__(
        self,
        table: Table[Row],
        out: OpenRows[Row],
        outcomes: Outcomes[Row],
        subscription: Subscription,
        lease: float,
        max_body: int,
    ) -> None:
        self._table = table
        self._out = out
        self._outcomes = outcomes
        self._subscription = subscription
        self._name = subscription.name
        self._attempts = subscription.attempts
        self._lease = lease
        self.max_body = max_body
        self.spared: Callable[[], Mapping[RowId, str | None]] = dict
        """Returns the ids of rows that a claim must leave alone, each with its key if that has to wait too."""
        self.returned: Callable[[], None] = lambda: None
        """Called when rows were given back between two claims."""
        self.slow: Callable[[float], None] = lambda sent: None
        """Called after a claim that has taken more than half its lease, with the time when it was sent."""
        self.unanswered = Unanswered(self._after_lost_answer, lease, table.log)
        self.waiters: Waiters[Row] | None = None
        """Set by a source that leaves the waiters of locks in its table."""
        self.abandoned: list[Row] = []
        """Rows that no handler has seen, and that the source has to give back before its next claim."""
        # Four times the average body, so that few bodies exceed their share of the budget.
        self._typical = float(_UNSEEN)
        self._workers = subscription.workers * (subscription.batch or 1)
        # Some rows may have killed their process. Then only rows are claimed that can be started at once.
        self.cautious = False

    @property
    def full(self) -> bool:
        """Whether nothing may be claimed now, because of suspicious rows."""
        return self.cautious and self._idle_workers <= 0

    @property
    def _idle_workers(self) -> int:
        """Rows that wait for a retry, or behind one, need no worker."""
        return self._workers - len(self._out.rows) + self._subscription.pump.held[0]

    @property
    def has_open_rows(self) -> bool:
        """True while claimed rows are not settled."""
        return bool(self._out.rows)

    @property
    def expects_waiters(self) -> bool:
        """Whether the next claim looks for locks first."""
        return self.waiters is not None and self.waiters.are_expected

    @abstractmethod
    async def _take(self, want: int, inline: int, claim: Claim) -> tuple[list[Row], bool]:
        """Claim up to `want` rows. A body of more than `inline` bytes may be None. Return the rows in their order, and
        whether there may be more even if these are none."""

    async def _usable(self, batch: list[Row]) -> list[Row]:
        """Return the claimed rows that may be delivered, after ending the others."""
        return batch

    async def claim(self, limit: int, max_bytes: int) -> Claimed[Row]:
        """Claim once. All returned rows are registered as open. Others are given back."""
        if self.unanswered.due:
            async with self.unanswered.turn:
                await self.unanswered.look()
                claimed = await self._claimed(limit, max_bytes)
        else:
            claimed = await self._claimed(limit, max_bytes)
        found = [*claimed.deliveries, *claimed.suspects]
        if found and time.monotonic() >= found[0].claim.until:
            text = "%r: a claim took longer than its lease of %g s: its %d messages are given back, none was begun"
            self._table.log.warning(text, self._name, self._lease, len(found))
            await self.give_back_or_abandon(found)
            return Claimed([])
        return claimed

    async def _claimed(self, limit: int, max_bytes: int) -> Claimed[Row]:
        want, inline = self.budget(limit, max_bytes)
        claim = Claim(new_token(), time.monotonic() + self._lease)
        waiters = self.waiters if self.expects_waiters else None
        try:
            if waiters is None:
                taken, more = await self._take(want, inline, claim)
            else:
                taken, more = await waiters.take(want, inline, claim, self.spared())
        except BrokerError as error:
            if self._table.failure(error) == "cut":
                self.unanswered.note(claim)
            raise
        if claim.until - time.monotonic() < self._lease / 2:
            self.slow(claim.until - self._lease)
            more = True
        if not taken:
            self.cautious = False
            return Claimed([], some=more)
        self._out.add(taken)
        try:
            batch = await self._usable(taken)
            if waiters is None:
                batch = await self._without_waiters(batch)
            if not batch:
                return Claimed([])
            if None in [d.body for d in batch]:
                batch = await self._within(batch, max_bytes)
            else:
                self.learn(batch)
            if any([d.recovered for d in batch]):  # noqa: C419 - a generator would cost a call per row
                return await self._with_care(batch)
        except BaseException:
            self.abandon(taken)
            raise
        self.cautious = False
        return Claimed(batch, last=not more and len(batch) == len(taken) < want)

    async def _without_waiters(self, batch: list[Row]) -> list[Row]:
        if self.waiters is None or not (waiting := await self.waiters.among(batch)):
            return batch
        await self.give_back(waiting)
        ids = {row.id for row in waiting}
        return [row for row in batch if row.id not in ids]

    def abandon(self, rows: list[Row]) -> None:
        """Stop renewing rows that no handler has seen, and add them to `abandoned`."""
        known = set(map(id, self.abandoned))
        rows = [row for row in rows if row.lost or self._out.rows.get(row.id) is row]
        self.abandoned += [row for row in rows if id(row) not in known]
        self._out.lose(rows)

    async def give_back_or_abandon(self, rows: list[Row]) -> None:
        """Like `give_back`. After an error, the rows are abandoned."""
        try:
            await self.give_back(rows)
        except BrokerError:
            self.abandon(rows)
            raise

    async def _after_lost_answer(self, claim: Claim) -> bool:
        if count := await self._give_back_unseen(claim):
            text = "%r: the answer to a claim was lost: its %d messages are given back, none was begun"
            self._table.log.warning(text, self._name, count)
            self.returned()
        return bool(count)

    async def _give_back_unseen(self, claim: Claim) -> int:
        """Give back the rows of a claim whose answer was lost, and return their number."""
        if not isinstance(self._table, FindsUnseen):  # its claims have ended with their connection
            return 0
        found = await cast("FindsUnseen[Row]", self._table).unseen(claim)
        if rows := [row for row in found if row.id not in self._out.rows]:
            await self._outcomes.give_back(rows)
        return len(rows)

    def budget(self, limit: int, max_bytes: int) -> tuple[int, int]:
        """Return how many rows to claim, and the largest body to read with them, in bytes."""
        want = min(limit, max(1, int(max_bytes // self._typical)))
        if self.cautious:
            want = max(1, min(want, self._idle_workers))
        return want, min(self.max_body, max(max_bytes // want, 1))

    def learn(self, batch: list[Row]) -> None:
        """Update the average size of a body."""
        average = sum([len(d.body) for d in batch]) / len(batch)
        self._typical = max(256.0, 0.75 * self._typical + average)

    async def _within(self, batch: list[Row], max_bytes: int) -> list[Row]:
        """Read bodies that were too large for the claim, within the budget. Give the other rows back, and dead-letter
        those above `max_body`."""
        sizes = await self._table.sizes([d for d in batch if d.body is None])
        batch = await self._without_giants(batch, sizes)
        fits = self._count_fitting(batch, sizes, max_bytes)
        if rest := batch[fits:]:
            await self.give_back(rest)
        return await self._with_bodies(batch[:fits])

    async def _without_giants(self, batch: list[Row], sizes: Mapping[RowId, int]) -> list[Row]:
        """Dead-letter the rows above `max_body`, and return the others."""
        giants = [d for d in batch if d.body is None and sizes.get(d.id, 0) > self.max_body]
        if not giants:
            return batch
        await self._put_aside(giants, f"its body is larger than max_body={self.max_body}", "TooLarge")
        return [d for d in batch if d.body is not None or sizes.get(d.id, 0) <= self.max_body]

    def _count_fitting(self, batch: list[Row], sizes: Mapping[RowId, int], max_bytes: int) -> int:
        """Return how many rows fit into `max_bytes`, and learn from their sizes. The first row always fits, and a small
        one must not overtake a large one."""
        total = 0
        for place, row in enumerate(batch):
            length = sizes.get(row.id, 0) if row.body is None else len(row.body)
            self._typical = max(self._typical, float(length))
            total += length
            if place and total > max_bytes:
                return place
        return len(batch)

    async def _with_bodies(self, batch: list[Row]) -> list[Row]:
        """Read the bodies that the claim has left out. Return the rows that are still ours."""
        missing = [d for d in batch if d.body is None]
        bodies = await self._table.bodies(missing) if missing else {}
        for d in missing:
            d.body = bodies.get(d.id)
        # Lost between two statements, before any handler has seen them.
        if gone := self._out.lose([d for d in missing if d.body is None]):
            self.abandon(gone)
        return [d for d in batch if d.body is not None]

    async def _with_care(self, batch: list[Row]) -> Claimed[Row]:
        """Sort out suspicious rows. Rows that have died alone become dead letters. Rows before the first suspect are
        delivered, as many as can start at once. If suspects come first, they have to be alone. All others are given
        back."""
        self.cautious = True
        room = self._idle_workers + len(batch)
        dead = [d for d in batch if is_condemned(d.recovered, d.attempt, self._attempts)]
        if dead:
            await self._put_aside(dead, cause_of_death(self._attempts), PROCESS_DIED)
            condemned = {d.id for d in dead}
            batch = [d for d in batch if d.id not in condemned]
        count, suspects = leading(batch, self._workers, room)
        if count and not suspects:
            workers = self._subscription.pump.reserve_workers(self.returned)
            count = min(count, workers * (self._subscription.batch or 1))
        if batch[count:]:
            await self.give_back(batch[count:])
        if not suspects:
            return Claimed(batch[:count])
        return Claimed([], batch[:count], max(d.recovered for d in batch[:count]))

    async def _put_aside(self, deliveries: list[Row], reason: str, kind: str) -> None:
        outcome = DeadLetter(reason)
        outcome.error_type = kind
        target = self._subscription.dead_letter
        outcomes = [await self._subscription.pump.ending(row, outcome) for row in deliveries]
        await self._outcomes.put_aside(deliveries, outcomes)
        self._subscription.pump.ended(outcome if target is not None else Drop(), len(deliveries))
        end = f"moved to {target!r}" if target is not None else "discarded, because dead_letter=None"
        self._table.log.error("%s of %r: %s: %s", names([d.message_id for d in deliveries]), self._name, end, reason)

    async def give_back(self, deliveries: Sequence[Row]) -> None:
        """Give rows back without counting an attempt. They are available at once."""
        await self._outcomes.give_back(deliveries)

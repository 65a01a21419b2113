"""Claims rows of the standard table by lease, and keeps the starts of claims up to date."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from operator import attrgetter
from typing import cast

import asyncpg

from streamfw.broker import Subscription
from streamfw.brokerkit.leases.claims import Claims
from streamfw.brokerkit.leases.outcomes import Outcomes
from streamfw.brokerkit.leases.rows import Claim, OpenRows
from streamfw.brokerkit.leases.table import BACK, Table
from streamfw.brokerkit.leases.waiters import Entry, Place
from streamfw.deprecated.imports import keep_names
from streamfw_postgres.schema.fair import FIRST_TURN
from streamfw_postgres.schema.headers import ASKING
from streamfw_postgres.sessions.dedicated import DedicatedConnection
from streamfw_postgres.sessions.shared import SharedConnection

from .claim_requests import Batched, ClaimRequest, Record
from .deliveries import PostgresDelivery
from .keyed_claims import KeyedClaims
from .late_claims import ClaimDeadlines
from .range_starts import RangeStarts
from .statements import LAST, Statements
from .timing import Ticked

__all__ = ["Claimer", "by_priority"]

_by_id = attrgetter("id")
by_priority = attrgetter("priority", "id")
# From here on, an empty queue starts again from the first turn. After the last one, a queue is not fair any more.
_MANY_TURNS = FIRST_TURN + 2**28


class Claimer(Claims[PostgresDelivery]):
    """Claims rows for one source, on one connection, one claim at a time."""

    def __init__(
        self,
        connection: SharedConnection,
        statements: Statements,
        range_starts: RangeStarts,
        table: Table[PostgresDelivery],
        out: OpenRows[PostgresDelivery],
        outcomes: Outcomes[PostgresDelivery],
        subscription: Subscription,
        lease: float,
        max_body: int,
    ) -> None:
        super().__init__(table, out, outcomes, subscription, lease, max_body)
        self._connection = connection
        self._deadlines = ClaimDeadlines(connection, lease)
        self._sql = statements
        self._range_starts = range_starts
        self._ordered = subscription.ordered_by is not None
        self.consumer = 0
        self.turn = FIRST_TURN
        """The turn of the last row that was claimed since the last tick, in a fair queue."""
        self.keyed: KeyedClaims | None = None
        self.batched: Batched | None = None
        """Sends the next claim together with those of other queues."""
        self.fold: Callable[[], Awaitable[None]] | None = None
        """Counts the deliveries of abandoned claims, in forms that keep a journal of them."""

    @property
    def took(self) -> float:
        """The seconds of the last statement."""
        return self._connection.took

    async def look(self, connection: DedicatedConnection | None = None) -> asyncpg.Record:
        """Make due rows available, and look for the lowest available ids from the beginning of the queue. `ticked`
        takes the answer. `connection`: another connection, because this may take long."""
        plain = self._sql.tick if self.fold is None else self._sql.tick_journal
        return await self._tick(connection or self._connection, plain, self._sql.tick_ordered)

    async def due(self) -> asyncpg.Record:
        """Only make due rows available."""
        return await self._tick(self._connection, self._sql.due, self._sql.due_ordered)

    async def _tick(self, connection: DedicatedConnection, plain: str, ordered: str) -> asyncpg.Record:
        if self.keyed is None:
            return await connection.row(plain, self.consumer)
        return await self.keyed.tick(connection, ordered)

    async def ticked(self, row: asyncpg.Record) -> Ticked:
        """Correct the range starts by the answer of `look` or `due`."""
        priorities, lows, due, next_due, is_paused, fair_time, *more = row
        if more and self.fold is not None and more[0]:
            await self.fold()
        self._range_starts.ticked(priorities, lows)
        if fair_time is not None:  # the group exists
            self._range_starts.fair_time = fair_time
            await self._move_turn(fair_time, idle=not priorities)
        claims = self.keyed is not None and await self.keyed.ticked(priorities, *more)
        replaces_claim = self.keyed is None and not self.cautious
        return Ticked(claims or bool(priorities), bool(priorities), due >= 1000, next_due, is_paused, replaces_claim)

    async def _move_turn(self, known: int, idle: bool) -> None:
        """In a fair queue, tell publishers the turn of the last claimed row. `known`: what they know."""
        turn = self.turn
        self.turn = FIRST_TURN
        if turn > known:
            await self._connection.fetch(self._sql.move_turn, self.consumer, turn)
        if idle and max(turn, known) > _MANY_TURNS:
            await self._connection.fetch(self._sql.restart_turns, self.consumer)
            self._range_starts.clear()

    async def _take(self, want: int, inline: int, claim: Claim) -> tuple[list[PostgresDelivery], bool]:
        rows, more = await self._rows(want, claim, inline)
        if not rows:
            if not more:
                self._range_starts.short()
            return [], more
        return self._deliveries(rows, claim, len(rows) == want), more

    def _deliveries(self, rows: Sequence[Record], claim: Claim, full: bool) -> list[PostgresDelivery]:
        name = self._name
        ordered = self._ordered
        batch = [
            PostgresDelivery(
                name=name, body=b, message_id=m, key=k, attempt=a, timestamp=t, raw_headers=h,
                lane=k if ordered else None, id=i, claim=claim, priority=p, recovered=r,
                may_ask=h is not None and ASKING in h, stored_headers=h,
            )
            for i, a, r, p, t, m, k, h, b in rows
        ]  # fmt: skip
        priorities = {d.priority for d in batch}
        batch.sort(key=_by_id if len(priorities) == 1 else by_priority)  # `returning` has no defined order
        self.claimed(batch, priorities, full)
        return batch

    async def entries(self, after: Place | None, most: int) -> Sequence[Entry]:
        """See `ListedRows.entries`."""
        records = await self._connection.fetch(self._sql.entries, self.consumer, *(after or (-LAST, 0)), most)
        return list(map(Entry._make, records))

    async def end_of_run(self, after: Place, keys: Collection[str]) -> int | None:
        """See `ListedRows.end_of_run`."""
        end: int | None = await self._connection.value(self._sql.end_of_run, self.consumer, *after, list(keys))
        return end

    async def claim_ids(self, ids: Sequence[int], inline: int, claim: Claim) -> list[PostgresDelivery]:
        """See `ListedRows.claim_ids`."""
        rows = await self._deadlines.fetch(self._sql.claim_ids, self.consumer, ids, claim.token, self._lease, inline)
        return self._deliveries(rows, claim, full=False) if rows else []

    def other_priority(self) -> int | None:
        """See `ListedRows.other_priority`."""
        return self._range_starts.other_priority()

    async def _give_back_unseen(self, claim: Claim) -> int:
        if not self._sql.leased:
            return 0
        rows = await self._connection.fetch(self._sql.unseen, self.consumer, claim.token, list(self.spared()))
        for priority, row_id in rows:
            self._outcomes.returned(priority, row_id, BACK, 0.0)
        return len(rows)

    async def _usable(self, batch: list[PostgresDelivery]) -> list[PostgresDelivery]:
        if self.keyed is not None and await self.keyed.misplaced(batch):
            await self.give_back(batch)
            return []
        return batch

    def claimed(self, batch: list[PostgresDelivery], priorities: set[int], full: bool) -> None:
        """Move the range starts behind the claimed rows."""
        if batch[-1].priority >= FIRST_TURN:
            self.turn = batch[-1].priority
        if self.keyed is not None:  # which has moved them
            return
        if batch[-1].priority >= FIRST_TURN:
            self._range_starts.claimed(self.turn, batch[-1].id, full)
        for priority in priorities:
            if priority < FIRST_TURN:
                rows = [d for d in batch if d.priority == priority] if len(priorities) > 1 else batch
                self._range_starts.claimed(priority, rows[-1].id, full, rows[0].id)

    async def _rows(self, want: int, claim: Claim, inline: int) -> tuple[Sequence[Record], bool]:
        """Return the claimed rows, and whether there may be more even if these are none."""
        spared = cast("Mapping[int, str | None]", self.spared())
        batched = None if spared else self.batched
        request = ClaimRequest(self.consumer, want, claim.token, self._lease, inline)
        if self.keyed is not None:
            member = self.keyed.member
            found = await self.keyed.rows(request, spared, batched)
            if self.keyed.member != member:  # the answer was dropped
                self.unanswered.note(claim)
            return found
        if batched is not None:
            deadline = time.time() + self._deadlines.ahead
            request = ClaimRequest(*request[:5], self._out.tokens(), deadline=deadline)
            if (rows := await batched.claim(request)) is not None:
                return rows, False
            if claim.until - time.monotonic() < self._lease / 2:  # alone, it would get a new deadline
                return [], True
        ranges = self._range_starts.ranges(time.monotonic())
        arguments = (self.consumer, want, claim.token, self._lease, inline, *ranges, list(spared))
        return await self._deadlines.fetch(self._sql.claim, *arguments), False


keep_names(__name__)

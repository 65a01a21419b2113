"""Source for a table with columns by role, in every form.

With order by key, a claim takes the first rows of keys that no other claim holds. Their retries wait in the process, or
in the table (`put_back`), where a row that is not due holds back its key.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, cast

from streamfw.broker import Delivery, Health, Settlement, Subscription
from streamfw.brokerkit.failover import Moves
from streamfw.brokerkit.leases.claims import Claims
from streamfw.brokerkit.leases.due import DueRows
from streamfw.brokerkit.leases.outcomes import Outcomes
from streamfw.brokerkit.leases.rows import Claim, OpenRows, RowId
from streamfw.brokerkit.leases.source import Home, TableSource
from streamfw.brokerkit.leases.table import BACK, Ending, ending
from streamfw.errors import BrokerRefused, SettleError
from streamfw.outcome import ACK, RELEASE

from .options import QueueTable
from .retries import Retries
from .rows import Obstacle, Obstructed, Rows, Spared, TableRow

_MOST_OBSTACLES: Final = 1000  # with more of them in a row, the table or its SQL is at fault


class _RowClaims(Claims[TableRow]):
    def __init__(
        self,
        rows: Rows,
        retries: Retries,
        out: OpenRows[TableRow],
        outcomes: Outcomes[TableRow],
        subscription: Subscription,
        lease: float,
        max_body: int,
    ) -> None:
        super().__init__(rows, out, outcomes, subscription, lease, max_body)
        self._rows = rows
        self._retries = retries
        self._obstacles = 0  # since the last claim that worked

    async def _take(self, want: int, inline: int, claim: Claim) -> tuple[list[TableRow], bool]:
        try:
            rows = await self._rows.claim(want, inline, claim, self.spared())
        except Obstructed as error:
            self._obstacles += len(error.rows)
            if self._obstacles > _MOST_OBSTACLES:
                raise
            self._pass_over(error.rows)
            return [], True
        self._obstacles = 0
        self._retries.count(rows)
        return rows, False

    def _pass_over(self, rows: Sequence[Obstacle]) -> None:
        why = f"row {rows[0].id!r} cannot be taken, so it is passed over for a while: {rows[0].why}"
        for row in rows:
            self._retries.refuse(row.id, row.key, why)
        self._table.log.error("%r: %s%s", self._name, why, f" (and {len(rows) - 1} more)" if rows[1:] else "")

    async def _put_aside(self, deliveries: list[TableRow], reason: str, kind: str) -> None:
        try:
            await super()._put_aside(deliveries, reason, kind)
        except BrokerRefused as error:
            if self._table.failure(error) != "refused":
                raise
            if half := len(deliveries) // 2:
                await self._put_aside(deliveries[:half], reason, kind)
                await self._put_aside(deliveries[half:], reason, kind)
                return
            self._pass_over([Obstacle(deliveries[0].id, None, f"{reason}, and its dead letter is refused: {error}")])
            await self.give_back(deliveries)

    async def _usable(self, batch: list[TableRow]) -> list[TableRow]:
        for fault in {row.fault for row in batch if row.fault is not None}:
            await self._put_aside([row for row in batch if row.fault == fault], fault, "DecodeError")
        return [row for row in batch if row.fault is None]

    async def give_back(self, deliveries: Sequence[TableRow]) -> None:
        self._retries.note([Ending(row, BACK, 0.0, RELEASE) for row in deliveries])
        await super().give_back(deliveries)


class RowSource(TableSource[TableRow]):
    """One subscription. `rows` holds the claimed rows by lease or by a lock."""

    _claimer: _RowClaims
    _holds_lanes = True
    register_group: Callable[[], Awaitable[None]] | None = None
    """Registers the group again, for a table that has groups."""

    def __init__(
        self,
        home: Home,
        subscription: Subscription,
        table: QueueTable,
        rows: Rows,
        lease: float,
        poll: float,
        max_body: int,
    ) -> None:
        super().__init__(home, subscription, rows, lease, poll)
        self._rows = rows
        self._ordered = subscription.ordered_by is not None
        if isinstance(rows, DueRows):
            self._due = rows
        self._outcomes.ends_late = False
        self._outcomes.divides = isinstance(subscription.source, QueueTable)
        self.retries = Retries(table.attempts is not None, table.stores_pauses)
        self._claimer = _RowClaims(rows, self.retries, self.out, self._outcomes, subscription, lease, max_body)
        self._retried: set[RowId] = set()
        self.moves = Moves()
        """Replaced by those of the statements, if they need them."""
        self._stores_pauses = self._ordered and table.due is not None and table.attempts is not None
        if table.form != "rowlock":
            self.pump.on_crowded = self._crowded

    def reconnected(self, is_another: bool) -> None:
        """See `TableSource.reconnected`."""
        if is_another:
            self.moves.count += 1
            self.retries.forget()
        super().reconnected(is_another)

    async def _register(self) -> None:
        await super()._register()
        if self.register_group is not None:
            await self.register_group()

    async def _store(self, endings: Sequence[Ending[TableRow]]) -> None:
        self.retries.note(endings)
        await super()._store(endings)

    def _spared(self) -> Spared:
        """Also pass over rows that wait for a retry here, so that their keys can go on."""
        self._retried.intersection_update(self.out.rows)
        return {**dict.fromkeys(self._retried), **super()._spared(), **self.retries.spared()}

    async def _next_due(self) -> float | None:
        times = (await self._rows.next_due(self._timing.claimed_at), self.retries.next_due())
        return min([seconds for seconds in times if seconds is not None], default=None)

    def note_attempt(self, delivery: Delivery) -> None:
        """See `Source.note_attempt`."""
        super().note_attempt(delivery)
        if self._ordered:
            self._retried.add(cast(TableRow, delivery).id)
            self.wake()

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """See `Source.settle`."""
        keeps_dead = self.subscription.dead_letter is not None
        others = [s for s in settlements if s.outcome is not ACK]
        self.retries.note([ending(cast(TableRow, s.delivery), s.outcome, keeps_dead) for s in others])
        return await super().settle(settlements)

    def not_begun(self, rows: Sequence[TableRow]) -> None:
        """Note that a transaction cannot begin because some of its rows are lost. The others are given back."""
        self.lost(self.out.lose(rows))
        self._dropped(rows)
        self.wake()

    def _after_settling(self) -> None:
        super()._after_settling()
        if self._ordered:  # a key may be free now
            self.wake()

    def health(self) -> Health:
        """See `Source.health`."""
        return Health(False, why, "blocked") if (why := self.retries.trouble) else super().health()

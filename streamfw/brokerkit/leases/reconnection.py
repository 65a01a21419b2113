"""Makes a source start over after a connection was replaced; see `failover`.

Before its next claim, the source registers its group again, which also clears the positions of
its claims, and it loses the open rows that lack its token. A claim that was under way has relied on the old
positions, so its rows are given back.

Claims pass over the id of a lost row while its handler runs. On another server, that id may belong to a new row,
which the later rows of its key would overtake. So an ordered source waits for those handlers.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Generic, Protocol, cast

from streamfw.broker import Settlement, Subscription
from streamfw.outcome import RELEASE

from .lost_rows import LostRows
from .rows import OpenRows, Row, RowId
from .suspects import Isolation
from .table import Table


class _Source(Protocol[Row]):
    """See `TableSource`."""

    subscription: Subscription
    out: OpenRows[Row]
    isolation: Isolation[Row]

    def lost(self, deliveries: Sequence[Row]) -> None: ...

    def reconnected(self, is_another: bool) -> None: ...

    async def settle(self, settlements: Sequence[Settlement]) -> object: ...


class Reconnection(Generic[Row]):
    """`is_pending`: the source has yet to start over. `foreign`: the lost rows that an ordered source waits for."""

    def __init__(
        self, source: _Source[Row], table: Table[Row], lost: LostRows[Row], dropped: Callable[[Sequence[Row]], None]
    ) -> None:
        self._source = source
        self._table = table
        self._lost_rows = lost
        self._dropped = dropped
        self.is_pending = False
        self._has_moved = False
        self.foreign: set[RowId] = set()
        self._doubtful: list[Row] = []  # open when the connection was replaced

    def note(self, is_another: bool) -> None:
        """See `TableSource.reconnected`."""
        self.is_pending = True
        self._has_moved |= is_another
        self._doubtful = list(self._source.out.rows.values())

    async def take_back(self, batch: Sequence[Row]) -> None:
        """Give back what was claimed during a reconnection. An earlier row with one of these ids is lost."""
        source = self._source
        claimed = {row.id: row for row in (*batch, *source.isolation.waiting)}
        source.isolation.waiting = []
        source.lost(source.out.lose([row for row in self._doubtful if claimed.get(row.id, row) is not row]))
        if not claimed:
            return
        try:
            await source.settle([Settlement(row, RELEASE) for row in claimed.values()])
        finally:
            if unsettled := [row for row in claimed.values() if source.out.rows.get(row.id) is row]:
                self._dropped(source.out.lose(unsettled))

    async def start_over(self, register: Callable[[], Awaitable[None]]) -> None:
        """Register the group again, and check the open rows. After an error, that is still pending."""
        has_moved = self._has_moved
        self.is_pending = False
        self._has_moved = False
        self._doubtful = []
        try:
            await register()
            await self._lose_unknown_rows(has_moved)
        except BaseException:
            self._source.reconnected(has_moved)
            raise

    async def _lose_unknown_rows(self, has_moved: bool) -> None:
        """Lose the open rows that lack their token. A lock needs no such look, because it ends with its connection."""
        source = self._source
        rows = [row for row in source.out.rows.values() if row.claim.leased]
        waits = has_moved and source.subscription.ordered_by is not None
        if waits:
            rows += [row for row in cast("Sequence[Row]", source.subscription.pump.at_work()) if row.lost]
        if not rows:
            return
        ours = await self._table.ours(rows)
        unknown = [row for row in rows if row.id not in ours]
        if not has_moved:  # the same server has ended the rows whose settlement or commit still lacks its answer
            ending = {cast("Row", one.delivery).id for one in self._lost_rows.settling} | source.out.held
            unknown = [row for row in unknown if row.id not in ending]
        source.lost(source.out.lose([row for row in unknown if source.out.rows.get(row.id) is row]))
        if waits:
            self.foreign |= {row.id for row in unknown}

    def awaits_handlers(self) -> bool:
        """Return whether handlers still run with `foreign` rows."""
        self.foreign.intersection_update(self._lost_rows.spared(self._source.subscription.pump))
        return bool(self.foreign)

"""Removes rows from a table of the service. They end as their subscriber would end them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from functools import partial

from streamfw.broker import Subscription
from streamfw.brokerkit.leases.rows import Claim, RowId
from streamfw.brokerkit.own_tables.discarding import ROWS, ending_of
from streamfw.contracts.administration import Portion, Removal

from .database import Database, Session, chunks
from .own_layout import OwnLayout
from .own_rows import OwnRows, identifying, messages_of, selected
from .queues import Queues

_ANY_SIZE = 2**31 - 1
_SCANNED = 10_000  # rows of one read


async def remove_rows(
    database: Database, queues: Queues, layout: OwnLayout, subscription: Subscription, removal: Removal
) -> AsyncIterator[Portion]:
    """See `Discarding.remove`. `layout`: that of the subscriber, which names the indexes that keep locks narrow."""
    rows = _RemovedRows(database, queues, layout, subscription, lease=0.0)
    for some in chunks(await database.read(partial(rows.newest_first, removal=removal)), ROWS):
        yield await database.write(partial(rows.remove, ids=some, removal=removal))


class _RemovedRows(OwnRows):
    """The methods are work; see `database`."""

    async def newest_first(self, session: Session, removal: Removal) -> list[RowId]:
        layout = self.layout
        rest = f"from {layout.sql} where {layout.wanted} order by {', '.join(layout.sequence)}"
        if removal.message_id is None:
            found = await session.rows(f"select {layout.id_list} {rest}", layout.values)
            return [layout.id_of(record) for record in reversed(found)]
        # The id of a message may be made of several columns, so it is compared here. Only what it needs is read.
        found = await session.rows(f"select {identifying(layout)} {rest}", layout.values)
        ids: list[RowId] = []
        for some in chunks(found, _SCANNED):
            ids += [row.id for row in messages_of(layout, some, "", Claim(0, 0.0)) if removal.takes(row.message_id)]
        return ids[::-1]

    async def remove(self, session: Session, ids: Sequence[RowId], removal: Removal) -> Portion:
        layout = self.layout
        among, parts = self.layout.among(ids)
        pending = f"{among} and {layout.wanted}"
        values = [*parts, *layout.values]
        free, until = ("1 = 1", []) if removal.claimed else layout.passed("leased_until", await session.now())
        sql = f"select {selected(layout)} from {layout.by_id} where {pending} and {free} {self._dialect.skip_locked}"
        if removal.letter is None:
            records = await session.rows(sql, [0, *values, *until])
            rows = messages_of(layout, records, self._subscription.name, Claim(0, 0.0))
        else:
            rows = await self._rows_of(session, await session.rows(sql, [_ANY_SIZE, *values, *until]), Claim(0, 0.0))
        await self.write_in(session, [ending_of(row, removal) for row in rows])
        left = await self._ids(session, [(pending, values)])
        return Portion([row.message_id for row in rows], claimed=len(left))

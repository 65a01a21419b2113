"""The statements for a group of the standard table whose keys are locks."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from operator import attrgetter

from streamfw.brokerkit.leases.rows import Claim
from streamfw.brokerkit.leases.waiters import Entry, Place
from streamfw.brokerkit.own_tables.rows import TableRow

from .database import Record, Session, chunks
from .standard_rows import StandardRows


class RowsWithLocks(StandardRows):
    """See `ListedRows`."""

    def _due_rows_sql(self, columns: str, where: str) -> str:
        ready = f"consumer = {self.consumer:d} and {self._dialect.null_range('due')}"
        return f"select {columns} from {self.layout.by_order} where {ready} and {where} order by {self.layout.order}"

    async def entries(self, after: Place | None, most: int) -> Sequence[Entry]:
        """See `ListedRows.entries`. A comparison of pairs would not use the whole index."""
        ranges = ["1 = 1"]
        if after is not None:
            ranges = [f"priority = {after.priority:d} and id > {after.id:d}", f"priority > {after.priority:d}"]

        async def work(session: Session) -> list[Entry]:
            if after is None:
                self._look_at = 0.0
                await self.advance(session)
            now = await session.now()
            records: list[Record] = []
            for where in ranges:
                sql = self._due_rows_sql("priority, id, message_key, coalesce(leased_until, 0) > ?", where)
                records += await session.rows(f"{sql} limit ?", [now, most - len(records)])
            return list(map(Entry._make, records))

        return await (self._database.write(work) if after is None else self._database.read(work))

    async def end_of_run(self, after: Place, keys: Collection[str]) -> int | None:
        """See `ListedRows.end_of_run`."""
        other, values = self._dialect.not_among("message_key", keys)
        first = self._due_rows_sql("id - 1", f"priority = ? and id > ? and (message_key is null or {other})")
        sql = f"select coalesce(({first} limit 1), (select max(id) from streamfw_message))"
        records = await self._database.rows(sql, [*after, *values])
        return None if records[0][0] is None else int(records[0][0])

    async def claim_ids(self, ids: Sequence[int], inline: int, claim: Claim) -> list[TableRow]:
        """See `ListedRows.claim_ids`."""

        async def select(session: Session) -> list[TableRow]:
            free, until = self.layout.passed("leased_until", await session.now())
            records: list[Record] = []
            for among, values in map(self.layout.among, chunks(ids, self._step)):
                sql = f"select {self._selected} from {self.layout.by_id} where {among} and due is null and {free}"
                records += await session.rows(f"{sql} {self._dialect.skip_locked}", [inline, *values, *until])
            return sorted(await self._rows_of(session, records, claim), key=attrgetter("priority", "id"))

        return await self._lease_selected(select, claim)

    def other_priority(self) -> int | None:
        """See `ListedRows.other_priority`. Priorities are strict here."""
        return None

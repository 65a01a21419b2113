"""Claims by lease in a service's table that are late, or whose answer is lost.

The rows of the latter have to be found. A token column has the claim's token. Without one, the claim leaves a
part of its token in the microseconds of ``leased_until``; see `TableSql.lease`. A coarser column has no room for that.
Its rows are recognised only near the end of their lease: it began with the claim, and no owner has renewed it. That
needs a server that was reachable meanwhile, because in an outage no owner can renew.
"""

from __future__ import annotations

import time

from streamfw.brokerkit.leases.rows import Claim
from streamfw.brokerkit.leases.term import RENEW_AFTER
from streamfw.brokerkit.leases.unanswered import is_ending
from streamfw.brokerkit.own_tables.rows import TableRow

from .rows import OwnRow, OwnRows
from .sql import NOW


class LeasedOwnRows(OwnRows):
    """See `FindsUnseen`."""

    _reached_for: Claim | None = None

    async def _owners_have_renewed(self, claim: Claim) -> bool:
        """Return whether the lease of `claim` is ending, and the server has answered in the middle of it."""
        if is_ending(claim, self._lease):
            return self._reached_for is claim
        await self._reading.fetch("select")
        left = (claim.until - time.monotonic()) / self._lease
        if 1.5 * RENEW_AFTER <= left <= 1 - 1.5 * RENEW_AFTER:
            self._reached_for = claim
        return False

    async def unseen(self, claim: Claim) -> list[TableRow]:
        """See `FindsUnseen.unseen`. No index has the leases, so this reads all pending rows."""
        sql = self.sql
        table = self.sql.table
        if not (table.token or sql.marks_leases or await self._owners_have_renewed(claim)):
            return []
        end = f"{NOW} + $2::float8 * interval '1 s'"
        until = sql.time("leased_until")
        if table.token:
            of_claim = sql.has_token("$1")
        elif sql.marks_leases:
            of_claim = f"{sql.has_mark('$1')} and {until} > {end} - interval '1 s'"
        else:
            of_claim = f"{until} between {end} - interval '0.1 s' and {end} + interval '1.1 s'"
        attempts = f"coalesce({sql['attempts']}, 1)" if table.attempts else "1"
        found = f"select {sql.id}, {attempts}, {sql.fence} from {sql.name} where {sql.pending} and {of_claim}"
        typed = "with streamfw_typed as (select $1::bigint, $2::float8)"
        records = await self._reading.fetch(f"{typed} {found}", claim.token, claim.until - time.monotonic())
        ids = sql.row_ids([record[0] for record in records])
        rows: list[TableRow] = [
            OwnRow(name=self._subscription.name, body=b"", id=row_id, claim=claim, attempt=record[1])
            for row_id, record in zip(ids, records, strict=True)
        ]
        self.fence(rows, claim, [record[2] for record in records], claim.until - self._lease)
        return rows

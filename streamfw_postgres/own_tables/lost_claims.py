"""Finds the rows of a claim by lease whose reply was lost, in a service's own table.

A token column has the claim's token. Without one, the claim leaves a part of its token in the microseconds of
``leased_until``; see `TableSql.set_lease`. A coarser column has no room for that. Its rows are recognised only near the
end of their lease: it began with the claim, and no owner has renewed it. That needs a server that was reachable
meanwhile, because in an outage no owner can renew.
"""

from __future__ import annotations

import time

from streamfw.brokerkit.leases.in_doubt import is_about_to_expire
from streamfw.brokerkit.leases.rows import Claim
from streamfw.brokerkit.leases.term import RENEW_AFTER
from streamfw.brokerkit.own_tables.rows import TableRow

from .rows import OwnRow, OwnRows
from .sql import NOW


class LeasedOwnRows(OwnRows):
    """`OwnRows` that can also find the rows of a claim whose reply was lost. See `FindsUnseen`."""

    _reachable_during: Claim | None = None  # the claim in the middle of whose lease the server has replied

    async def _owners_have_renewed(self, claim: Claim) -> bool:
        """Return whether the lease of `claim` is ending, and the server has replied in the middle of it."""
        if is_about_to_expire(claim, self._lease):
            return self._reachable_during is claim
        await self._claim_connection.fetch("select")
        share_left = (claim.until - time.monotonic()) / self._lease
        if 1.5 * RENEW_AFTER <= share_left <= 1 - 1.5 * RENEW_AFTER:
            self._reachable_during = claim
        return False

    async def find_unseen(self, claim: Claim) -> list[TableRow]:
        """See `FindsUnseen.find_unseen`. No index has the leases, so this reads all pending rows."""
        sql = self.sql
        table = self.sql.table
        if not (table.token or sql.marks_leases or await self._owners_have_renewed(claim)):
            return []
        expected_end = f"{NOW} + $2::float8 * interval '1 s'"
        until = sql.as_time("leased_until")
        if table.token:
            is_of_claim = sql.has_token("$1")
        elif sql.marks_leases:
            is_of_claim = f"{sql.has_mark('$1')} and {until} > {expected_end} - interval '1 s'"
        else:
            is_of_claim = f"{until} between {expected_end} - interval '0.1 s' and {expected_end} + interval '1.1 s'"
        attempts = f"coalesce({sql['attempts']}, 1)" if table.attempts else "1"
        query = f"select {sql.id}, {attempts}, {sql.fence} from {sql.name} where {sql.pending} and {is_of_claim}"
        parameter_types = "with streamfw_typed as (select $1::bigint, $2::float8)"
        records = await self._claim_connection.fetch(
            f"{parameter_types} {query}", claim.token, claim.until - time.monotonic()
        )
        ids = sql.row_ids([record[0] for record in records])
        rows: list[TableRow] = [
            OwnRow(name=self._subscription.name, body=b"", id=row_id, claim=claim, attempt=record[1])
            for row_id, record in zip(ids, records, strict=True)
        ]
        self.set_fences(rows, claim, [record[2] for record in records], claim.until - self._lease)
        return rows

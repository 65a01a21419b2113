"""Reads the log table of an SQS queue, for many small receives."""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy
from itertools import accumulate
from typing import Final, cast

from asyncpg import Record

from streamfw.broker import Position
from streamfw.brokerkit.combining import Combined
from streamfw.brokerkit.leases.rows import Claim
from streamfw.contracts.logs import SharedDelivery
from streamfw.features.sqs.budget import UNBUDGETED_BYTES, Budget
from streamfw_postgres.log.log_table import LogTable
from streamfw_postgres.log.open_log import OpenLog

_MAX_RECEIVE_BYTES: Final = 16 << 20  # unless its first record is larger
# $1 log, $2 addresses. A large record has only its size. The subquery keeps the generic plan, as in `OpenLog`.
# A record beyond the retention is gone, although the log is trimmed only once in a while.
_READ: Final = f"""
select address, date_part('epoch', published_at), message_id, key,
  case when size <= {UNBUDGETED_BYTES // 10} then headers end,
  case when size <= {UNBUDGETED_BYTES // 10} then body end, size
from {{schema}}.log_record, lateral (select octet_length(body) + coalesce(octet_length(headers), 0) as size) s
where log = $1 and address = any((select $2::text::bigint[])::bigint[]) and stored_at > (
  select case when keep < 1e10 then now() - keep * interval '1 s' else '-infinity' end
  from {{schema}}.log where id = $1)"""


class QueueLog(OpenLog):
    """Concurrent receives share the statement that reads their small records. Large ones wait for the `budget`."""

    def __init__(self, table: LogTable, start: Position, budget: Budget) -> None:
        super().__init__(table, start)
        self._combined_reads = Combined(self._read_small)
        self._budget = budget

    async def _read_small(self, addresses: Sequence[int]) -> list[SharedDelivery | int | None]:
        """Return for each address its record if that is small, its size if it is large, or None if it is gone."""
        rows = await self.table.fetch(_READ, f"{{{','.join(map(str, addresses))}}}")
        small = self._to_deliveries(cast("list[Record]", [row[:6] for row in rows]), Claim(0, 0.0))
        sizes = {row[0]: row[6] for row in rows} if len(small) < len(rows) else {}
        results = [small.get(address) or sizes.get(address) for address in addresses]
        # Each caller changes its own copy.
        return results if len(set(addresses)) == len(results) else list(map(copy, results))

    async def read(self, addresses: Sequence[int], claim: Claim, max_bytes: int) -> Sequence[SharedDelivery | None]:
        results = await self._combined_reads(addresses)
        records = [None if isinstance(result, int) else result for result in results]
        if large := [(index, size) for index, size in enumerate(results) if isinstance(size, int)]:
            totals = list(accumulate(size for _, size in large))
            count = sum(total <= _MAX_RECEIVE_BYTES for total in totals) or 1
            await self._budget.reserve(totals[count - 1])
            large_records = await super().read([addresses[index] for index, _ in large[:count]], claim, 1 << 40)
            for (index, _), record in zip(large, large_records, strict=False):
                records[index] = record
            if count < len(large):
                del records[large[count][0] :]
        for record in records:
            if record is not None:
                record.claim = claim
        return records

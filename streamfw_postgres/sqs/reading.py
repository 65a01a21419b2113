"""A log table, opened for many small receives."""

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
from streamfw.features.sqs.budget import SMALL, Budget
from streamfw_postgres.log.reading import OpenLog
from streamfw_postgres.log.table import LogTable

_BYTES: Final = 16 << 20  # of one receive, unless its first record is larger
# $1 log, $2 addresses. A large record has only its size. The subquery keeps the generic plan, as in `OpenLog`.
# A record beyond the retention is gone, although the log is trimmed only once in a while.
_READ: Final = f"""
select address, date_part('epoch', published_at), message_id, key,
  case when size <= {SMALL // 10} then headers end, case when size <= {SMALL // 10} then body end, size
from {{schema}}.log_record, lateral (select octet_length(body) + coalesce(octet_length(headers), 0) as size) s
where log = $1 and address = any((select $2::text::bigint[])::bigint[]) and stored_at > (
  select case when keep < 1e10 then now() - keep * interval '1 s' else '-infinity' end
  from {{schema}}.log where id = $1)"""


class QueueLog(OpenLog):
    """Concurrent receives share the statement that reads their small records. Large ones wait for the `budget`."""

    def __init__(self, table: LogTable, start: Position, budget: Budget) -> None:
        super().__init__(table, start)
        self._reads = Combined(self._read_small)
        self._budget = budget

    async def _read_small(self, addresses: Sequence[int]) -> list[SharedDelivery | int | None]:
        rows = await self.table.fetch(_READ, f"{{{','.join(map(str, addresses))}}}")
        small = self._deliveries(cast("list[Record]", [row[:6] for row in rows]), Claim(0, 0.0))
        sizes = {row[0]: row[6] for row in rows} if len(small) < len(rows) else {}
        found = [small.get(address) or sizes.get(address) for address in addresses]
        return found if len(set(addresses)) == len(found) else list(map(copy, found))  # each caller changes its own

    async def read(self, addresses: Sequence[int], claim: Claim, max_bytes: int) -> Sequence[SharedDelivery | None]:
        found = await self._reads(addresses)
        records = [None if isinstance(one, int) else one for one in found]
        if large := [(place, one) for place, one in enumerate(found) if isinstance(one, int)]:
            totals = list(accumulate(size for _, size in large))
            count = sum(total <= _BYTES for total in totals) or 1
            await self._budget.take(totals[count - 1])
            read = await super().read([addresses[place] for place, _ in large[:count]], claim, 1 << 40)
            for (place, _), one in zip(large, read, strict=False):
                records[place] = one
            if count < len(large):
                del records[large[count][0] :]
        for one in records:
            if one is not None:
                one.claim = claim
        return records

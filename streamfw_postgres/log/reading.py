"""A log table, opened for one reader."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from typing import Final

import asyncpg
import msgspec

from streamfw.broker import Position
from streamfw.brokerkit.leases.rows import Claim
from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.logs import OFFSET_BITS, ONLY_FOR, ReadableLog, Scan, SharedDelivery, Survey
from streamfw.contracts.supervisor import DONE, Pause, Supervisor
from streamfw.errors import BrokerError, BrokerRefused
from streamfw_postgres.schema import headers

from .table import LogTable

log = logging.getLogger("streamfw.postgres")

_ONLY_FOR: Final = ONLY_FOR.encode()
_SURVEY = "call {schema}.log_survey($1, $2, $3, null, null, null, null, null, null)"
_HASHES = "select {schema}.log_hashes($1, $2, $3)"
_FIND = "select {schema}.log_find($1, $2)"
# $1 log, $2 addresses, $3 the size up to which bodies come at once. The subquery hides the length of the array, so
# the server keeps its generic plan.
_READ = """
select address, date_part('epoch', published_at), message_id, key, headers,
  case when octet_length(body) <= $3::bigint then body end
from {schema}.log_record where log = $1 and address = any((select $2::text::bigint[])::bigint[])"""
_SIZES = "select address, octet_length(body) from {schema}.log_record where log = $1 and address = any($2::bigint[])"
_PENDING = """
select count(*) filter (where ready), count(*) filter (where not ready),
  coalesce(date_part('epoch', now() - min(since) filter (where ready)), 0)
from {schema}.log l cross join lateral (
  select true as ready, created_at as since from {schema}.message where consumer = l.intake and run_at is null union all
  select run_at <= now(), greatest(created_at, run_at) from {schema}.message
  where consumer = l.intake and run_at is not null) m
where l.id = $1"""


def _literal(numbers: Sequence[int]) -> str:
    """Return an array as text, because asyncpg checks each element of a list for being another list."""
    return f"{{{msgspec.json.encode(numbers)[1:-1].decode()}}}"


class LogDelivery(SharedDelivery, gc=False, kw_only=True):
    """A record of a log table."""

    decode_headers = staticmethod(headers.decode)


class OpenLog(ReadableLog):
    """See `ReadableLog`. It also applies the log's retention. `start`: where a new group begins."""

    def __init__(self, table: LogTable, start: Position = "earliest", owner: Supervisor | None = None) -> None:
        self.table = table
        self.start = start
        self.name = table.name
        self.identity = table.identity
        self.epoch = table.identity
        self._unwatch: Callable[[], None] | None = None
        self._trimmed = asyncio.get_running_loop().time() - 55.0
        self._tasks = Supervisor(owner)
        self._trouble = Trouble(log, f"applying the retention of log {self.name!r}")

    def watch(self, grown: Callable[[], None]) -> None:
        self._unwatch = self.table.host.watch(self.name, grown, self.table.intake)

    async def survey(self, positions: Mapping[int, int], epoch: str, most: int) -> Survey:
        places = [positions.get(partition, 0) for partition in range(self.table.partitions)]
        ((starts, ends, hashes, due, paused, keep),) = await self.table.fetch(_SURVEY, places, most)
        survey = Survey(list(zip(starts, ends, strict=True)), paused=paused)
        for first, some in zip(map(max, starts, places), hashes, strict=True):
            if some:
                survey.scans.append(Scan(first, first + len(some) // 8, some))
        if due is not None:  # rows that are due and did not move are locked
            survey.due = due if due > 0 or survey.scans else 0.05
        if self._unwatch is None:
            return survey
        if not epoch:
            try:
                survey.restart = (self.identity, await self.locate(self.start))
            except ValueError as error:
                raise BrokerRefused(f"Log(start={self.start!r}): {error}") from None
        now = asyncio.get_running_loop().time()
        if now > self._trimmed + min(60.0, (keep or 600.0) / 10):
            self._trimmed = now
            self._tasks.repeat(f"applying the retention of log {self.name!r}", self._trim)
        return survey

    async def _trim(self) -> Pause:
        try:
            await self.table.trim()
            self._trouble.worked()
        except BrokerError as error:
            self._trouble.failed(error)
        return DONE

    async def stored_after(self, moment: float) -> list[int]:
        return list((await self.table.fetch(_FIND, datetime.fromtimestamp(moment, UTC)))[0][0])

    async def rescan(self, first: int, end: int) -> Scan:
        return Scan(first, end, (await self.table.fetch(_HASHES, first, end))[0][0])

    async def read(self, addresses: Sequence[int], claim: Claim, max_bytes: int) -> Sequence[SharedDelivery | None]:
        share = max_bytes // len(addresses) if len(addresses) > 1 else 1 << 31
        rows = await self.table.fetch(_READ, _literal(addresses), share)
        found = self._deliveries(rows, claim)
        if len(found) < len(rows):
            sizes = {address: size for address, size in await self.table.fetch(_SIZES, addresses)}  # noqa: C416
            for count, address in enumerate(addresses):
                max_bytes -= sizes.get(address, 0)
                if max_bytes < 0 and count:
                    addresses = addresses[:count]
                    break
            large = [address for address in addresses if address not in found]
            found |= self._deliveries(await self.table.fetch(_READ, _literal(large), 1 << 31), claim)
        return list(map(found.get, addresses))

    def _deliveries(self, rows: list[asyncpg.Record], claim: Claim) -> dict[int, LogDelivery]:
        name = self.name
        return {
            address: LogDelivery(
                name=name, body=body, message_id=message_id, key=key, timestamp=at, raw_headers=raw,
                may_ask=raw is not None and (headers.ASKING in raw or _ONLY_FOR in raw), id=address, claim=claim,
            )
            for address, at, message_id, key, raw, body in rows
            if body is not None
        }  # fmt: skip

    async def locate(self, to: Position) -> list[int]:
        before = None
        while True:  # the intake may hold more than one statement moves
            ((starts, ends, _, due, _, _),) = await self.table.fetch(_SURVEY, None, 1)
            if to == "earliest" or due != 0 or ends == before:
                break
            before = ends
        if isinstance(to, datetime):
            return list((await self.table.fetch(_FIND, to))[0][0])
        if isinstance(to, str):
            return list(starts if to == "earliest" else ends)
        if unknown := sorted(to.keys() - range(len(starts))):
            raise ValueError(f"log {self.name!r} has the partitions 0 to {len(starts) - 1}, and not {unknown[0]}")
        return [min(ends[part], max(starts[part], (part << OFFSET_BITS) + offset)) for part, offset in to.items()]

    async def pending(self) -> tuple[int, int, float]:
        ((ready, delayed, age),) = await self.table.fetch(_PENDING)
        return ready, delayed, age

    async def close(self) -> None:
        if self._unwatch is not None:
            self._unwatch()
        await self._tasks.close()

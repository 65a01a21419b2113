"""Sends the statements for a service's table, and makes deliveries of its rows."""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from copy import copy
from functools import cached_property
from typing import Any, Final, Self, cast

import asyncpg

from streamfw.broker import Subscription
from streamfw.brokerkit.failover import Moves
from streamfw.brokerkit.leases.rows import Claim, RowId
from streamfw.brokerkit.leases.table import BACK, DEAD, DONE, Ending, Failure, letter_headers
from streamfw.brokerkit.own_tables.letters import ROW, ROW_OF
from streamfw.brokerkit.own_tables.rows import (
    PENDING,
    FencedRows,
    Obstructed,
    Spared,
    StillPending,
    TableRow,
    attempts_after,
    recoveries,
)
from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable
from streamfw.outcome import ACK
from streamfw_postgres.consume.late_claims import ClaimDeadlines
from streamfw_postgres.errors import MIGRATE, is_locked
from streamfw_postgres.schema import headers
from streamfw_postgres.schema.headers import ASKING
from streamfw_postgres.sessions.dedicated import Cut, DedicatedConnection

from .claims import ClaimSql
from .endings import EndSql, reason_of
from .obstacles import Obstacles, is_of_a_row
from .sql import HELD, TableSql

_CHANGED: Final = "the table or its SQL has changed: start the app again, which checks them"
_NO_COLUMN: Final = "42703"
_AGAIN: Final = 10  # one ordered claim of so many begins at the first key
_NO_LETTER: Final = (None, None, None, None)  # see `OwnRows._letters`
Take = Callable[[bool | None, tuple[object, ...]], Awaitable[list[asyncpg.Record]]]
"""Claims with the parameters of `claims`: by key (True), rows without a key (False), or without order (None)."""


class OwnRow(TableRow, gc=False, kw_only=True):
    """A claimed row. `lock`: its advisory lock, in that form. `written`: its outcome is stored."""

    lock: int | None = None
    written: bool = False

    decode_headers = staticmethod(headers.decode)


class OwnRows(FencedRows):
    """See `Rows`. It claims by lease. `role` settles, `reading` claims, and `renewing` does nothing else.
    `read_columns` returns the columns of the body as they are now."""

    log = logging.getLogger("streamfw.postgres")

    def __init__(
        self,
        sql: TableSql,
        columns: Mapping[str, str],
        read_columns: Callable[[], Awaitable[Mapping[str, str]]],
        subscription: Subscription,
        roles: tuple[DedicatedConnection, DedicatedConnection, DedicatedConnection],
        schema: str,
        ensure_queue: str,
        lease: float,
        poll: float,
    ) -> None:
        table = sql.table
        dead_letter = subscription.dead_letter
        super().__init__(by_time=table.token is None)
        self.sql = sql
        self._subscription = subscription
        self._lease = lease
        self._poll = poll
        self.role, self._reading, self._renewing = roles
        self.claims = ClaimSql(sql, columns, subscription.retries_hold_key)
        self._clock_ahead = -math.inf  # the server's clock minus the monotonic one, or a little less
        copies = dead_letter is not None and table.copies
        self.ends = EndSql(sql, (schema, dead_letter) if copies and dead_letter else None)
        self._obstacles = Obstacles(self._reading, sql, self.claims, self.ends)
        self._ensure_queue = ensure_queue
        self._ordered = subscription.ordered_by is not None
        self._after_key: str | None = None
        self._turn = 0
        self.sends_held = False
        """Whether the fence `HELD` is needed and true on this connection."""
        self._read_columns = read_columns
        self.moves = Moves()

    def on(self, role: DedicatedConnection) -> Self:
        """Return the same statements on the connection that has the locks of the rows."""
        other = copy(self)
        other.sends_held = bool(self.sql.table.where and (self.sql.table.on_done or self.sql.table.on_dead))
        other.role = role
        other._reading = role
        other._renewing = role
        return other

    # -- claiming

    async def claim(self, want: int, inline: int, claim: Claim, spared: Spared) -> list[TableRow]:
        """See `Rows.claim`."""
        sent = time.monotonic()
        records = await self.records(self._lease_some, want, inline, claim, spared)
        rows = self.delivered(records, claim)
        self.fence(rows, claim, [record[8] for record in records], sent)
        return rows

    @cached_property
    def _deadlines(self) -> ClaimDeadlines:
        return ClaimDeadlines(self._reading, self._lease)

    async def _lease_some(self, by_key: bool | None, values: tuple[object, ...]) -> list[asyncpg.Record]:
        claims = self.claims
        if by_key not in claims.built:
            claims.built[by_key] = (claims.leased_by_key() if by_key else claims.leased(by_key is not None),)
        return await self._deadlines.fetch(claims.built[by_key][0], *values)

    async def _follow(self, error: BrokerRefused, columns: Mapping[str, str]) -> None:
        """Raise `BrokerUnavailable` if a statement with these `columns` has failed only because a migration has removed
        one that the handler can do without. The next statement has the new ones."""
        if getattr(error.__cause__, "sqlstate", None) == _NO_COLUMN and (new := await self._read_columns()) != columns:
            self.claims.use(new)
            raise BrokerUnavailable(f"Postgres: the columns of {self.sql.table.table!r} have changed") from error

    async def records(self, take: Take, want: int, inline: int, claim: Claim, spared: Spared) -> list[asyncpg.Record]:
        """Claim by `take`. An ordered claim continues behind the last key, so that each key has its turn."""
        keys = [key for key in spared.values() if key is not None]
        ids = self.sql.arrays(spared)

        async def some(by_key: bool | None, most: int, after: str | None = None) -> list[asyncpg.Record]:
            values = inline, claim.token, self._lease, after, keys, *ids
            columns = self.claims.columns
            try:
                return await take(by_key, (most, *values))
            except BrokerRefused as error:
                if not is_of_a_row(error):
                    await self._follow(error, columns)
                    raise BrokerRefused(str(error).replace(MIGRATE, _CHANGED)) from error.__cause__
                obstructed = Obstructed(str(error))
                obstructed.rows = await self._obstacles.before(by_key, most, values)
                if not obstructed.rows:
                    raise
                raise obstructed from error

        if not self._ordered:
            return await some(None, want)
        self._turn += 1
        keyless = self.sql.column("key").nullable
        first = await some(False, want) if keyless and self._turn % 2 else []
        if first:
            return first
        after = self._after_key if self._turn % _AGAIN else None
        records = await some(True, want, after)
        if not records and after is not None:
            records = await some(True, want)
        if records and self._turn % _AGAIN:
            self._after_key = records[-1][2]
        return records or (await some(False, want) if keyless and not self._turn % 2 else [])

    def delivered(self, records: Sequence[asyncpg.Record], claim: Claim) -> list[TableRow]:
        """Return the deliveries for the columns of `ClaimSql.read`."""
        name = self._subscription.name
        attempts = self._subscription.attempts
        table = self.sql.shape.name
        ordered = self._ordered
        moves = self.moves.count
        return [
            OwnRow(
                name=name, body=body, key=key, attempt=attempt, raw_headers=raw, claim=claim, lock=lock,
                id=tuple(i) if type(i) is list else i, lane=key if ordered else None,
                message_id=identity or f"{table}:{','.join(i) if type(i) is list else i}", local_id=not identity,
                timestamp=at if at and abs(at) != math.inf else 0.0, may_ask=raw is not None and ASKING in raw,
                recovered=recoveries(attempt, attempts) if expired else 0, moves=moves, due=due or 0.0, expired=expired,
                fault=None if rows == 1 else f"query= returns {'several rows' if rows else 'no row'} for it",
            )
            for i, attempt, key, raw, body, identity, at, rows, _, expired, lock, due in records
        ]  # fmt: skip

    async def next_due(self, since: float) -> float | None:
        """See `Rows.next_due`. Later times are found by the poll."""
        if not (sql := self.claims.next_due):
            return None
        now, seconds = await self._reading.row(sql, 2 * self._poll, since + self._clock_ahead)
        self._clock_ahead = now - time.monotonic()
        return cast("float | None", seconds)

    async def sizes(self, rows: Sequence[TableRow]) -> Mapping[RowId, int]:
        return await self._of_bodies(self.claims.sizes, rows)

    async def bodies(self, rows: Sequence[TableRow]) -> Mapping[RowId, bytes]:
        return await self._of_bodies(self.claims.bodies, rows)

    async def _of_bodies(self, sql: str, rows: Sequence[TableRow]) -> dict[RowId, Any]:
        columns = self.claims.columns
        try:
            records = await self._reading.fetch(sql, *self.sql.arrays([row.id for row in rows]))
        except BrokerRefused as error:
            await self._follow(error, columns)
            raise
        return self._by_id(records)

    def _by_id(self, records: Sequence[asyncpg.Record]) -> dict[RowId, Any]:
        return dict(zip(self.sql.row_ids([record[0] for record in records]), [r[-1] for r in records], strict=True))

    # -- holding

    def _fenced(self, rows: Sequence[TableRow], *more: Sequence[object]) -> list[Sequence[object]]:
        """Return the arrays of ids, fences and `more`. A row with several fences is in them several times.

        ``unnest`` fills a short array up with nulls, which saves encoding them.
        """
        if not any([row.fences for row in rows]):  # noqa: C419 - a generator would cost a call per row
            own = cast("Sequence[OwnRow]", rows if self.sends_held else ())
            held = [None if row.lost or row.written else HELD for row in own]
            return [*self.sql.arrays([row.id for row in rows]), held, *more]
        places = [(place, fence) for place, row in enumerate(rows) for fence in row.fences or (None,)]
        if len(places) > len(rows):
            rows = [rows[at] for at, _ in places]
            more = tuple([[one[at] for at, _ in places] for one in more])
        return [*self.sql.arrays([row.id for row in rows]), [fence for _, fence in places], *more]

    async def _ids(self, role: DedicatedConnection, sql: str, rows: Sequence[TableRow]) -> Collection[RowId]:
        return self._by_id(await role.fetch(sql, *self._fenced(rows))) if rows else ()

    async def _renew(self, rows: Sequence[TableRow], untils: Sequence[int]) -> Collection[RowId]:
        if self.sql.table.leased_until is None:
            return self._by_id(await self._renewing.fetch("select where false"))
        values = self._fenced(rows, untils or [None] * len(rows))
        return self._by_id(await self._renewing.fetch(self.ends.renew(self._lease), *values, timeout=self._lease / 4))

    async def lease(self, rows: Sequence[TableRow]) -> None:
        """Lease rows that this connection has locked."""
        claim = rows[0].claim
        sent = time.monotonic()
        values = *self.sql.arrays([row.id for row in rows]), [row.attempt for row in rows], claim.token
        untils = self._by_id(await self.role.fetch(self.ends.lease(self._lease), *values))
        self.fence(rows, claim, [untils.get(row.id, 0) for row in rows], sent)

    async def ours(self, rows: Sequence[TableRow]) -> Collection[RowId]:
        return await self._ids(self.role, self.ends.ours, rows)

    async def existing(self, rows: Sequence[TableRow]) -> Collection[RowId]:
        return await self._ids(self.role, self.ends.existing, rows)

    async def unlocked(self, rows: Sequence[TableRow]) -> Collection[RowId]:
        return await self._ids(self.role, self.ends.unlocked, rows)

    async def store_attempts(self, rows: Sequence[TableRow]) -> None:
        """See `LeaseTable.store_attempts`. Only a lease counts the attempt that has begun."""
        if self.sql.table.attempts is not None:
            attempts = [row.attempt - (not row.fences) for row in rows]
            await self.role.count(self.ends.store_attempts(), *self._fenced(rows, attempts))

    # -- settling

    async def _of_this_server(self, rows: Sequence[TableRow]) -> Sequence[TableRow]:
        """Return the rows except for those without a fence that were claimed from another server."""
        if not all([row.fences for row in rows]):  # noqa: C419 - a generator would cost a call per row
            await self.role.connect()  # a new connection finds the move
        if not (moves := self.moves.count):
            return rows
        return [row for row in rows if row.fences or row.moves == moves]

    async def _finish(self, rows: Sequence[TableRow]) -> int:
        if self.ends.hook(DONE):
            return len(await self._write([Ending(row, DONE, 0.0, ACK) for row in rows], None))
        rows = await self._of_this_server(rows)
        counted = self.sql.table.attempts is not None
        values = self._fenced(rows, [row.attempt for row in rows]) if counted else [*self._fenced(rows), []]
        count = await self.role.count(self.ends.finish, *values)
        if count < len(rows):
            await self._refuse_stuck(rows)
        return count

    async def _refuse_stuck(self, rows: Sequence[TableRow]) -> None:
        if self.sql.shape.has_triggers and await self._ids(self.role, self.ends.stuck, rows):
            raise StillPending(PENDING)

    async def _write(self, endings: Sequence[Ending[TableRow]], timeout: float | None) -> Collection[RowId]:
        unchanged = {one.row.id for one in endings if one.kind == BACK and not one.row.fences}
        if not (endings := [one for one in endings if one.row.id not in unchanged]):
            return unchanged
        here = set(map(id, await self._of_this_server([one.row for one in endings])))
        if not (endings := [one for one in endings if id(one.row) in here]):
            return unchanged
        done = await self._send_endings(endings, timeout)
        if self.sends_held:
            for one in endings:
                cast(OwnRow, one.row).written |= one.row.id in done
        await self._refuse_stuck([one.row for one in endings if one.row.id not in done])
        return unchanged.union(done)

    async def _values_of(self, endings: Sequence[Ending[TableRow]]) -> list[Sequence[object]]:
        """Return the arrays for `EndSql.write`."""
        letters = await self._letters([one for one in endings if one.kind == DEAD and self.ends.copies])
        outcomes = []
        for one in endings:
            stays_suspect = one.kind == BACK and one.row.recovered > 0
            letter = letters.get(one.row.id, _NO_LETTER)
            outcomes += [(attempts_after(one), one.kind, one.after, stays_suspect, reason_of(one), *letter)]
        return self._fenced([one.row for one in endings], *zip(*outcomes, strict=True))

    async def _send_endings(self, endings: Sequence[Ending[TableRow]], timeout: float | None) -> Collection[RowId]:
        """Write endings, in one transaction with the service's statements. Return the ids of rows that were ours."""
        values = await self._values_of(endings)

        async def with_hooks(connection: asyncpg.Connection) -> Collection[RowId]:
            ours = self._by_id(await connection.fetch(self.ends.write, *values))
            if script := self.ends.hooks([one for one in endings if one.row.id in ours]):
                await connection.execute(";".join(script))
            return ours

        if any(self.ends.hook(one.kind) for one in endings):
            return await self.role.atomically(with_hooks, timeout)
        return self._by_id(await self.role.fetch(self.ends.write, *values, timeout=timeout))

    async def _letters(self, endings: Sequence[Ending[TableRow]]) -> dict[RowId, tuple[object, ...]]:
        """Return message id, key, headers and body of the dead letter for each row."""
        if not endings:
            return {}
        await self.role.fetch(self._ensure_queue, self._subscription.dead_letter)
        whole = self._by_id(await self.role.fetch(self.ends.as_json, *self._fenced([one.row for one in endings])))
        letters: dict[RowId, tuple[object, ...]] = {}
        for row, _, _, outcome in endings:
            told = letter_headers(row, outcome, self._subscription.group, self._subscription.dead_letter)
            told = told.merged({ROW: whole.get(row.id, ""), ROW_OF: row.name})
            letters[row.id] = row.message_id, row.key, headers.encode(told), row.body or b""
        return letters

    def failure(self, error: BrokerError) -> Failure | None:
        """See `Table.failure`."""
        if isinstance(error, BrokerRefused):
            return "refused" if is_of_a_row(error) else None
        if isinstance(error.__cause__, asyncpg.QueryCanceledError) and not isinstance(error, Cut):
            return "slow"
        return "cut" if isinstance(error, Cut) else "locked" if is_locked(error) else None

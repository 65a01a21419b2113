"""Changes the number of shards. `handover` has the readers' part.

Theory of operation
    First, further slots are created, with filters that select no row. Then one transaction replaces all filters, marks
    its place in the log, and carries the records of the slots and copies over. Until it commits, nothing has changed
    for the readers, so the command may be killed anywhere. The next run drops the slots that have never got a change.

    That transaction locks out the tables' writers while it commits. The server caches filters per slot, so for a
    transaction that wrote on both sides of the commit, two slots could each leave a change to the other one.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from functools import partial
from typing import Final

import asyncpg
import msgspec

from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable
from streamfw_postgres.errors import is_locked
from streamfw_postgres.schema.identifiers import placed, quoted

from .change import COPY_PREFIX, MOST_SHARDS, LogSource, Wal
from .continuity import carry_over, forget
from .copying import ORIGIN_SQL, WRITERS_SQL
from .gaps import gap_sentence, read_gaps
from .handover import former_slots, mark_of, surplus_plan
from .plans import LogServer, SlotPlan
from .publications import check_number, number_of, redivide, selects_nothing, subscribed
from .setup import DROP_SLOT_SQL, create, needs_of, plans_of, read_slots
from .slot_records import SlotRecords
from .table_copies import USABLE_SQL

log = logging.getLogger("streamfw.postgres")
_PATIENCE: Final = 600.0  # seconds for open transactions
_SLOW: Final = 5.0  # seconds of that until a warning
_LOOK: Final = 0.1  # seconds between two looks at them
# Milliseconds that writers may queue behind our lock. Below the usual deadlock_timeout, so that none of them fails.
_FIRST_TRY = 50
_LONGEST_TRY = 800
_ALONE: Final = "select pg_try_advisory_lock(7377, 22434)"
_PUBLICATIONS: Final = "select pubname::text from pg_publication where pubname = any($1::text[])"
_FORGET: Final = "delete from {schema}.shard_handover where slot = any($1::text[])"
# $1 the old slots, $2 the new number.
_NOTE: Final = """
insert into {schema}.shard_handover (slot, first_slot, shard, shards, system, position)
select slot, ($1::text[])[1], place - 1, $2, (select system_identifier from pg_control_system()),
  (select pg_current_wal_insert_lsn())
from unnest($1::text[]) with ordinality s (slot, place)"""
_MARK: Final = "select pg_logical_emit_message(true, $1, $2::text)"
# $1 slots, $2 table.
_COPIES: Final = """
select slot, finished, origin from {schema}.table_copy where slot = any($1::text[]) and table_name = $2 for update"""
_DROP_COPIES: Final = "delete from {schema}.table_copy where slot = any($1::text[])"
# $1 slot, $2 table, $3 origin, $4 the first slot.
_CARRY_COPY: Final = """
insert into {schema}.table_copy
select new.* from {schema}.table_copy c, jsonb_populate_record(c,
  jsonb_build_object('slot', $1::text, 'origin', $3::text, 'slot_seen_at', pg_current_wal_insert_lsn())) new
where c.slot = $4 and c.table_name = $2
on conflict (slot, table_name) do update set origin = excluded.origin"""


async def reshard(server: LogServer, sources: Sequence[tuple[LogSource, str]]) -> list[str]:
    """Give the slots of these sources, with their groups, the number of shards that they ask for. Return the SQL.
    `server.primary` keeps a lock until it is closed. Raises `BrokerError`."""
    if not await server.primary.value(_ALONE):
        raise BrokerRefused("Postgres: another command is changing a number of shards: wait for it, and try again")
    steps: list[str] = []
    for first in plans_of(sources):
        if first.shard == 0 and first.tables and first.publication == first.slot:
            wal, group = next(one for one in sources if one[0].slot_of(one[1]) == first.slot)
            steps += await _Resharding(server, first, [wal.slot_of(group, at) for at in range(MOST_SHARDS)]).run()
    return steps


class _Resharding:
    """The change for one set of shards. `first`: the app's plan of its first one. `slots`: the names of all possible
    ones."""

    def __init__(self, server: LogServer, first: SlotPlan, slots: list[str]) -> None:
        self._server = server
        self._first = first
        self._slots = slots
        self._steps: list[str] = []

    async def run(self) -> list[str]:
        server = self._server
        first = self._first
        count = await server.primary.run(partial(number_of, first.slot))
        if count is None:
            if first.shards > 1 and await read_slots(server.reader, first.slot):
                raise self._refused("it has no publication of its own name with a table")
            return []
        unread = [old.slot for old in await former_slots(server, first.slot) if not old.passed]
        if unread and count != first.shards:
            raise self._refused(
                f"the last change has not ended. Run the app with shards={count} until it has read {', '.join(unread)}"
            )
        await self._drop_unused(count, unread)
        if count != first.shards:
            await self._prepare(count)
            await self._switch_between_writers(count)
        return self._steps

    def _refused(self, reason: str) -> BrokerRefused:
        return BrokerRefused(f"Postgres: slot {self._first.slot!r} cannot get shards={self._first.shards}: {reason}")

    def _plans(self, count: int, slots: int) -> list[SlotPlan]:
        """Return the plans of so many slots, for `count` shards."""
        sources = tuple(
            msgspec.structs.replace(one, shards=count) if isinstance(one, Wal) else one for one in self._first.sources
        )
        plans = [SlotPlan(name, name, sources, at, count) for at, name in enumerate(self._slots[:count])]
        return plans + [surplus_plan(plans[0], self._slots[at], at) for at in range(count, slots)]

    async def _drop_unused(self, count: int, unread: Sequence[str]) -> None:
        """Drop what earlier runs have left beyond the shards, unless changes wait there."""
        server = self._server
        names = [name for name in self._slots[count:] if name not in unread]
        await server.primary.fetch(placed(_FORGET, server.schema), names)
        for (name,) in await server.primary.fetch(_PUBLICATIONS, names):
            if not await server.primary.run(partial(selects_nothing, name)):
                continue
            if await read_slots(server.reader, name):
                await server.reader.fetch(DROP_SLOT_SQL, name)
                self._steps.append(DROP_SLOT_SQL.replace("$1", f"'{name}'"))
            await forget(server, name)
            await server.primary.fetch(statement := f"drop publication if exists {quoted(name)}")
            self._steps.append(statement)

    async def _prepare(self, count: int) -> None:
        """Check the slots that exist, and create the further ones."""
        server = self._server
        found = await needs_of(server, self._plans(count, self._first.shards))
        for needs in found:
            name = needs.plan.slot
            publication = needs.publication
            if needs.plan.is_surplus:
                if publication.exists or needs.slot is None:
                    raise self._refused(f"a slot or publication {name!r} is used for something else")
            elif not publication.ours:
                raise self._refused(f"publication {name!r} is your own, and streamfw never alters that")
            elif not needs.ready:
                raise self._refused(f"slot {name!r} is missing. Start the app with shards={count} first")
            elif publication.entries.keys() != publication.tables.keys():
                raise self._refused(
                    f"publication {name!r} has other tables than the app. Change the tables and the number one after "
                    "the other"
                )
        await server.primary.atomically(partial(self._copied, count))
        for needs in found:
            if needs.plan.is_surplus:
                await forget(server, needs.plan.slot)
            await create(server, needs)
            self._steps += needs.statements
            if gaps := await read_gaps(SlotRecords(server.primary, server.schema), needs.plan.slot):
                raise self._refused(gap_sentence(gaps))

    async def _copied(self, count: int, sql: asyncpg.Connection) -> list[Wal]:
        """Return the tables that all shards have copied. Raises `BrokerRefused` if a copy is under way."""
        schema = self._server.schema
        tables = list[Wal]()
        if not await sql.fetchval(USABLE_SQL, schema):
            return tables
        for source in self._first.tables:
            copies = await sql.fetch(placed(_COPIES, schema), self._slots[:count], source.table)
            finished = 0
            for copy in copies:
                finished += copy["finished"] and copy["origin"] in (None, await _origin(sql, copy["slot"], source))
            if finished == count:
                tables.append(source)
            elif copies and source.snapshot:
                raise self._refused(
                    f"table {source.table!r} is being copied. Let the app finish that with shards={count} first"
                )
        return tables

    async def _switch_between_writers(self, count: int) -> None:
        deadline = time.monotonic() + _PATIENCE
        milliseconds = _FIRST_TRY
        while True:
            await self._await_writers(deadline)
            try:
                self._steps += await self._server.primary.atomically(partial(self._switch, count, milliseconds))
                return
            except BrokerError as error:
                if not is_locked(error) or time.monotonic() > deadline:
                    raise
            await asyncio.sleep(max(_LOOK, 4 * milliseconds / 1000))
            milliseconds = min(2 * milliseconds, _LONGEST_TRY)

    async def _await_writers(self, deadline: float) -> None:
        """Wait without a lock for the transactions that write now, so that a long one delays no other writer."""
        primary = self._server.primary
        warn_at = time.monotonic() + _SLOW
        tables = await primary.run(partial(subscribed, self._first))

        async def writers() -> set[tuple[str, int]]:
            return {(row[0], row[1]) for oid in tables for row in await primary.fetch(WRITERS_SQL, oid)}

        waiting = await writers()
        while waiting := waiting & await writers():
            text = f"transactions that write to its tables (pids {[pid for _, pid in waiting]})"
            if time.monotonic() > deadline:
                raise BrokerUnavailable(f"Postgres: slot {self._first.slot!r} keeps its shards: end the {text}")
            if time.monotonic() > warn_at:
                log.warning("the new number of shards of %s waits for %s", self._first.slot, text)
                warn_at = deadline
            await asyncio.sleep(_LOOK)

    async def _switch(self, count: int, milliseconds: int, sql: asyncpg.Connection) -> list[str]:
        """Make the change, in the open transaction. Return the SQL for the publications."""
        first = self._first
        schema = self._server.schema
        statements = []
        tables = ", ".join(".".join(map(quoted, source.place)) for source in first.tables)
        # Writers pass this lock. Waiting for it makes autovacuum give way.
        await sql.execute(f"lock table {tables} in share update exclusive mode")
        await check_number(first.slot, count, sql)
        copied = await self._copied(count, sql)
        for plan in self._plans(first.shards, count):
            statements += await redivide(plan, sql)
            await carry_over(sql, schema, plan)
        if copied:
            await sql.execute(placed(_DROP_COPIES, schema), self._slots[min(count, first.shards) :])
        for source in copied:
            for slot in self._slots[: first.shards]:
                origin = await _origin(sql, slot, source)
                await sql.execute(placed(_CARRY_COPY, schema), slot, source.table, origin, first.slot)
        await sql.execute(placed(_FORGET, schema), self._slots)
        await sql.execute(f"set local lock_timeout = {milliseconds}; lock table {tables} in share mode")
        await sql.execute(placed(_NOTE, schema), self._slots[:count], first.shards)
        await sql.execute(_MARK, COPY_PREFIX, mark_of(first.slot))
        return statements


async def _origin(sql: asyncpg.Connection, slot: str, source: Wal) -> str:
    return str((await sql.fetch(ORIGIN_SQL, slot, *source.place))[0][1])

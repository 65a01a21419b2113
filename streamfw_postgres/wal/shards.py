"""Divides the changes of a table into shards, and the shards among processes.

Theory of operation
    Each shard has a slot and a publication. The publication's filter selects the rows whose primary key has a certain
    remainder, so the server sends each change to one shard only. An update that moves a row to another shard arrives as
    a delete in one and an insert in the other.

    Each process holds a shared advisory lock, which the server releases when the process dies. So all of them can count
    each other. A process reads as many shards as there are for each, and gives up one when there are more processes.
    This only balances the work.

    The process that reads a slot also has an exclusive lock for it. If only its connection for the log is lost, it
    still handles the changes that are here, and reads on. Nobody else begins meanwhile, or later changes could be
    handled before them.

    A cancelled statement may still lock or unlock a shard. A lock that the process does not know of would keep the
    shard from all other processes. So after an interrupted statement, the next call first unlocks the shard.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections import defaultdict
from typing import Final

import asyncpg

from streamfw.errors import BrokerError, BrokerRefused
from streamfw_postgres.schema.identifiers import quoted
from streamfw_postgres.sessions.dedicated import DedicatedConnection

_SPACE: Final = 0x57A1  # our first number of two in the advisory locks
_LOOK: Final = 0.5  # seconds between two looks at the other processes
_OWN: Final = "select pg_try_advisory_lock($1, $2)"
_DISOWN: Final = "select pg_advisory_unlock($1, $2)"
_JOIN: Final = "select pg_advisory_lock_shared($1, $2)"
_MEMBERS: Final = """
select distinct pid from pg_locks where locktype = 'advisory' and granted and objsubid = 2
and database = (select oid from pg_database where datname = current_database())
and classid = $1::bigint::oid and objid = ($2::bigint & 4294967295)::oid order by pid"""
# $1 schema, $2 table. The columns of the primary key with the function that hashes them. Only these functions are
# allowed in a publication's filter.
_KEY: Final = """
select a.attname::text, format_type(a.atttypid, null), (
  select p.proname::text from pg_opclass o join pg_am m on m.oid = o.opcmethod and m.amname = 'hash'
  join pg_amproc f on f.amprocfamily = o.opcfamily and f.amproclefttype = o.opcintype and f.amprocnum = 2
  join pg_proc p on p.oid = f.amproc and p.proargtypes[0] = o.opcintype
  where o.opcdefault and o.opcintype = case b.oid when 'varchar'::regtype then 'text'::regtype else b.oid end)
from pg_namespace n join pg_class c on c.relnamespace = n.oid and c.relname = $2
join pg_index i on i.indrelid = c.oid and case when c.relreplident = 'i' then i.indisreplident else i.indisprimary end
join pg_attribute a on a.attrelid = c.oid and a.attnum = any(i.indkey[:i.indnkeyatts - 1])
join pg_type t on t.oid = a.atttypid join pg_type b on b.oid = coalesce(nullif(t.typbasetype, 0), t.oid)
where n.nspname = $1 order by array_position(i.indkey::int[], a.attnum::int)"""
_POSITIVE: Final = 2**63 - 1


async def filter_of(sql: asyncpg.Connection, place: tuple[str, str], shard: int, count: int) -> str:
    """Return the filter for the rows of a shard. Raises `BrokerRefused` for a table without a usable key."""
    name = ".".join(place)
    key = await sql.fetch(_KEY, *place)
    if not key:
        raise BrokerRefused(f"Postgres: table {name!r} has no primary key, which Wal(shards=) needs")
    hashes = []
    for number, (column, kind, function) in enumerate(key):
        if function is None:
            raise BrokerRefused(
                f"Postgres: the primary key of {name!r} has the type {kind}, which Wal(shards=) cannot divide: leave "
                "out shards="
            )
        hashes.append(f"{function}({quoted(column)}, {number})")
    return f"(({' # '.join(hashes)}) & {_POSITIVE}) % {count} = {shard}"


def modulus_of(expression: str) -> int | None:
    """Return the number of shards in a filter, as the server shows it. None if it is not ours."""
    # ((hashint4extended(id, '0'::bigint) & '9223372036854775807'::bigint) % '4'::bigint) = '1'::bigint
    _, found, rest = expression.partition(str(_POSITIVE))
    digits = "".join(one for one in rest.partition("%")[2].partition("=")[0].partition("::")[0] if one.isdigit())
    return int(digits) if found and digits else None


def remainder_of(expression: str) -> int:
    """Return the shard that a filter of ours selects."""
    return int("".join(filter(str.isdigit, expression.rpartition("=")[2])) or 0)


class Share:
    """The shards of one source that this process may read. `role`: its session has the lock, so the server has to end
    it when the process is suspended. `name`: the same in all processes. `count`: of shards."""

    def __init__(self, role: DedicatedConnection, name: str, count: int) -> None:
        self.role = role
        self._count = count
        self.name = name
        self._lock = _number(name)
        self._owned: dict[int, int] = {}  # the shards with an exclusive lock, and the session that has it
        self._unsure: set[int] = set()  # the shards that the session may have locked, besides those
        self._locking: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)  # one call at a time for each shard
        self._held: set[int] = set()
        self._pid = 0  # of the session with the lock
        self._most = count
        self._looked = -_LOOK
        self._looking = asyncio.Lock()
        self.connected: set[int] = set()
        """The shards whose logs this process receives now."""
        self.moving = asyncio.Lock()
        """Held while a shard is given up, because that stops all handlers of the source for a moment."""

    async def own(self, shard: int) -> bool:
        """Lock a shard, and keep the lock alive. Return whether it is ours. Raises `BrokerError`."""
        async with self._locking[shard]:
            if shard in self._owned:
                await self.role.fetch("select 1")  # the server ends a silent session
                if self._owned[shard] == self.role.pid:
                    return True
            await self._unlock(shard)  # a session that locks twice would have to unlock twice
            self._unsure.add(shard)
            if await self.role.value(_OWN, _SPACE + 1, _number(f"{self.name} {shard}")):
                self._owned[shard] = self.role.pid
            self._unsure.discard(shard)
            return shard in self._owned

    async def disown(self, shard: int) -> None:
        """Unlock a shard, because nothing of it is here any more. Raises `BrokerError`."""
        async with self._locking[shard]:
            await self._unlock(shard)

    async def _unlock(self, shard: int) -> None:
        if self._owned.pop(shard, None) == self.role.pid:
            self._unsure.add(shard)
        if shard in self._unsure:
            await self.role.fetch(_DISOWN, _SPACE + 1, _number(f"{self.name} {shard}"))
            self._unsure.discard(shard)

    @property
    def has_room(self) -> bool:
        """True if this process may read one more shard."""
        return len(self._held) < self._most

    def take(self, shard: int, beyond_share: bool) -> bool:
        """Return whether this process may read a shard that is free. `beyond_share`: also without room."""
        if shard not in self._held and not (self.has_room or beyond_share):
            return False
        self._held.add(shard)
        return True

    def leave(self, shard: int) -> None:
        """Note that this process does not read a shard."""
        self._held.discard(shard)

    async def exceeded(self, shard: int) -> None:
        """Wait until this process has to give up a shard. The first look comes only after `_LOOK` seconds."""
        if self._count == 1:
            await asyncio.Event().wait()
        while True:
            await asyncio.sleep(_LOOK)
            try:
                await self.look()
            except BrokerError:
                pass  # then nobody else can be seen
            if len(self._held) > self._most and shard == max(self._held):
                return

    async def look(self) -> None:
        """Count the processes, and make sure that this one is counted. Raises `BrokerError`."""
        async with self._looking:
            if self._count == 1 or time.monotonic() - self._looked < _LOOK:
                return
            members = [row[0] for row in await self.role.fetch(_MEMBERS, _SPACE, self._lock)]
            if self._pid != self.role.pid:
                await self.role.fetch(_JOIN, _SPACE, self._lock)
                self._pid = self.role.pid
                members = sorted({*members, self._pid})
            self._looked = time.monotonic()
            rank = members.index(self.role.pid)
            self._most = self._count // len(members) + (rank < self._count % len(members))


def _number(name: str) -> int:
    """Return the second number of an advisory lock."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:4], "big", signed=True)

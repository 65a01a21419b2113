"""A reader's part in a change of the number of shards. `resharding` has the command's part.

Theory of operation
    The server filters each change by the publication of its time. So the old slots still deliver what was committed
    before the command, with the same ids, and the keys move at one place of the log. A message marks that place in
    each slot. A reader waits there until all old slots have *passed* it, which means that their earlier changes are
    settled. So no change overtakes an earlier one of its key.

    A table says which slots have passed. Their positions would not do, because a crash or failover of the server takes
    each one back by another distance. A slot that has passed is moved forward again, or it would repeat old changes of
    keys whose later changes another slot does not repeat.

    A *surplus* slot belongs to no shard any more. The app reads it until it has passed, and then drops it. Its gaps
    go to the first shard, where they stay visible.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Sequence
from functools import partial
from typing import Final

import asyncpg
import msgspec

from streamfw.errors import BrokerRefused
from streamfw_postgres.schema.identifiers import placed, quoted
from streamfw_postgres.schema.migrations import Part

from .change import COPY_PREFIX, Wal
from .gaps import Gaps, accept_gaps, read_gaps
from .pgoutput import Event, LogicalMessage
from .plans import LogServer, SlotPlan
from .publications import check_number
from .setup import DROP_SLOT_SQL, Needs, needs_of
from .slot_records import SlotRecords

log = logging.getLogger("streamfw.postgres")
HANDOVERS: Final = Part.read("shards")
_READABLE: Final = """
select has_table_privilege(c.oid, 'select') and has_schema_privilege(n.oid, 'usage')
from pg_class c join pg_namespace n on n.oid = c.relnamespace
where n.nspname = $1 and c.relname = 'shard_handover'"""
_OLD_SLOTS: Final = """
select slot, shard, shards, system, position, passed from {schema}.shard_handover
where first_slot = $1 and slot in (select pubname from pg_publication) order by shard"""
_PASS: Final = "update {schema}.shard_handover set passed = true where slot = $1 and position <= $2"
# A commit is in the log before others can see it, and long before if it waits for a standby.
_UNSEEN: Final = "select true from pg_locks where transactionid::text = $1 and mode = 'ExclusiveLock' and granted"
_CONFIRMED: Final = "select confirmed_flush_lsn from pg_replication_slots where slot_name = $1"
_ADVANCE: Final = (
    "select pg_replication_slot_advance($1, $2) where $3 = (select system_identifier from pg_control_system())"
)


class Retired(Exception):
    """A surplus slot needs no reader any more."""


class FormerSlot(msgspec.Struct, frozen=True):
    """A row of the table ``shard_handover``. `shards`: the new number. `system`: whose log `position` is in."""

    slot: str
    shard: int
    shards: int
    system: int
    position: int
    passed: bool


def mark_of(first: str) -> str:
    """Return the content of the message that marks a change. `first`: the slot of the first shard."""
    return f"shards {first}"


async def former_slots(server: LogServer, first: str, needed: bool = False) -> list[FormerSlot]:
    """Return the slots from before the last change. `needed`: there has been one. Raises `BrokerError`."""
    readable = await server.primary.value(_READABLE, server.schema)
    if readable is False and needed:
        raise BrokerRefused(
            f"Postgres: the number of shards of slot {first!r} has changed: let the user select and update the table "
            f"{server.schema}.shard_handover"
        )
    if not readable:
        return []
    return [FormerSlot(*row) for row in await server.primary.fetch(placed(_OLD_SLOTS, server.schema), first)]


def surplus_plan(first: SlotPlan, slot: str, shard: int) -> SlotPlan:
    """Return the plan of a slot beyond the shards of `first`. It gets no new change, no truncation and no copy."""
    sources = [
        msgspec.structs.replace(one, shards=shard + 1, snapshot=False) if isinstance(one, Wal) else one
        for one in first.sources
    ]
    return SlotPlan(slot, slot, tuple(sources), shard, first.shards)


async def surplus_plans(server: LogServer, first: SlotPlan) -> list[SlotPlan]:
    """Return the plans of the surplus slots that have to be read or dropped. Raises `BrokerError`."""
    return [
        surplus_plan(first, old.slot, old.shard)
        for old in await former_slots(server, first.slot)
        if old.shard >= old.shards == first.shards
        and (not old.passed or await server.reader.fetch(_CONFIRMED, old.slot))
    ]


async def needs_with_surplus(server: LogServer, plans: Sequence[SlotPlan]) -> list[Needs]:
    """Return what these plans and their surplus slots lack. Raises what `needs_of` raises."""

    async def surplus() -> list[SlotPlan]:
        firsts = [plan for plan in plans if plan.shard == 0 and plan.tables]
        return [plan for first in firsts for plan in await surplus_plans(server, first)]

    before = await surplus()
    found = await needs_of(server, [*plans, *before])
    still = await surplus() if before else []  # a process may have dropped one meanwhile
    return [needs for needs in found if not needs.plan.is_surplus or needs.plan in still]


class Handover:
    """The changes of the number, for one reader. `first`: the slot of the first shard. Methods raise `BrokerError`,
    which is `BrokerRefused` if the app has an old number."""

    def __init__(self, server: LogServer, plan: SlotPlan, first: str) -> None:
        self._server = server
        self._plan = plan
        self._first = first
        self._mark = mark_of(first).encode()
        self._awaited: Sequence[str] = ()
        self.since: float | None = None
        """Since when the reader waits at the mark, in monotonic time."""
        self.finished = False
        """Whether this is a surplus slot that has passed."""

    def events_before_mark(self, events: Sequence[Event]) -> int:
        """Return how many of these events come before the first mark."""
        for place, event in enumerate(events):
            if type(event) is LogicalMessage and event.content == self._mark and event.prefix == COPY_PREFIX:
                return place
        return len(events)

    def stall(self, seconds: float) -> str | None:
        """Return a sentence if the reader has waited longer than this for other slots."""
        if self.since is None or not self._awaited or time.monotonic() - self.since <= seconds:
            return None
        return (
            f"slot {self._plan.slot!r} does not move: the number of shards has changed, and earlier changes still wait "
            f"in {', '.join(self._awaited)}"
        )

    async def check(self, needed: bool = False) -> list[FormerSlot]:
        """Return the old slots, if this reader is still wanted. Raises `Retired`."""
        plan = self._plan
        found = await former_slots(self._server, self._first, needed)
        if any(old.shards != plan.shards for old in found):
            await self._server.primary.run(partial(check_number, self._first, plan.shards))
        if plan.is_surplus and all(old.slot != plan.slot for old in found):
            raise Retired
        return found

    async def explain_missing(self) -> None:
        """Raise if the slot is missing because the number has changed. Raises `Retired`."""
        for old in await self.check():
            if self._plan.is_surplus and old.slot == self._plan.slot and old.passed:
                raise Retired

    async def begin(self) -> bool:
        """Prepare the slot, which this process has locked. Return whether it has changes from before the mark. Raises
        `Retired`."""
        plan = self._plan
        reader = self._server.reader
        self.since = None
        self.finished = False
        old = next((one for one in await self.check() if one.slot == plan.slot), None)
        if old is None or (confirmed := await reader.value(_CONFIRMED, plan.slot)) is None:
            return False
        if not old.passed:
            if confirmed < old.position:
                return True
            await self._pass(confirmed)  # a slot that was created again never comes to the mark
        if plan.is_surplus:
            await self._drop()
            raise Retired
        if confirmed < old.position:
            await reader.fetch(_ADVANCE, plan.slot, old.position, old.system)
        return False

    async def may_pass(self, mark: LogicalMessage, is_settled: bool) -> bool:
        """Return whether the changes behind a mark may be handled. `is_settled`: this slot's earlier ones are."""
        plan = self._plan
        position = mark.transaction.lsn
        self.since = self.since or time.monotonic()
        if not is_settled or await self._server.primary.value(_UNSEEN, str(mark.transaction.xid)):
            return False
        reached = [old for old in await self.check(needed=True) if old.position <= position]
        waiting = [old.slot for old in reached if not old.passed]
        if plan.slot in waiting:
            await self._pass(position)
            waiting.remove(plan.slot)
        if plan.is_surplus and reached:
            self.finished = True
            return False
        self._awaited = waiting
        if not waiting:
            self.since = None
        return not waiting

    async def _pass(self, position: int) -> None:
        await self._server.primary.fetch(placed(_PASS, self._server.schema), self._plan.slot, position)

    async def _hand_gaps_over(self) -> None:
        server = self._server
        slot = self._plan.slot
        records = SlotRecords(server.primary, server.schema)
        of_first = Gaps(records, self._first, has_tables=True)
        for gap in await read_gaps(records, slot):
            await of_first.report(f"its former shard {slot} had a gap: {gap.reason}")
            if not of_first.unstored:
                await accept_gaps(server.primary, server.schema, [gap])

    async def _drop(self) -> None:
        plan = self._plan
        await self._hand_gaps_over()
        await self._server.reader.fetch(DROP_SLOT_SQL, plan.slot)
        log.info("dropped slot %s, whose changes are handled, because there are %d shards", plan.slot, plan.shards)
        try:
            await self._server.primary.fetch(f"drop publication if exists {quoted(plan.publication)}")
        except BrokerRefused as error:
            if not isinstance(error.__cause__, asyncpg.InsufficientPrivilegeError):
                raise
            log.warning("publication %s is no longer used: its owner can drop it", plan.publication)

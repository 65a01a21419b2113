"""What a slot needs on the server: checks, and the SQL that is missing."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Final

import asyncpg
import msgspec

from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable
from streamfw.util.cancellation import ended
from streamfw_postgres.optional_facts import fetch_facts
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .change import LogSource
from .continuity import Continuity
from .fan_out import foremost_sibling
from .invalidation import REASON_SQL, refuse_lost, why_lost
from .plans import LogServer, SlotPlan
from .publications import Review, note_slot, publish, review
from .server_checks import check_failover, check_servers, facts_of

log = logging.getLogger("streamfw.postgres")
_SLOT: Final = """
select plugin, database = current_database(), confirmed_flush_lsn is not null,
  pg_is_in_recovery() and to_jsonb(s) ->> 'synced' = 'true'
from pg_replication_slots s where slot_name = $1"""
_SLOTS: Final = f"""
select slot_name::text, coalesce(plugin::text, slot_type), coalesce(database::text, ''), active,
  coalesce(wal_status, ''),
  greatest(0, pg_wal_lsn_diff(case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_lsn() end,
    restart_lsn))::bigint,
  greatest(0, pg_wal_lsn_diff(case when pg_is_in_recovery() then pg_last_wal_replay_lsn() else pg_current_wal_lsn() end,
    confirmed_flush_lsn))::bigint,
  safe_wal_size::bigint, {REASON_SQL}
from pg_replication_slots s where $1::text is null or slot_name = $1 order by slot_name"""
DROP_SLOT_SQL: Final = "select pg_drop_replication_slot($1)"
_COPY_SLOT: Final = "pg_copy_logical_replication_slot"
_CREATED_MEANWHILE: Final = (asyncpg.DuplicateObjectError, asyncpg.UniqueViolationError)
_WRITERS: Final = """
select array(select pid from pg_stat_activity where backend_xid is not null order by age(backend_xid) desc limit 5),
  array(select gid from pg_prepared_xacts order by prepared limit 5)"""
_HELD_BACK: Final = """
select pg_is_wal_replay_paused(), setting::float8 / 1000 from pg_settings where name = 'recovery_min_apply_delay'"""
_SLOW: Final = 5.0  # seconds of creating a slot until a warning
_CREATING: Final = 600  # seconds for one try
_REPLAYED: Final = 60.0  # seconds that a standby may be behind, or wait for a transaction


class Needs(msgspec.Struct, frozen=True):
    """The things that a plan lacks on the server. `slot`: the statement that creates it. `ready`: the slot exists, and
    its creation has ended."""

    plan: SlotPlan
    publication: Review
    slot: str | None
    ready: bool = False

    @property
    def statements(self) -> list[str]:
        """The SQL that creates them."""
        return [*self.publication.missing, *([self.slot] if self.slot else [])]


class SlotStatus(msgspec.Struct, frozen=True):
    """A replication slot of the server, of any program.

    - `status`: of the log that it needs (``wal_status``): ``reserved``, ``extended``, ``unreserved`` (it may be removed
      soon) or ``lost``.
    - `retained`: bytes of the log that the server keeps for it. `behind`: bytes that its reader has not confirmed.
    - `room`: bytes that may be written until the log is removed. None: no limit (``max_slot_wal_keep_size``).
    - `reason`: why the server has invalidated it, in words. Empty if it is valid.
    """

    name: str
    plugin: str
    database: str
    active: bool
    status: str
    retained: int
    behind: int | None
    room: int | None
    reason: str = ""


def plans_of(subscriptions: Iterable[tuple[LogSource, str]]) -> list[SlotPlan]:
    """Return the slots of these sources with their groups."""
    found: dict[tuple[str, str, int, int], list[LogSource]] = {}
    for wal, group in subscriptions:
        for shard in range(wal.shard_count):
            place = wal.slot_of(group, shard), wal.publication_of(group, shard)
            found.setdefault((*place, shard, wal.shard_count), []).append(wal)
    return [SlotPlan(slot, name, tuple(sources), *which) for (slot, name, *which), sources in found.items()]


async def read_slots(role: DedicatedConnection, name: str | None = None) -> Sequence[SlotStatus]:
    """Return the status of all slots of the server, or of one. Raises `BrokerError`."""
    rows = await fetch_facts(role, _SLOTS, name)
    return [msgspec.structs.replace(SlotStatus(*facts), reason=why_lost(reason)) for *facts, reason in rows]


async def needs_of(server: LogServer, plans: Iterable[SlotPlan]) -> list[Needs]:
    """Return what is missing, and change nothing. Raises `BrokerRefused` for what `create` cannot mend, and other
    errors of `BrokerError`."""
    found: list[Needs] = []
    for plan in plans:
        found.append(await _needs_of(server, plan, sum(one.slot is not None for one in found)))
    return found


async def _needs_of(server: LogServer, plan: SlotPlan, reserved: int) -> Needs:
    facts = await facts_of(server.reader)
    warnings = await check_servers(server, plan, facts)
    found = await server.reader.fetch(_SLOT, plan.slot)
    is_synced = any(synced for *_, synced in found)
    warnings += check_failover(server, plan, facts, exists=bool(found) and not is_synced)
    if is_synced:
        raise BrokerRefused(
            f"Postgres: replication slot {plan.slot!r} on the standby is its copy of a failover slot, which cannot be "
            "read there: remove log_host=, or read the slot to its end and drop it on the primary"
        )
    publication = await server.primary.run(partial(review, plan))
    publication.warnings.extend(warnings)
    if not found:
        if facts.free_slots <= reserved:
            raise BrokerRefused(
                "Postgres: all replication slots are in use: raise max_replication_slots, or drop one that nobody "
                "reads; see `streamfw postgres slots`"
            )
        kept = ", failover => true" if plan.failover else ""
        where = "/* on the standby */ " if server.is_standby else ""
        creating = f"{where}select pg_create_logical_replication_slot('{plan.slot}', 'pgoutput'{kept})"
        if publication.exists and (sibling := await foremost_sibling(server.reader, plan.slot, plan.publication)):
            creating = f"{where}select {_COPY_SLOT}('{sibling}', '{plan.slot}')"
        return Needs(plan, publication, creating)
    ((plugin, here, ready, _),) = found
    if plugin != "pgoutput" or not here:
        raise BrokerRefused(
            f"Postgres: replication slot {plan.slot!r} belongs to another database or program of this server: choose "
            "another name with slot="
        )
    await refuse_lost(server.reader, plan.slot, has_tables=bool(plan.tables))
    return Needs(plan, publication, None, ready)


async def create(server: LogServer, needs: Needs) -> Continuity:
    """Create what is missing, and warn of changes that were missed. Another process may do the same at this moment.
    Return the slot's record. Raises `BrokerError`."""
    plan = needs.plan
    before = needs.publication
    ready = needs.ready
    record = Continuity(server, plan)
    told = False
    if before.missing:
        if ready and before.exists:
            await record.check_upgrade(before.added.values())
        before = await server.primary.run(partial(publish, plan))
        for source in before.added.values() if ready else ():
            log.warning(
                "table %r was not in publication %s, because it is new there or was replaced. Its changes until now "
                "are missed; Wal(.., snapshot=True) delivers its rows",
                source.table,
                plan.publication,
            )
    if needs.slot is not None:
        try:
            await (_create_on_standby(server, needs.slot) if server.is_standby else _create_slot(server, needs.slot))
        except BrokerError as error:
            if not isinstance(error.__cause__, _CREATED_MEANWHILE):
                raise
            return record
        # A copy of a sibling's slot has missed nothing.
        ready = True
        told = _COPY_SLOT in needs.slot
        if before.ours and not before.fresh and plan.publication == plan.slot:
            told = True
            record.gaps.note(
                "it was created again: its subscribers have missed all changes since it was dropped, or since the "
                "server was restored or replaced"
            )
    if ready and before.fresh:
        await server.primary.run(partial(note_slot, plan))
    if ready:
        await record.check(created=needs.slot is not None, quiet=told)
    return record


async def _create_slot(server: LogServer, statement: str) -> None:
    """Create a slot, which waits for all transactions that have written. Short tries would never succeed on a server
    whose long transactions overlap."""
    limits = f"set local lock_timeout = 0; set local statement_timeout = '{_CREATING}s'"
    text = "a new replication slot waits for open transactions in any database of the server (pids %s, oldest first)"
    ((pids, prepared),) = await fetch_facts(server.primary, _WRITERS)
    more = f", and for the prepared transactions {prepared}, which need `commit prepared`" if prepared else ""
    warning = asyncio.get_running_loop().call_later(_SLOW, log.warning, text + "%s", pids, more)
    try:
        await server.primary.count(f"{limits}; {statement}", timeout=_CREATING + _SLOW)
    finally:
        warning.cancel()


async def _create_on_standby(server: LogServer, sql: str) -> None:
    """Create a slot behind what the primary has written until now, such as the publication. The standby waits until the
    primary lists its transactions, which it does every 15 seconds if anything changes, or on request."""
    if not await server.reader.value("select pg_is_in_recovery()"):  # it was promoted, and is the URL's server too
        await _create_slot(server, sql)
        return
    ((is_paused, delay),) = await fetch_facts(server.reader, _HELD_BACK)
    if delay >= _REPLAYED:
        raise BrokerRefused(
            f"Postgres: the standby of log_host= waits {delay:g} s with each commit (recovery_min_apply_delay), and a "
            f"new slot waits at most {_REPLAYED:g} s for it: name another standby, or lower that setting for now"
        )
    if is_paused:
        raise BrokerUnavailable("Postgres: the standby of log_host= is paused: execute `select pg_wal_replay_resume()`")
    position = await server.primary.value("select pg_current_wal_lsn()::text")
    deadline = asyncio.get_running_loop().time() + _REPLAYED
    while not await server.reader.value("select pg_last_wal_replay_lsn() >= $1::text::pg_lsn", position):
        if asyncio.get_running_loop().time() > deadline:
            raise BrokerUnavailable(f"Postgres: the standby is more than {_REPLAYED:g} s behind its primary")
        await asyncio.sleep(0.1)
    creating = asyncio.create_task(server.reader.fetch(sql, timeout=_REPLAYED), name="streamfw creating a slot")
    try:
        while not (await asyncio.wait({creating}, timeout=0.5))[0]:
            try:
                await server.primary.fetch("select pg_log_standby_snapshot()")
            except BrokerRefused:  # that function needs a right of its own, and an idle primary would list nothing
                await server.primary.fetch("select pg_current_xact_id()")
        await creating
    finally:
        await ended([creating])

"""Moves a slot that nobody reads to the end of the log, if no change waits in it.

``pg_upgrade`` refuses a slot if any transaction of its database has committed behind its position, whatever it wrote.
An app writes after its reader's last confirmation: marks, dead letters, and the farewell of a relay. So the rest of the
log is decoded once more at the end, and is confirmed if it has nothing for the slot's subscribers.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from typing import Final

import asyncpg

from streamfw.errors import BrokerError
from streamfw_postgres.schema.identifiers import quoted
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .change import COPY_PREFIX, WalMessages
from .lineage import AWAITED_SLOTS_SQL, KEEPS_SLOTS
from .plans import SlotPlan

log = logging.getLogger("streamfw.postgres")
_AT_A_STOP: Final = 3.0  # seconds
_PATIENT: Final = 100.0  # seconds
_NEAR: Final = 16 * 1024 * 1024  # bytes. A slot that is further behind at a stop has a backlog
_FLUSHED: Final = 0.6  # seconds until the server has written asynchronous commits: three times its wal_writer_delay
_RELEASED: Final = 0.3  # seconds until it has noticed the end of a reader
_RECEIVED: Final = 2.0  # seconds until a connected standby has the end of the log
_LOOK: Final = 0.02  # seconds
_MOST: Final = 10_000  # messages of the protocol that are looked at
_NOT_MOVED: Final = "slot %s may not be at the end of the log, as pg_upgrade needs it: %s"
_WRITTEN: Final = "select pg_current_wal_insert_lsn()::text"
_IS_FLUSHED: Final = "select pg_current_wal_flush_lsn() >= $1::text::pg_lsn"
_SLOT: Final = """
select active, pg_current_wal_flush_lsn()::text, (pg_current_wal_flush_lsn() - confirmed_flush_lsn)::bigint
from pg_replication_slots where slot_name = $1 and wal_status <> 'lost' and confirmed_flush_lsn is not null"""
# $1 slot, $2 end. Whether all standbys are connected that decoding would wait for. Null if it would not wait.
_ARE_CONNECTED: Final = f"""
select bool_and(s.active is true)
from unnest({AWAITED_SLOTS_SQL}) name left join pg_replication_slots s on slot_name = name
where (s.restart_lsn >= $2::text::pg_lsn and s.invalidation_reason is null) is not true
  and (select failover from pg_replication_slots where slot_name = $1)"""
# $1 slot, $2 end, $3 publication, $4 prefixes, $5 limit. See the PostgreSQL manual, "Logical Replication Message
# Formats": Begin, Commit and Origin are no changes, and the prefix of a Message begins at its eleventh byte.
_IS_EMPTY: Final = r"""
select count(*) < $5::int and count(*) filter (where case chr(get_byte(data, 0))
  when 'M' then exists (select from unnest($4::text[]) prefix, convert_to(prefix, pg_client_encoding()) bytes
    where substring(data from 11 for length(bytes) + 1) = bytes || '\x00'::bytea)
  else chr(get_byte(data, 0)) not in ('B', 'C', 'O') end) = 0
from pg_logical_slot_peek_binary_changes($1, $2::text::pg_lsn, $5::int,
  'proto_version', '1', 'publication_names', $3, 'messages', 'true')"""
_ADVANCE: Final = "select pg_replication_slot_advance($1, $2::text::pg_lsn)"


async def catch_up(role: DedicatedConnection, plans: Sequence[SlotPlan], stopping: bool) -> None:
    """Move these slots, where that skips no change. Those of a standby stay, until it is promoted. `stopping`: in
    little time. Never raises `BrokerError`, because a slot that stays loses nothing."""
    seconds = _AT_A_STOP if stopping else _PATIENT

    async def all_of_them(sql: asyncpg.Connection) -> None:
        if sql.get_server_version().major < KEEPS_SLOTS or await sql.fetchval("select pg_is_in_recovery()"):
            return
        await _wait_for_flush(sql)
        released = time.monotonic() + _RELEASED
        received = time.monotonic() + _RECEIVED
        for plan in plans:
            while not await _moved(sql, plan, seconds, stopping, received):
                if time.monotonic() > released:
                    break
                await asyncio.sleep(_LOOK)

    try:
        async with asyncio.timeout(seconds):
            await role.run(all_of_them, seconds)
    except (BrokerError, TimeoutError) as error:
        slots = ", ".join(plan.slot for plan in plans)
        log.info(_NOT_MOVED, slots, str(error) or "no time")


async def _wait_for_flush(sql: asyncpg.Connection) -> None:
    """A slot reads only what is on the disk. To force that would take a write, which holds back other slots."""
    written = await sql.fetchval(_WRITTEN)
    deadline = time.monotonic() + _FLUSHED
    while not await sql.fetchval(_IS_FLUSHED, written):
        if time.monotonic() > deadline:
            break
        await asyncio.sleep(_LOOK)


async def _standbys_have(sql: asyncpg.Connection, slot: str, end: str, deadline: float) -> bool:
    """Return whether a slot can be decoded until `end`. Otherwise that would wait for a standby, and hold the slot."""
    while (are_connected := await sql.fetchval(_ARE_CONNECTED, slot, end)) is not None:
        if not are_connected or time.monotonic() > deadline:
            return False
        await asyncio.sleep(_LOOK)
    return True


async def _moved(sql: asyncpg.Connection, plan: SlotPlan, seconds: float, stopping: bool, received: float) -> bool:
    """Move one slot if it is empty. Return False if somebody reads it. `received`: until when to wait for standbys."""
    found = await sql.fetchrow(_SLOT, plan.slot)
    if found is None:
        return True
    active, end, behind = found
    if active:
        return False
    if behind <= 0 or (stopping and behind > _NEAR):
        return True
    if not await _standbys_have(sql, plan.slot, end, received):
        log.info(_NOT_MOVED, plan.slot, "it waits for synchronized_standby_slots")
        return True
    prefixes = [source.prefix for source in plan.sources if isinstance(source, WalMessages)]
    if plan.tables:
        prefixes.append(COPY_PREFIX)  # the readers of tables wait for marks of their own
    try:
        async with sql.transaction():
            await sql.execute(f"set local statement_timeout = '{seconds:g}s'")  # or it would keep the slot after us
            if await sql.fetchval(_IS_EMPTY, plan.slot, end, quoted(plan.publication), prefixes, _MOST):
                await sql.execute(_ADVANCE, plan.slot, end)
    except asyncpg.ObjectInUseError:
        return False
    return True

"""Removes rows from a table of the service. They end as their subscriber would end them."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from functools import partial
from itertools import count
from typing import cast

import asyncpg

from streamfw.brokerkit.leases.rows import Claim, RowId
from streamfw.brokerkit.own_tables.discarding import ROWS, ending_of
from streamfw.contracts.administration import Portion, Removal
from streamfw_postgres.access import PATIENT
from streamfw_postgres.own.rows import OwnRows
from streamfw_postgres.own.sql import all_of
from streamfw_postgres.sessions.dedicated import DedicatedConnection, PinnedConnection
from streamfw_postgres.sessions.settings import Session

from .own_tables import message_id_of

_ANY_SIZE = 2**31 - 1


async def remove_rows(role: DedicatedConnection, own: OwnRows, removal: Removal) -> AsyncIterator[Portion]:
    """See `Discarding.remove`. Each portion is a transaction."""
    sql = own.sql
    meant = all_of(sql.pending, f"($1::text is null or {message_id_of(sql)} = $1)")
    found = await role.fetch(
        f"select {sql.id} from {sql.name} where {meant} order by {sql.order()}", removal.message_id
    )
    ids = sql.row_ids([row[0] for row in reversed(found)])
    for start in range(0, len(ids), ROWS):
        yield await role.atomically(partial(_remove, own=own, ids=ids[start : start + ROWS], removal=removal))


def _unlocked(own: OwnRows) -> str:
    """Return the condition that no claim has the advisory lock of a row, or that of its key."""
    sql = own.sql
    lock_of = own.claims._lock_of
    free = f"pg_try_advisory_xact_lock_shared({lock_of(sql.id, 0)})"
    if sql.table.key is None:
        return free
    return f"{free} and pg_try_advisory_xact_lock_shared({lock_of(sql.key_text(sql['key']), 1)}) is not false"


async def _remove(connection: asyncpg.Connection, own: OwnRows, ids: Sequence[RowId], removal: Removal) -> Portion:
    sql = own.sql
    claims = own.claims
    arrays = own.sql.arrays(ids)
    given = f"{sql.name}, {sql.given(map('${}'.format, count(1)))}"
    pending = all_of(sql.is_given(), sql.pending)
    free = all_of(None if removal.claimed else sql.free, _unlocked(own) if sql.table.form == "advisory" else None)
    locking = f"select {sql.id} from {given} where {pending} and {free} for update of {sql.alias} skip locked"
    locked = sql.arrays(sql.row_ids([row[0] for row in await connection.fetch(locking, *arrays)]))
    columns = claims.read(str(0 if removal.letter is None else _ANY_SIZE))
    records = await connection.fetch(f"select {columns} from {given}, {claims.body()} where {pending}", *locked)
    rows = own.delivered(records, Claim(0, 0.0))
    pinned = PinnedConnection("removing rows", cast(Session, connection), PATIENT)
    try:
        ended = await own.on(pinned).write([ending_of(row, removal) for row in rows]) if rows else ()
    finally:
        await pinned.close()
    left = await connection.fetchval(f"select count(*) from {given} where {pending}", *arrays)
    return Portion([row.message_id for row in rows if row.id in ended], claimed=left)

"""Reads large values from the table, where the log has only a note that they are unchanged.

The table has the value of now, which may be newer than the change. Then a later change has that value too. A value
stays missing if its row or its column is gone.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Sequence
from functools import partial
from typing import Final

import asyncpg

from streamfw.errors import BrokerRefused
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .pgoutput import UNCHANGED, ChangedRow, packed_values
from .setup import AS_STANDBY
from .tables import describe, lock, texts_of, unseen_by

__all__ = ["Reselector"]

log = logging.getLogger("streamfw.postgres")
_LOOK: Final = 0.02  # seconds between two looks at a commit that is not visible yet
# The second value says that commits wait for a reader of ours.
_SNAPSHOT: Final = """
select pg_current_snapshot()::text, exists (select from pg_stat_replication
  where application_name = 'streamfw reading the log' and coalesce(sync_state in ('sync', 'quorum'),
    current_setting('synchronous_standby_names') like '%*%'))"""
_STANDBY: Final = 2.0  # seconds for a real standby to confirm a commit, if we count as one too


class Reselector:
    """Completes the changes of one slot."""

    def __init__(self, role: DedicatedConnection, publication: str) -> None:
        self._role, self._publication = role, publication
        self._warned = False

    async def complete(self, rows: Sequence[ChangedRow], required: bool) -> None:
        """Put the missing values into changes of one relation. Raises `BrokerError`. Unless they are `required`, a
        table that cannot be read only causes a warning."""
        try:
            await self._await_commits({row.transaction.xid for row in rows})
            await self._role.run(partial(self._read, rows))
        except BrokerRefused as error:
            if required:
                raise
            if not self._warned:
                self._warned = True
                log.warning("changes of %r lack their unchanged large values: %s", rows[0].relation.name, error)
        for row in rows:
            if row.operation == "insert" and UNCHANGED in (row.images()[1] or ()):
                row.operation = "update"  # which it was before the row filter. An insert has all values

    async def _await_commits(self, xids: set[int]) -> None:
        """Wait until these transactions are visible. Before that, the table has older values."""
        began = time.monotonic()
        while True:
            snapshot, waits_for_us = await self._role.row(_SNAPSHOT)
            if not any(map(unseen_by(snapshot), xids)):
                return
            if waits_for_us and (self._warned or time.monotonic() - began > _STANDBY):
                raise BrokerRefused(f"Postgres: large values cannot be read, because {AS_STANDBY}")
            await asyncio.sleep(_LOOK)

    async def _read(self, rows: Sequence[ChangedRow], sql: asyncpg.Connection) -> None:
        relation, images = rows[0].relation, [row.images()[1] or [] for row in rows]
        async with sql.transaction():
            if not await lock(sql, relation.oid):
                return
            table = await describe(sql, relation.oid, self._publication)
            current = {(one.name, one.type_oid) for one in table.relation.columns}
            places = {one.name: at for at, one in enumerate(relation.columns) if (one.name, one.type_oid) in current}
            wanted = [name for name, at in places.items() if any(new[at] is UNCHANGED for new in images)]
            key = table.identity
            if not wanted or not key or any(one.name not in places for one in key):
                return
            keys = [[_text(new[places[one.name]]) for new in images] for one in key]
            match = " and ".join(one.compared(one.equal, f"(${at}::text[])[k.n]") for at, one in enumerate(key, 2))
            found = await sql.fetch(
                f"select k.n, v.* from generate_series(1, $1::int) k (n), "
                f"lateral (select {texts_of(wanted)} from {table.sql} t where {match} limit 1) v",
                len(rows),
                *keys,
            )
        for number, *texts in found:
            row, new = rows[number - 1], images[number - 1]
            for name, text in zip(wanted, texts, strict=True):
                if new[places[name]] is UNCHANGED:
                    new[places[name]] = None if text is None else text.encode()
            old = row.images()[0]
            row.data = row.data[:6] + (b"" if old is None else packed_values(old) + b"N") + packed_values(new)


def _text(value: object) -> str | None:
    return value.decode() if isinstance(value, bytes) else None

"""Reads large values from the table, where the log has only a note that they are unchanged.

The table has the value of now, which may be newer than the change. Then a later change has that value too. A value
stays missing, with a warning, if its row or its column is gone, or the column has a type of another kind by now.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Final

import asyncpg

from streamfw.errors import BrokerRefused
from streamfw_postgres.errors import is_data_error
from streamfw_postgres.optional_facts import fetch_facts
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .columns import names_today
from .pgoutput import UNCHANGED, ChangedRow, Relation, packed_values
from .server_checks import AS_STANDBY
from .tables import Table, describe, lock, texts_of, unseen_by

_LOOK: Final = 0.02  # seconds between two looks at a commit that is not visible yet
# The second value says that commits wait for a reader of ours.
_SNAPSHOT: Final = """
select pg_current_snapshot()::text, exists (select from pg_stat_replication
  where application_name = 'streamfw reading the log' and coalesce(sync_state in ('sync', 'quorum'),
    current_setting('synchronous_standby_names') like '%*%'))"""
_TEXTS: Final = {25, 1043}  # text and varchar, whose values stay the same in the other type
_KEYS: Final = {20, 21, 23, 1700, *_TEXTS}  # also the integers and numeric
_STANDBY: Final = 2.0  # seconds for a real standby to confirm a commit, if we count as one too


class Reselector:
    """Completes the changes of one slot. `warn`: logs a text once."""

    def __init__(self, role: DedicatedConnection, publication: str, warn: Callable[[str], None]) -> None:
        self._role = role
        self._publication = publication
        self._warn = warn
        self._warned = False

    async def complete(self, rows: Sequence[ChangedRow], required: bool) -> None:
        """Put the missing values into changes of one relation. Raises `BrokerError`. Unless they are `required`, a
        table that cannot be read only causes a warning."""
        why = "their row, or its key or column, was deleted or altered before they were read"
        try:
            await self._await_commits({row.transaction.xid for row in rows})
            await self._role.run(partial(self._read, rows))
        except BrokerRefused as error:
            if not is_data_error(error.__cause__):  # otherwise an old key does not fit its column's new type
                if required:
                    raise
                self._warned = True
                why = str(error)
        for row in rows:
            if UNCHANGED in (row.images()[1] or ()):
                row.operation = "update"  # also if a row filter has made it an insert, which has all values
                self._warn(f"changes of {row.relation.name!r} lack their unchanged large values: {why}")

    async def _await_commits(self, xids: set[int]) -> None:
        """Wait until these transactions are visible. Before that, the table has older values."""
        began = time.monotonic()
        while True:
            ((snapshot, waits_for_us),) = await fetch_facts(self._role, _SNAPSHOT)
            if not any(map(unseen_by(snapshot), xids)):
                return
            if waits_for_us and (self._warned or time.monotonic() - began > _STANDBY):
                raise BrokerRefused(f"Postgres: large values cannot be read, because {AS_STANDBY}")
            await asyncio.sleep(_LOOK)

    async def _read(self, rows: Sequence[ChangedRow], sql: asyncpg.Connection) -> None:
        relation = rows[0].relation
        images = [row.images()[1] or [] for row in rows]
        async with sql.transaction():
            if not await lock(sql, relation.oid):
                return
            table = await describe(sql, relation.oid, self._publication)
            today = await names_today(sql, relation, rows[0].transaction.xid, self._publication)
            places = {today[one.name]: at for at, one in enumerate(relation.columns) if one.name in today}
            wanted = _readable_columns(relation, table, places, images)
            has_whole_key = bool(table.identity) and all(column.name in places for column in table.identity)
            if not wanted or not has_whole_key:
                return
            self._check_key_types(relation, table, places)
            keys = [[_text(new[places[column.name]]) for new in images] for column in table.identity]
            found = await sql.fetch(_select_by_keys(table, wanted), len(rows), *keys)
        for number, *texts in found:
            row = rows[number - 1]
            new = images[number - 1]
            for name, text in zip(wanted, texts, strict=True):
                if new[places[name]] is UNCHANGED:
                    new[places[name]] = None if text is None else text.encode()
            old = row.images()[0]
            row.data = row.data[:6] + (b"" if old is None else packed_values(old) + b"N") + packed_values(new)

    def _check_key_types(self, logged: Relation, table: Table, places: Mapping[str, int]) -> None:
        for column in table.relation.columns:
            if column.key and not _keeps_text(logged.columns[places[column.name]].type_oid, column.type_oid, _KEYS):
                self._warn(f"the key of {logged.name!r} has a new type, so large values may be of another row")


def _readable_columns(
    logged: Relation, table: Table, places: Mapping[str, int], images: Sequence[Sequence[object]]
) -> list[str]:
    """Return the columns that some image lacks, and whose type still gives the same text. `places`: those of the logged
    columns, by their names of today."""
    names = []
    for column in table.relation.columns:
        if (at := places.get(column.name)) is None:
            continue
        is_missing = any(image[at] is UNCHANGED for image in images)
        if is_missing and _keeps_text(logged.columns[at].type_oid, column.type_oid, _TEXTS):
            names.append(column.name)
    return names


def _select_by_keys(table: Table, columns: Sequence[str]) -> str:
    """Return the query for numbered rows. It takes their count, and an array for each column of the key."""
    matches = [key.compared(key.equal, f"(${at}::text[])[k.n]") for at, key in enumerate(table.identity, 2)]
    return (
        "select k.n, v.* from generate_series(1, $1::int) k (n), "
        f"lateral (select {texts_of(columns)} from {table.sql} t where {' and '.join(matches)} limit 1) v"
    )


def _keeps_text(old: int, new: int, alike: set[int]) -> bool:
    return old == new or {old, new} <= alike


def _text(value: object) -> str | None:
    return value.decode() if isinstance(value, bytes) else None

"""The table with a record for each slot. A reader also works without it, and without the right to write it."""

from __future__ import annotations

import logging
from datetime import datetime
from typing import Final

import asyncpg
import msgspec

from streamfw.errors import BrokerError
from streamfw_postgres.errors import breaks_connection
from streamfw_postgres.optional_facts import fetch_facts
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.schema.migrations import Part
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .lineage import Lineage
from .progress import Bookmark

log = logging.getLogger("streamfw.postgres")
RECORD: Final = "slot_record"
SLOTS: Final = Part.read("slots")
# $1 schema. A statement that fails would fill the server's log.
_READABLE: Final = """
select has_table_privilege(c.oid, 'select') and has_schema_privilege(n.oid, 'usage')
from pg_class c join pg_namespace n on n.oid = c.relnamespace where n.nspname = $1 and c.relname = 'slot_record'"""
# $1 slot, or null for all. As JSON, because version 1 lacks columns.
_READ: Final = """
select (to_jsonb(r) || jsonb_build_object('noted_at', (noted_at - '0/0')::bigint,
  'bookmark', to_jsonb(r) -> 'lineage' -> 'bookmark', 'scope', to_jsonb(r) -> 'lineage' -> 'scope',
  'recovered', coalesce(noted_at < pg_last_wal_replay_lsn(), false)))::text
from {schema}.slot_record r where $1::text is null or slot = $1"""


class SlotRecord(msgspec.Struct, frozen=True):
    """A row of the table. `recovered`: the server has replayed its log since `noted_at`. `gaps` is None before the
    migration. `bookmark` is valid only for a reader with the same `scope`."""

    slot: str
    published: msgspec.Raw
    noted_at: int
    recovered: bool
    gaps: dict[str, datetime] | None = None
    lineage: Lineage | None = None
    bookmark: Bookmark | None = None
    scope: str | None = None


class SlotRecords:
    """Reads and writes the table. `role`: a connection to the primary."""

    def __init__(self, role: DedicatedConnection, schema: str) -> None:
        self._role = role
        self._schema = schema
        self._readable = False
        self._warned = False

    async def read(self, slot: str | None = None) -> list[SlotRecord]:
        """Return all records, or that of one slot. Nothing if the table cannot be used. Raises `BrokerError`."""
        if not await self._is_readable():
            return []
        try:
            rows = await fetch_facts(self._role, placed(_READ, self._schema), slot)
        except BrokerError as error:
            if not isinstance(error.__cause__, asyncpg.UndefinedTableError | asyncpg.InsufficientPrivilegeError):
                raise
            self._readable = False
            return []
        return [msgspec.json.decode(text, type=SlotRecord) for (text,) in rows]

    async def write(self, sql: str, slot: str, *values: object) -> bool:
        """Return whether a statement has returned a row. Warn once if it cannot be executed. Raises `BrokerError` if
        the connection is lost."""
        why = f"the table {self._schema}.{RECORD} is missing, or the user may not read it"
        try:
            if await self._is_readable():
                return bool(await fetch_facts(self._role, placed(sql, self._schema), slot, *values))
        except BrokerError as error:  # also of a server that is full or read-only, which needs its slots read
            if breaks_connection(error.__cause__ or error):
                raise
            why = str(error)
        if not self._warned:
            self._warned = True
            log.warning(
                "slot %s: a gap is only noticed while it is read, and a restart forgets it: %s. Run `streamfw postgres "
                "migrate`, and let the user select, insert and update that table",
                slot,
                why,
            )
        return False

    async def _is_readable(self) -> bool:
        self._readable = self._readable or bool(await self._role.value(_READABLE, self._schema))
        return self._readable

"""Notices gaps that the log does not show: a publication that was altered for a while, or a slot that was replaced.

The server filters each change by the publication as it was then, and says nothing about what it has left out. But its
catalog has a new row after each alteration, also after one that restores the old state. So the identities of these rows
are stored for each slot, and compared at each start and while the slot is read.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final

import asyncpg
import msgspec

from streamfw.errors import BrokerError
from streamfw_postgres.errors import breaks_connection
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.schema.migrations import Migration, Part

if TYPE_CHECKING:
    from .setup import LogServer, SlotPlan

__all__ = ["RECORD", "SLOTS", "UNUSED_SQL", "Continuity"]

log = logging.getLogger("streamfw.postgres")
RECORD: Final = "slot_record"
_TABLE: Final = """
create table {schema}.slot_record (slot text primary key, published jsonb not null, noted_at pg_lsn not null);
comment on table {schema}.slot_record is
  'The publication of each replication slot as its reader last saw it. noted_at: the slot existed at this position.';
"""
SLOTS: Final = Part("slots", (Migration(1, "the publication of each slot", 1, _TABLE),))
# $1 slot. Its beginning, if it has never decoded a transaction. A slot has no other sign of its age. A crash also
# clears the statistics, but then the slot begins before the end of the recovery.
UNUSED_SQL: Final = """
select restart_lsn from pg_replication_slots left join pg_stat_replication_slots s using (slot_name)
where slot_name = $1 and coalesce(s.total_txns, 0) = 0 and s.stats_reset is null
and (pg_is_in_recovery() or restart_lsn >= coalesce(pg_last_wal_replay_lsn(), '0/0'))"""
# $1 publication, $2 schemas, $3 tables. Not with pg_publication_tables, which waits for the locks of tables.
_PUBLISHED: Final = """
select jsonb_build_object('publication', p.oid::text, 'version', p.xmin::text,
  'operations', array[pubinsert, pubupdate, pubdelete, pubtruncate],
  'tables', (select coalesce(jsonb_object_agg(format('%%I.%%I', t.namespace, t.name), jsonb_build_object(
      'entry', concat(c.oid, array(select r.oid from pg_publication_rel r where prpubid = p.oid
        and prrelid in (select c.oid union select relid from pg_partition_ancestors(c.oid)) order by 1), %s),
      'key', (select conkey::text from pg_constraint where conrelid = c.oid and contype = 'p'),
      'key_is_logged', relreplident in ('d', 'i'))), '{}')
    from unnest($2::text[], $3::text[]) t (namespace, name) join pg_namespace n on n.nspname = t.namespace
    join pg_class c on c.relnamespace = n.oid and c.relname = t.name))::text
from pg_publication p where pubname = $1"""
# A table's dependency on its schema is rewritten when it moves.
_BY_SCHEMA: Final = """(select concat_ws(' ', s.oid, d.xmin) from pg_publication_namespace s join pg_depend d
  on classid = 'pg_class'::regclass and objid = c.oid and refclassid = 'pg_namespace'::regclass
  where pnpubid = p.oid and pnnspid = n.oid)"""
_SCHEMAS: Final = 15  # the first version that publishes schemas
_STORED: Final = """
select published::text, noted_at, noted_at < pg_last_wal_replay_lsn() from {schema}.slot_record where slot = $1"""
_STORE: Final = """
insert into {schema}.slot_record select $1, $2::text::jsonb, pg_current_wal_insert_lsn()
from set_config('synchronous_commit', 'local', true)
on conflict (slot) do update set published = excluded.published, noted_at = excluded.noted_at"""
_AGAIN: Final = "Wal(.., snapshot=True) and `streamfw postgres copy TABLE` deliver the rows as they are now"


class _Table(msgspec.Struct):
    """`entry`: the oids of the table and of what publishes it. `key`: the numbers of its primary key's columns."""

    entry: str
    key: str | None
    key_is_logged: bool


class _Published(msgspec.Struct):
    """`version`: the transaction that has last altered the publication's options."""

    publication: str
    version: str
    operations: list[bool]
    tables: dict[str, _Table]

    def gaps_until(self, now: _Published) -> Iterator[str]:
        """Yield what has happened since that may have hidden changes."""
        pairs = [*zip(self.operations, now.operations, strict=True)]
        widened = (False, True) in pairs and (True, False) not in pairs  # as for a new subscriber
        if now.publication != self.publication:
            yield "it was replaced by another one"
        elif now.version != self.version and not widened and now.tables:
            yield "it was altered, and may have lacked an operation"
        for name, table in now.tables.items():
            before = self.tables.get(name, table)
            if before.entry != table.entry:
                yield f"table {name} was out of it for a while, was replaced, or has got another filter or column list"
            elif before.key != table.key and not (before.key_is_logged and table.key_is_logged):
                yield f"table {name} has another primary key, and the log does not name the key of its earlier changes"


class Continuity:
    """The record of one slot. Without the table of `SLOTS`, it lasts as long as this object."""

    def __init__(self, server: LogServer, plan: SlotPlan) -> None:
        self._server, self._plan = server, plan
        self._known: _Published | None = None
        self._stores = True

    async def check(self, created: bool = False, quiet: bool = False) -> None:
        """Warn of possible gaps since the last check by any process, unless `quiet`. `created`: the slot is known to be
        new. Raises `BrokerError`."""
        plan, primary = self._plan, self._server.primary
        schemas, names = ([one.place[part] for one in plan.tables] for part in (0, 1))
        text = await primary.run(
            lambda sql: sql.fetchval(
                _PUBLISHED % (_BY_SCHEMA if sql.get_server_version().major >= _SCHEMAS else "null"),
                *(plan.publication, schemas, names),
            )
        )
        if text is None:
            return  # the review reports it
        now, before, outdated = msgspec.json.decode(text, type=_Published), self._known, True
        for published, noted_at, recovered in await self._stored(_STORED):
            before = msgspec.json.decode(published, type=_Published)
            created = created or (await self._server.reader.value(UNUSED_SQL, plan.slot) or 0) >= noted_at
            outdated = created or recovered  # the slot decodes our write, and so has statistics again after a crash
            if created and not quiet:
                log.warning("slot %s seems to be new, so changes since the last one are missed; %s", plan.slot, _AGAIN)
        if not quiet and (gaps := "; ".join((before or now).gaps_until(now))):
            said = "publication %s has changed, so changes may be missed or incomplete: %s. %s"
            log.warning(said, plan.publication, gaps, _AGAIN)
        self._known = now
        # Tables of other releases of the app stay, or the two would overwrite each other at each check.
        kept = msgspec.structs.replace(now, tables=(before or now).tables | now.tables)
        if outdated or kept != before:
            await self._stored(_STORE, msgspec.json.encode(kept).decode())

    async def _stored(self, sql: str, *values: str) -> list[asyncpg.Record]:
        try:
            if self._stores:
                return await self._server.primary.fetch(placed(sql, self._server.schema), self._plan.slot, *values)
        except BrokerError as error:  # also of a server that is full or read-only, which needs its slots read
            if breaks_connection(error.__cause__ or error):
                raise
            self._stores = False
            log.warning(
                "slot %s: a change of its publication is only noticed while it is read: %s", self._plan.slot, error
            )
        return []

"""Checks that published tables still accept updates and deletes.

The server accepts any table into a publication. It fails each later update and delete if the table's replica identity
does not fit, and it checks this per partition (PostgreSQL manual, "CREATE PUBLICATION", Notes). The same rules are
applied to the catalog here, so that an error can say what to change. `prove_writes` also asks the server itself.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from typing import Final

import asyncpg
import msgspec

from streamfw.errors import BrokerRefused

GENERATED: Final = 18
"""The first version that can publish generated columns, and demands it for those in a replica identity."""
PUBLISH_GENERATED: Final = "publish_generated_columns = stored"
# $1 tables. Not with pg_partition_tree, which waits for the locks of running DDL.
_TREES: Final = """
with recursive tree (root, oid) as (
  select one, one from unnest($1::oid[]) one union all
  select t.root, i.inhrelid from tree t join pg_inherits i on i.inhparent = t.oid
  join pg_class c on c.oid = i.inhrelid and c.relispartition)
select t.root, c.oid, c.oid::regclass::text, c.relkind = 'r',
  c.relkind <> 'f' and c.relpersistence = 'p', c.relreplident = 'f', coalesce(p.indimmediate, false), a.*
from tree t join pg_class c on c.oid = t.oid
left join pg_index p on p.indrelid = c.oid and p.indisprimary
left join pg_index i on i.indrelid = c.oid and i.indimmediate and i.indisvalid
  and case c.relreplident when 'd' then i.indisprimary when 'i' then i.indisreplident end,
lateral (select
  coalesce(array_agg(attname::text) filter (
    where c.relreplident = 'f' or attnum = any(i.indkey[:i.indnkeyatts - 1])), '{}'),
  coalesce(array_agg(attname::text) filter (where attnum = any(p.indkey[:p.indnkeyatts - 1])), '{}'),
  coalesce(array_agg(attname::text) filter (where attgenerated = 's'), '{}'),
  coalesce(array_agg(attname::text) filter (where attgenerated = 'v'), '{}')
  from pg_attribute where attrelid = c.oid and attnum > 0 and not attisdropped) a
order by t.root <> c.oid, c.oid"""
# $1 tables, $2 a publication that will have them. All publications of their updates or deletes, and whether each has a
# column list, or lacks generated columns.
_PUBLISHERS: Final = """
select distinct quote_ident(p.pubname), to_jsonb(r) ->> 'prattrs' is not null, to_jsonb(p) ->> 'pubgencols' = 'n'
from pg_publication p left join pg_get_publication_tables(p.pubname::text) t on t.relid = any($1::oid[])
left join pg_publication_rel r on r.prpubid = p.oid and r.prrelid = t.relid
where (p.pubupdate or p.pubdelete) and (t.relid is not null or p.pubname = $2) order by 1"""
_A_COLUMN: Final = """
select quote_ident(attname) from pg_attribute where attrelid = $1 and attnum > 0 and not attisdropped limit 1"""


class Member(msgspec.Struct, frozen=True):
    """A table, or one of its partitions. `name` is quoted. The lists have names of columns."""

    oid: int
    name: str
    has_rows: bool
    logged: bool
    full: bool
    immediate_key: bool
    identity: list[str]
    primary_key: list[str]
    stored: list[str]
    virtual: list[str]

    @property
    def key(self) -> set[str]:
        """The columns by which a subscriber recognizes a row."""
        return set((self.full and self.primary_key) or self.identity)


class Entry(msgspec.Struct, frozen=True):
    """A table in a publication, with its row filter, the columns in that filter, and its column list."""

    condition: str = ""
    filtered: Sequence[str] = ()
    listed: Sequence[str] = ()


async def trees(sql: asyncpg.Connection, tables: Collection[int]) -> dict[int, list[Member]]:
    """Return each table, followed by its partitions."""
    found: dict[int, list[Member]] = {}
    for root, *facts in await sql.fetch(_TREES, list(tables)):
        found.setdefault(root, []).append(Member(*facts))
    return found


def write_fault(tree: Sequence[Member], entry: Entry, version: int, with_generated: bool) -> str | None:
    """Return the reason why published updates and deletes of a table fail, or None."""
    for one in tree:
        if not one.has_rows or not one.logged:
            continue
        if not one.identity:
            return _without_identity(one)
        if outside := [name for name in entry.filtered if name not in one.identity]:
            return f"the row filter uses {outside[0]!r}, which is not in the replica identity of {one.name}"
        if entry.listed and (one.full or not {*one.identity} <= {*entry.listed}):
            return f"the column list does not cover the replica identity of {one.name}"
        hidden = one.virtual if with_generated or entry.listed else one.virtual + one.stored
        if version >= GENERATED and (names := [name for name in hidden if name in one.identity]):
            return f"the replica identity of {one.name} has the generated column {names[0]!r}, which is not published"
    return None


def gap(tree: Sequence[Member], version: int) -> str | None:
    """Return the reason why the log cannot say which row an update or a delete means, or None."""
    root = tree[0]
    if not root.identity:
        return _without_identity(root)
    if version < GENERATED and not root.full and root.key & {*root.stored}:
        return f"the key of {root.name} has a generated column, which the log lacks before Postgres {GENERATED}"
    for one in tree:
        if one.has_rows and not root.key <= {*one.identity}:
            return f"partition {one.name} has another replica identity than {root.name}"
    return None


def _without_identity(table: Member) -> str:
    if not table.primary_key:
        return f"table {table.name} has no primary key"
    if not table.immediate_key:
        return f"the primary key of {table.name} is deferrable"
    return f"table {table.name} has no replica identity"


async def advice(sql: asyncpg.Connection, tree: Sequence[Member], entry: Entry, publication: str) -> str:
    """Return the remedy for a `write_fault` or a `gap`. Its SQL breaks no other publication of the table."""
    publishers = await sql.fetch(_PUBLISHERS, [one.oid for one in tree], publication)
    root = tree[0]
    version = sql.get_server_version().major
    keyed = [msgspec.structs.replace(one, full=False, identity=one.primary_key) for one in tree]
    steps = [f"alter publication {name} set ({PUBLISH_GENERATED})" for name, _, lacks in publishers if lacks]
    if not any(one.stored for one in tree):
        steps = []

    def works(members: Sequence[Member]) -> bool:
        return not (write_fault(members, entry, version, True) or gap(members, version))

    if works(tree):
        pass
    elif root.immediate_key and works(keyed):
        changed = [one for one, wanted in zip(tree, keyed, strict=True) if one != wanted]
        steps += [f"alter table {one.name} replica identity default" for one in changed]
    elif any(one.virtual for one in tree) or any(listed for _, listed, _ in publishers):
        # With these, a full identity fails every update too.
        return "give it a primary key that is not deferrable, list all of its columns, and filter only by them"
    else:
        steps += [f"alter table {one.name} replica identity full" for one in tree if not one.full]
    return f"execute `{'; '.join(steps)}`"


async def prove_writes(sql: asyncpg.Connection, tables: Iterable[Member], operations: Collection[str]) -> None:
    """Raise `BrokerRefused` if the server rejects these operations in the current transaction. ``explain`` runs the
    executor's checks, and fires no trigger."""
    for table in tables:
        if not table.has_rows or not table.logged:
            continue
        writes = {"delete": f"delete from only {table.name}"}
        if column := await sql.fetchval(_A_COLUMN, table.oid):
            writes["update"] = f"update only {table.name} set {column} = default"
        for operation in sorted(writes.keys() & operations):
            try:
                async with sql.transaction():
                    await sql.execute(f"explain {writes[operation]} where false")
            except (asyncpg.ObjectNotInPrerequisiteStateError, asyncpg.InvalidColumnReferenceError) as error:
                raise BrokerRefused(
                    f"Postgres: table {table.name} was not published, because its writes would fail: "
                    f"{' '.join(str(error).split())}"
                ) from error
            except (asyncpg.SyntaxOrAccessError, asyncpg.IntegrityConstraintViolationError, asyncpg.DataError):
                pass  # this user cannot run the statement for another reason, so the catalog has decided

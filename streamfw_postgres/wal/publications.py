"""Compares a publication with its subscribers, and creates or extends one of our own.

A publication that the user made is never altered. Ours have a comment. Those without one, from an older release or from
the printed plan, are recognized by their name and form.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import Final

import asyncpg
import msgspec

from streamfw.errors import BrokerRefused
from streamfw_postgres.schema.identifiers import quoted

from .change import OPERATIONS, Wal
from .identities import GENERATED, PUBLISH_GENERATED, Entry, Member, advice, gap, prove_writes, trees, write_fault
from .plans import SlotPlan
from .shards import filter_of, modulus_of, remainder_of
from .tables import check_readable

_OURS: Final = "Made by streamfw."
_FRESH: Final = "Made by streamfw, and waiting for its first slot."
_WRITES: Final = frozenset({"update", "delete"})
_VIA_ROOT: Final = "publish_via_partition_root = true"  # changes have the table's name, and not that of a partition
_LOCK: Final = "select pg_advisory_xact_lock(7377, 22433)"
_TABLES: Final = """
select c.oid, c.relkind::text from unnest($1::text[], $2::text[]) with ordinality t (namespace, name, place)
left join pg_namespace n on n.nspname = t.namespace
left join pg_class c on c.relnamespace = n.oid and c.relname = t.name order by t.place"""
_NAMESAKE: Final = """
select concat(nullif(schemaname, 'public') || '.', tablename) from pg_tables
where lower(tablename) = lower(trim($1)) order by 1 limit 1"""
_NOT_LOGGED: Final = {"v": "a view", "m": "a materialized view", "f": "a foreign table"}
# $1 table, $2 tables with a subscriber.
_HEIR: Final = """
select c.oid::regclass::text from pg_inherits i join pg_class c on c.oid = i.inhrelid
where i.inhparent = $1 and not c.relispartition and c.oid <> all($2::oid[])"""
# Columns that older servers lack are read by way of JSON.
_PUBLICATION: Final = """
select array_remove(array[case when pubinsert then 'insert' end, case when pubupdate then 'update' end,
  case when pubdelete then 'delete' end, case when pubtruncate then 'truncate' end], null) as operations,
  pubviaroot, puballtables, to_jsonb(p) ->> 'pubgencols' = 's' as generated,
  obj_description(oid, 'pg_publication') as comment
from pg_publication p where pubname = $1"""
_ENTRIES: Final = r"""
select c.oid, r.oid is not null as named, coalesce(to_jsonb(t) ->> 'rowfilter', ''),
  array(select attname::text from regexp_matches(to_jsonb(r) ->> 'prqual', ':varattno (\d+)', 'g') m
    join pg_attribute on attrelid = c.oid and attnum = m[1]::int),
  case when to_jsonb(r) ->> 'prattrs' is null then '{}'
    else array(select jsonb_array_elements_text(to_jsonb(t) -> 'attnames')) end
from pg_publication_tables t join pg_publication p using (pubname)
join pg_namespace n on n.nspname = t.schemaname join pg_class c on c.relnamespace = n.oid and c.relname = t.tablename
left join pg_publication_rel r on r.prpubid = p.oid and r.prrelid = c.oid
where t.pubname = $1"""
_FILTER: Final = """
select coalesce(to_jsonb(t) ->> 'rowfilter', '') from pg_publication_tables t where pubname = $1 limit 1"""


class Review(msgspec.Struct):
    """The state of a slot's publication."""

    tables: dict[int, Wal]
    """The tables with a subscriber, by oid."""
    trees: dict[int, list[Member]]
    """These and all published tables, with their partitions."""
    entries: dict[int, Entry]
    """The published tables."""
    operations: Sequence[str] = ()
    """The published operations, after `missing`."""
    exists: bool = False
    ours: bool = True
    fresh: bool = True
    """True until a slot was created for it."""
    missing: list[str] = []
    """The statements that create or extend it."""
    broken: list[str] = []
    """Sentences about writes that fail because of it."""
    mend: str | None = None
    """The statement that ends some of those, as after an upgrade to Postgres 18. A start does not need it."""
    warnings: list[str] = []

    @property
    def added(self) -> dict[int, Wal]:
        """The tables that it lacks."""
        return {oid: source for oid, source in self.tables.items() if oid not in self.entries}

    def skips_others(self, plan: SlotPlan) -> bool:
        """Return whether the changes of published tables without a subscriber are skipped."""
        shared = any(source.slot is not None for source in plan.sources)
        return any(source.skip_other_tables for source in plan.sources) or not (self.ours or shared)

    def remedy_for_others(self, plan: SlotPlan, oids: Sequence[int]) -> str:
        """Return what to do about published tables without a subscriber. It also has to work for ``capture``."""
        if not self.ours:
            return "read all tables of the slot in this process, or take the others out of your publication"
        tables = ", ".join(f"only {self.trees[oid][0].name}" for oid in oids)
        drop = f"alter publication {quoted(plan.publication)} drop table {tables}"
        return f"read all tables of the slot in this process, or give up these changes with `{drop}`"


class _Options(msgspec.Struct, frozen=True):
    """The options that a publication has now. A missing one has none."""

    operations: frozenset[str] = frozenset()
    generated: bool = False
    via_root: bool = False

    @classmethod
    def of(cls, known: asyncpg.Record | None) -> _Options:
        if known is None:
            return cls()
        return cls(frozenset(known["operations"]), bool(known["generated"]), known["pubviaroot"])


async def subscribed(plan: SlotPlan, sql: asyncpg.Connection) -> dict[int, Wal]:
    """Return the tables with a subscriber, by oid. Raises `BrokerRefused` if one is missing."""
    tables: dict[int, Wal] = {}
    rows = await sql.fetch(_TABLES, [one.place[0] for one in plan.tables], [one.place[1] for one in plan.tables])
    for source, (oid, kind) in zip(plan.tables, rows, strict=True):
        if kind in _NOT_LOGGED:
            raise BrokerRefused(
                f"Postgres: {source.table!r} is {_NOT_LOGGED[kind]}, and the log has only the changes of tables: "
                "subscribe to those that it reads"
            )
        if kind not in ("r", "p"):
            other = await sql.fetchval(_NAMESAKE, source.place[1])
            hint = f"; did you mean {other!r}?" if other else ""
            raise BrokerRefused(f"Postgres: there is no table {source.table!r}: create it, or rename it back{hint}")
        tables[oid] = source
    return tables


async def review(plan: SlotPlan, sql: asyncpg.Connection) -> Review:
    """Return the state of a publication. Raises `BrokerRefused` if it lacks something that we must not add."""
    tables = await subscribed(plan, sql)
    known = await sql.fetchrow(_PUBLICATION, plan.publication)
    rows = await sql.fetch(_ENTRIES, plan.publication) if known else []
    entries = {oid: Entry(*facts) for oid, _, *facts in rows}
    found = Review(tables, await trees(sql, {*tables, *entries}), entries)
    _check_shards(plan, found)
    if known is not None:
        found.exists = True
        found.fresh = known["comment"] == _FRESH
        found.ours = all(row["named"] for row in rows) and _is_ours(plan, known, found)
    options = _Options.of(known)
    if found.ours:
        await _review_ours(plan, sql, found, options)
    else:
        found.operations = [one for one in OPERATIONS if one in options.operations]
        await _check_tables(plan, sql, found, options.generated, widens=False)
        _check_theirs(plan, found, options.via_root)
    others = sorted(entries.keys() - tables.keys())
    if others and not found.skips_others(plan):
        names = ", ".join(found.trees[oid][0].name for oid in others)
        found.warnings.append(
            f"publication {plan.publication!r} has tables that this process does not read ({names}), so it stops at "
            f"their next change: {found.remedy_for_others(plan, others)}"
        )
    return found


async def _review_ours(plan: SlotPlan, sql: asyncpg.Connection, found: Review, options: _Options) -> None:
    """Note the statements that create or extend a publication of our own. One with tables loses no operation."""
    wanted: set[str] = {one for source in plan.tables for one in source.published}
    if found.entries:
        wanted |= options.operations
    found.operations = [one for one in OPERATIONS if one in wanted]
    new_operations = wanted - options.operations
    must_change = not found.exists or bool(found.added or new_operations)
    await _check_tables(plan, sql, found, must_change or options.generated, widens=bool(new_operations & _WRITES))
    if must_change:
        lacks_generated = not options.generated and any(tree[0].stored for tree in found.trees.values())
        outdated = wanted != options.operations or lacks_generated or not options.via_root
        found.missing = await _statements(plan, sql, found, outdated)


def _is_ours(plan: SlotPlan, known: asyncpg.Record, found: Review) -> bool:
    if known["comment"] in (_OURS, _FRESH):
        return True
    entries = found.entries.values()
    if known["puballtables"] or any(one.listed or (one.condition and plan.shards == 1) for one in entries):
        return False
    if all(source.publication is None for source in plan.sources):
        return bool(known["pubviaroot"]) or not entries
    # We always set this option. A user has no reason to, without a partitioned table.
    return bool(known["pubviaroot"]) and not known["comment"] and all(tree[0].has_rows for tree in found.trees.values())


def _check_shards(plan: SlotPlan, found: Review) -> None:
    for oid, entry in found.entries.items():
        count = modulus_of(entry.condition) or 1
        if count != plan.shards and (oid in found.tables or found.added):
            raise _other_number(plan.slot, count, plan.shards)


def _other_number(slot: str, count: int, wanted: int) -> BrokerRefused:
    return BrokerRefused(
        f"Postgres: the changes of slot {slot!r} are divided into {count} shards, and the app has shards={wanted}: use "
        f"shards={count}, or change the number to {wanted} with `streamfw postgres reshard --app MODULE:APP` or "
        "`streamfw capture FILE --reshard`"
    )


async def number_of(publication: str, sql: asyncpg.Connection) -> int | None:
    """Return the number of shards in a publication's filter. None if it is missing, or has no table."""
    condition = await sql.fetchval(_FILTER, publication)
    return None if condition is None else modulus_of(condition) or 1


async def shard_of(publication: str, sql: asyncpg.Connection) -> int | None:
    """Return the shard that a publication selects. None if it is missing, or has no table."""
    if (condition := await sql.fetchval(_FILTER, publication)) is None:
        return None
    return remainder_of(condition) if modulus_of(condition) else 0


async def selects_nothing(publication: str, sql: asyncpg.Connection) -> bool:
    """Return whether a publication has the filter of a surplus slot."""
    condition = await sql.fetchval(_FILTER, publication) or ""
    count = modulus_of(condition)
    return count is not None and remainder_of(condition) >= count


async def check_number(first: str, wanted: int, sql: asyncpg.Connection) -> None:
    """Raise `BrokerRefused` if there is another number of shards. `first`: the slot of the first one."""
    if (count := await number_of(first, sql)) not in (None, wanted):
        raise _other_number(first, count or 1, wanted)


async def _check_tables(plan: SlotPlan, sql: asyncpg.Connection, found: Review, generated: bool, widens: bool) -> None:
    """Refuse the faults that a change of the publication would cause, and note those that exist already."""
    version = sql.get_server_version().major
    for oid, tree in found.trees.items():
        source = found.tables.get(oid)
        is_new = oid not in found.entries
        entry = found.entries.get(oid, Entry())
        if source is not None and (unseen := await _unseen_rows(sql, tree, found)):
            if is_new:
                raise BrokerRefused(f"Postgres: {unseen}")
            found.warnings.append(unseen)
        if not _WRITES.intersection(found.operations):
            continue
        fault = write_fault(tree, entry, version, generated)
        if reason := fault or (source is not None and gap(tree, version)):
            remedy = await advice(sql, tree, entry, plan.publication)
            if is_new or widens:
                raise BrokerRefused(
                    f"Postgres: {reason}, so its updates and deletes cannot be published: {remedy}, or choose "
                    "Wal(.., operations=('insert',)) with a slot and a publication of its own"
                )
            if fault:
                found.broken.append(f"publication {plan.publication!r} makes writes fail, because {reason}: {remedy}")
                if found.ours and not write_fault(tree, entry, version, True):
                    found.mend = f"alter publication {quoted(plan.publication)} set ({PUBLISH_GENERATED})"
            else:
                found.warnings.append(f"{reason}, so its updates and deletes may lack their key: {remedy}")
        elif source is not None and not tree[0].has_rows and not tree[0].immediate_key:
            found.warnings.append(
                f"each new partition of {tree[0].name} needs a replica identity, or its updates and deletes fail"
            )


async def _unseen_rows(sql: asyncpg.Connection, tree: Sequence[Member], found: Review) -> str | None:
    """Return a sentence about rows of a table whose changes do not arrive, or None."""
    for one in tree:
        if not one.logged:
            return f"{one.name} is unlogged or foreign, so its changes are not in the log: make it a logged table"
    if heir := await sql.fetchval(_HEIR, tree[0].oid, list(found.tables)):
        return (
            f"{heir} inherits from {tree[0].name}, and its changes have its own name: subscribe to it with the same "
            "slot=, or name a publication of your own that has only the parent"
        )
    return None


def _check_theirs(plan: SlotPlan, found: Review, via_root: bool) -> None:
    """Check that the user's publication has what the subscribers need."""
    name = quoted(plan.publication)
    for oid, source in found.added.items():
        tree = found.trees[oid]
        steps = [] if via_root or tree[0].has_rows else [f"alter publication {name} set ({_VIA_ROOT})"]
        if not steps or not any(one.oid in found.entries for one in tree):
            steps.append(f"alter publication {name} add table only {tree[0].name}")
        raise BrokerRefused(
            f"Postgres: your publication {plan.publication!r} lacks table {source.table!r}, so its changes are missed: "
            f"execute `{'; '.join(steps)}`"
        )
    for source in plan.tables:
        if lacking := [one for one in source.published if one not in found.operations]:
            text = (
                f"your publication {plan.publication!r} does not publish {', '.join(lacking)}: choose "
                f"Wal({source.table!r}, operations={tuple(found.operations)!r}), or another publication"
            )
            if source.operations != OPERATIONS:
                raise BrokerRefused(f"Postgres: {text}")
            found.warnings.append(text)


async def _statements(plan: SlotPlan, sql: asyncpg.Connection, found: Review, outdated: bool) -> list[str]:
    """Return the SQL for our publication. `outdated`: its options have to change."""
    name = quoted(plan.publication)
    entries = []
    if not found.tables:  # messages belong to no publication, but the server wants one
        return [f"create publication {name}"]
    for oid, source in found.added.items():
        entries.append(await _entry(plan, sql, oid, source))
        if source.snapshot or source.reselect:
            await check_readable(sql, oid, source)
    options = f"publish = '{', '.join(found.operations)}', {_VIA_ROOT}"
    if sql.get_server_version().major >= GENERATED:
        options += f", {PUBLISH_GENERATED}"  # always, because such a column may join the identity later
    if not found.exists:
        return [f"create publication {name} for table {', '.join(entries)} with ({options})"]
    first = [f"alter publication {name} set ({options})"] if outdated else []
    return first + [f"alter publication {name} add table {one}" for one in entries]


async def _entry(plan: SlotPlan, sql: asyncpg.Connection, oid: int, source: Wal) -> str:
    """Return a table with its filter. That of a surplus slot selects no row."""
    only = "only " if await sql.fetchval(_HEIR, oid, []) else ""
    table = f"{only}{'.'.join(map(quoted, source.place))}"
    if plan.shards == 1 and not plan.is_surplus:
        return table
    return f"{table} where ({await filter_of(sql, source.place, plan.shard, plan.shards)})"


async def redivide(plan: SlotPlan, sql: asyncpg.Connection) -> list[str]:
    """Give our publication the filter of `plan`, in the open transaction. Return the statements."""
    await sql.execute(_LOCK)
    name = quoted(plan.publication)
    published = (await sql.fetch(_PUBLICATION, plan.publication))[0]["operations"]
    entries = [await _entry(plan, sql, *one) for one in (await subscribed(plan, sql)).items()]
    statements = [f"alter publication {name} set table {', '.join(entries)}"]
    wanted = {*published} - {"truncate"} | {one for source in plan.tables for one in source.published}
    if wanted != {*published}:
        operations = ", ".join(one for one in OPERATIONS if one in wanted)
        statements.append(f"alter publication {name} set (publish = '{operations}')")
    await sql.execute("; ".join(statements))
    return statements


async def publish(plan: SlotPlan, sql: asyncpg.Connection) -> Review:
    """Create or extend our publication in one transaction, which also proves that its tables accept writes. Return the
    state before. Raises `BrokerRefused`, and then nothing has changed."""
    async with sql.transaction():
        await sql.execute(_LOCK)
        found = await review(plan, sql)
        for statement in found.missing:
            try:
                await sql.execute(statement)
            except asyncpg.InsufficientPrivilegeError as error:
                raise BrokerRefused(
                    f"Postgres: {error.args[0]}: let the owner of the tables, with the right to create in the "
                    f"database, execute `{'; '.join(found.missing)}`"
                ) from error
            except asyncpg.FeatureNotSupportedError as error:
                raise BrokerRefused(
                    f"Postgres: Wal(shards=) cannot divide this key: {' '.join(str(error).split())} Leave out shards="
                ) from error
        if not found.exists:
            await sql.execute(f"comment on publication {quoted(plan.publication)} is '{_FRESH}'")
        if found.missing:
            after = await review(plan, sql)
            for source in after.added.values():
                raise BrokerRefused(
                    f"Postgres: {source.table!r} is a partition of another table of slot {plan.slot!r}, which gets its "
                    "changes: give it a slot of its own"
                )
            await prove_writes(sql, [one for tree in after.trees.values() for one in tree], after.operations)
    return found


async def mend_writes(plan: SlotPlan, sql: asyncpg.Connection) -> Review:
    """Execute `Review.mend`, if the user owns the publication. Return the state afterwards."""
    if (statement := (await review(plan, sql)).mend) is not None:
        with suppress(asyncpg.InsufficientPrivilegeError):  # `Review.broken` then names the statement
            await sql.execute(statement)
    return await review(plan, sql)


async def has_had_slot(publication: str, sql: asyncpg.Connection) -> bool:
    """Return whether a publication exists, and does not wait for its first slot."""
    known = await sql.fetchrow(_PUBLICATION, publication)
    return known is not None and known["comment"] != _FRESH


async def note_slot(plan: SlotPlan, sql: asyncpg.Connection) -> None:
    """Note that a fresh publication has its slot. A later slot for it has missed changes."""
    try:
        await sql.execute(f"comment on publication {quoted(plan.publication)} is '{_OURS}'")
    except asyncpg.InsufficientPrivilegeError:
        pass  # another user owns it, and only a warning depends on this

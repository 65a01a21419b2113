"""What the log does not say about a table: how to read types of this database, and sometimes the key.

The catalog describes a table as it is today, and the log as it was at a change. Columns keep their order when they are
renamed or get another type, and dropped ones keep their place in the catalog. So the two are matched by position.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

import asyncpg
import msgspec

from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .pgoutput import Column, Relation
from .values import known_types, type_of

_TYPES: Final = """
select oid, typtype::text, typbasetype, case when typcategory = 'A' then typelem else 0 end
from pg_type where oid = any($1::oid[])"""
_BUILT_IN: Final = "select oid from pg_type where typname = $1 and typnamespace = 'pg_catalog'::regnamespace"
# Oids.
_TEXT = 25
_TEXTS = 1009
_MARKS_NO_KEY: Final = "fn"  # replica identities with which the log says that all columns, or none, are the key
# $1 table, $2 transaction, $3 publication. Old rows may have a negative age.
_ATTRIBUTES: Final = """
select attname::text, atttypid, attisdropped, age(a.xmin), coalesce(age(a.xmin) between 0 and change.age, false),
  attgenerated <> '' or exists (
    select from pg_publication_rel r join pg_publication p on p.oid = prpubid
    where prrelid = $1 and pubname = $3 and to_jsonb(r) ->> 'prattrs' !~ ('\\m' || attnum || '\\M')),
  coalesce(attnum = any(conkey), false), coalesce(age(k.xmin) between 0 and change.age, false)
from pg_attribute a left join pg_constraint k on conrelid = attrelid and contype = 'p', age($2::text::xid) change (age)
where attrelid = $1 and attnum > 0 order by attnum"""


class _Attribute(NamedTuple):
    """A column in the catalog. `age`: of its last alteration, in transactions. `newer`: that began after the change.
    `unpublished`: the log may lack it. `key_is_newer`: the primary key was built after the change."""

    name: str
    type_oid: int
    dropped: bool
    age: int
    newer: bool
    unpublished: bool
    key: bool
    key_is_newer: bool


def _matched(logged: Sequence[Column], attributes: Sequence[_Attribute]) -> dict[str, _Attribute]:
    """Return the catalog's column for each one in the log. It is unknown how many of the dropped columns were gone
    already, and whether unpublished ones were so then. The answer with most equal names wins, and then the one that
    fits the times of the drops."""
    names = {column.name for column in logged}
    drops = sorted((one for one in attributes if one.dropped), key=lambda one: one.age % 2**32, reverse=True)
    older = sum(not one.newer for one in drops)
    best = -1
    found = {one.name: one for one in attributes if one.name in names}
    for present in ([one for one in attributes if one.name in names or not one.unpublished], attributes):
        for count in sorted(range(len(drops) + 1), key=lambda count: abs(count - older)):
            gone = set(drops[:count])
            left = [one for one in present if one not in gone]
            pairs = {column.name: one for column, one in zip(logged, left, strict=False)}
            score = sum(name == one.name for name, one in pairs.items())
            if len(left) >= len(logged) and score > best:
                best = score
                found = pairs
            if best == len(logged):
                return found
    return found


async def names_today(sql: asyncpg.Connection, relation: Relation, xid: int, publication: str) -> dict[str, str]:
    """Return the current name of each column that a table had in a transaction, unless it was dropped."""
    attributes = [_Attribute(*row) for row in await sql.fetch(_ATTRIBUTES, relation.oid, str(xid), publication)]
    return {name: one.name for name, one in _matched(relation.columns, attributes).items() if not one.dropped}


class Columns:
    """Completes descriptions of tables, and remembers the types of one database. `warn`: logs a text once."""

    def __init__(self, role: DedicatedConnection, publication: str, warn: Callable[[str], None]) -> None:
        self._role = role
        self._publication = publication
        self._warn = warn
        self.clear()

    def clear(self) -> None:
        """Forget the types, because a restored server may use their oids for others."""
        self._types = known_types()

    async def complete(self, relation: Relation, xid: int | None = None) -> None:
        """Add how to read the columns, and what identifies a row. `xid`: the transaction of a change, unless the
        description is that of today. Raises `BrokerError`."""
        rows = await self._role.fetch(_ATTRIBUTES, relation.oid, None if xid is None else str(xid), self._publication)
        attributes = [_Attribute(*row) for row in rows]
        matched = _matched(relation.columns, attributes)
        relation.today = {name: one.name for name, one in matched.items() if not one.dropped}
        relation.altered = not rows or any(one.newer for one in matched.values())
        if relation.identity in _MARKS_NO_KEY:
            relation.identify_by(self._key(relation, attributes, matched))
        if unknown := [column.type_oid for column in relation.columns if column.type_oid not in self._types]:
            await self._ask(unknown)
        relation.columns = tuple([await self._with_known_type(relation, column) for column in relation.columns])
        relation.types = tuple(self._types[column.type_oid] for column in relation.columns)

    def _key(self, relation: Relation, attributes: Sequence[_Attribute], matched: dict[str, _Attribute]) -> set[str]:
        """Return the names that the columns of the primary key had in a description."""
        today = {one.name for one in attributes if one.key}
        key = {name for name, one in matched.items() if one.key}
        if key != today and today <= matched.keys() and attributes[0].key_is_newer:
            key = today  # a new column has taken over the name and the key
        elif len(key) == len(today) and attributes:
            return key
        else:
            key = set()  # a part of a key identifies nothing
        self._warn(
            f"the log does not name the primary key that {relation.name!r} had at some of its changes, so they have "
            f"{f'the key {sorted(key)}' if key else 'no key'}; Wal(.., snapshot=True) delivers the rows as they are now"
        )
        return key

    async def _with_known_type(self, relation: Relation, column: Column) -> Column:
        """Replace a type that was dropped since the change, by way of the name that the log has for it."""
        if column.type_oid in self._types:
            return column
        schema, name = relation.type_names.get(column.type_oid, ("?", ""))
        if schema or (oid := await self._role.value(_BUILT_IN, name)) is None:
            oid = _TEXTS if name.startswith("_") else _TEXT
            self._warn(f"the type of {column.name!r} in {relation.name!r} was dropped: earlier changes have its text")
        await self._ask([oid])
        return msgspec.structs.replace(column, type_oid=oid)

    async def _ask(self, oids: Sequence[int]) -> None:
        """Ask the database for unknown types. A domain or array may need those of another one first."""
        if unknown := [oid for oid in oids if oid and oid not in self._types]:
            rows = await self._role.fetch(_TYPES, unknown)
            await self._ask([one for _, _, *more in rows for one in more])
            self._types |= {oid: type_of(self._types, *rest) for oid, *rest in rows}

"""What the log does not say about a table: how to read types of this database, and sometimes the key."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .pgoutput import Relation
from .values import TEXT, ColumnType, known_types, type_of

__all__ = ["Columns"]

_TYPES: Final = """
select oid, typtype::text, typbasetype, case when typcategory = 'A' then typelem else 0 end
from pg_type where oid = any($1::oid[])"""
_MARKS_NO_KEY: Final = "fn"  # replica identities with which the log says that all columns, or none, are the key
_PRIMARY_KEY: Final = """
select array(select a.attname::text from pg_index i
  join pg_attribute a on a.attrelid = i.indrelid and a.attnum = any(i.indkey[:i.indnkeyatts - 1])
  where i.indrelid = $1 and i.indisprimary)"""


class Columns:
    """Completes descriptions of tables, and remembers the types of one database."""

    def __init__(self, role: DedicatedConnection) -> None:
        self._role = role
        self._types = known_types()

    async def complete(self, relation: Relation) -> None:
        """Add how to read the columns, and what identifies a row. Raises `BrokerError`."""
        if relation.identity in _MARKS_NO_KEY:
            key = set(await self._role.value(_PRIMARY_KEY, relation.oid))
            # A part of a key identifies nothing.
            relation.identify_by(key if key <= {column.name for column in relation.columns} else ())
        unknown = [column.type_oid for column in relation.columns if column.type_oid not in self._types]
        if unknown:
            await self._ask(unknown)
        relation.types = tuple(self._types[column.type_oid] for column in relation.columns)

    async def _ask(self, unknown: Sequence[int]) -> None:
        """Ask the database for types. A domain or array may need those of another one first."""
        rows = await self._role.fetch(_TYPES, unknown)
        if others := {one for _, _, *more in rows for one in more if one and one not in self._types}:
            await self._ask(sorted(others))
        found: dict[int, ColumnType] = {oid: type_of(self._types, *rest) for oid, *rest in rows}
        self._types |= dict.fromkeys(unknown, TEXT) | found

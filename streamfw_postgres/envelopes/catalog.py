"""Reads the facts about a table that Debezium's events contain and the log lacks."""

from __future__ import annotations

from typing import Final, NamedTuple

from streamfw_postgres.sessions.dedicated import DedicatedConnection
from streamfw_postgres.wal.pgoutput import Relation

_TYPES: Final = """
with recursive used (oid) as (
  select unnest($1::oid[])
  union select greatest(t.typbasetype, t.typelem) from used join pg_type t using (oid))
select oid, typname::text, typbasetype, typtypmod, case when typinput = 'array_in'::regproc then typelem else 0 end,
  (select string_agg(enumlabel, ',' order by enumsortorder) from pg_enum where enumtypid = t.oid), typtype = 'c'
from used join pg_type t using (oid)"""
_COLUMNS: Final = """
select attname::text, attnotnull or t.typnotnull, pg_get_expr(adbin, adrelid)
from pg_attribute join pg_type t on t.oid = atttypid
left join pg_attrdef on adrelid = attrelid and adnum = attnum and attgenerated = ''
where attrelid = $1 and attnum > 0"""
_KEYS: Final = """
select array(select attname::text from unnest(indkey[:indnkeyatts - 1]) with ordinality k (number, place)
  join pg_attribute on attrelid = indrelid and attnum = number order by place)
from pg_index where indrelid = $1 and indisunique and indisvalid and indexprs is null and indpred is null
order by indisprimary desc, indexrelid::regclass::text"""


class SqlType(NamedTuple):
    """A row of ``pg_type``. `base`, `modifier`: of a domain. `element`: of an array. `labels`: of an enum."""

    name: str
    base: int = 0
    modifier: int = -1
    element: int = 0
    labels: str | None = None
    composite: bool = False


class TableFacts(NamedTuple):
    """A table as it is now, with the names in the log. `required`: its ``not null`` columns. `defaults`: in SQL. `key`:
    in its index's order."""

    database: str
    types: dict[int, SqlType]
    required: set[str]
    defaults: dict[str, str]
    key: list[str]


async def read_facts(sql: DedicatedConnection, relation: Relation) -> TableFacts:
    """Ask the catalog. Raises `BrokerError`."""
    types = await sql.fetch(_TYPES, [column.type_oid for column in relation.columns])
    then = {today: name for name, today in relation.today.items()}  # the names in the log
    columns = [(then[name], *rest) for name, *rest in await sql.fetch(_COLUMNS, relation.oid) if name in then]
    # A key is of use only if the log has it for deletes.
    logged = set(relation.key) or {column.name for column in relation.columns}
    keys = [[then.get(name, "") for name in names] for (names,) in await sql.fetch(_KEYS, relation.oid)]
    keys = [names for names in keys if logged.issuperset(names)]
    return TableFacts(
        await sql.value("select current_database()::text"),
        {oid: SqlType(*rest) for oid, *rest in types},
        {name for name, required, _ in columns if required},
        {name: default for name, _, default in columns if default},
        keys[0] if keys else list(relation.key),
    )

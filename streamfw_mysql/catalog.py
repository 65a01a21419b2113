"""Reads the facts of a service's table, and checks it. The rules here are those that only MySQL has."""

from __future__ import annotations

import re
from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import dropwhile
from typing import Final, cast

from streamfw.broker import Subscription
from streamfw.brokerkit.own_tables import rules
from streamfw.brokerkit.own_tables.decoding import RowBodies
from streamfw.brokerkit.own_tables.facts import Index, Reference, TableFacts
from streamfw.brokerkit.own_tables.options import WRITTEN, QueueTable
from streamfw.brokerkit.own_tables.placeholders import filled
from streamfw.brokerkit.sql.database import Session
from streamfw.brokerkit.sql.own_layout import OwnLayout
from streamfw.errors import BrokerRefused

from .columns import FACTS, TypedColumn
from .database import MySqlDatabase
from .dialect import MariaDbDialect, dialect_of

# Values of these types cannot be sent back exactly, or have no index as a whole.
_NO_IDS: Final = re.compile(r"float|double|bit|set|json|.*(text|blob)")
_OF_TABLE: Final = "where table_schema = ? and table_name = ?"
_CHECKS: Final = """select constraint_name, check_clause from information_schema.check_constraints
where constraint_schema = ? and table_name = ?"""
_REFERENCES: Final = """select table_name, delete_rule in ('RESTRICT', 'NO ACTION')
from information_schema.referential_constraints where unique_constraint_schema = ? and referenced_table_name = ?"""


def _refuse(table: QueueTable, mistakes: Iterable[str]) -> None:
    if text := "; ".join(mistakes):
        raise BrokerRefused(f"MySQL: table {table.table!r}: {text}")


@contextmanager
def _tried(table: QueueTable, what: str) -> Generator[None, None, None]:
    try:
        yield
    except BrokerRefused as error:
        _refuse(table, [f"{what} is refused: {str(error).removeprefix('MySQL: a statement: ')}"])


def _means_json(column: str, clause: str) -> bool:
    """MariaDB's type JSON is text with a constraint. Its quotes depend on `sql_mode` and `sql_quote_show_create`."""
    spellings = [column, *[quote + column.replace(quote, 2 * quote) + quote for quote in '`"']]
    return clause in [f"json_valid({name})" for name in spellings]


async def publishers_layout(session: Session, table: QueueTable, whole: bool = False) -> OwnLayout:
    """See `ReadLayout`. `whole`: also read the indexes and the foreign keys."""
    ((current, version),) = await session.rows("select database(), version()")
    dialect = dialect_of(version)
    place = await _place(session, table, current)
    checks = await session.rows(_CHECKS, place) if isinstance(dialect, MariaDbDialect) else ()
    json = {name for name, clause in checks if _means_json(name, clause)}
    sql = f"select {FACTS} from information_schema.columns {_OF_TABLE} order by ordinal_position"
    found = [[one.decode() if isinstance(one, bytes) else one for one in row] for row in await session.rows(sql, place)]
    columns = {row[0]: TypedColumn(dialect, row, row[0] in json) for row in found}
    references = await session.rows(_REFERENCES, place) if whole else ()
    facts = TableFacts(
        is_view=False,
        columns={name: column.facts for name, column in columns.items()},
        indexes=await _indexes(session, place) if whole else [],
        references=[Reference(other, bool(forbids)) for other, forbids in references],
    )
    _refuse(table, rules.column_mistakes(table, facts))
    return OwnLayout(dialect, table, ".".join(map(dialect.quoted, place)), columns, facts)


async def subscribers_layout(
    database: MySqlDatabase, session: Session, subscription: Subscription, decoder: RowBodies | None
) -> OwnLayout:
    """See `SqlConnection.layout_of`."""
    table = subscription.source
    ordered = subscription.ordered_by is not None
    log = database.log
    assert isinstance(table, QueueTable)
    layout = await publishers_layout(session, table, whole=True)
    facts = layout.facts
    reading = rules.Reading(table, facts, subscription, _index(layout, "keys", rules.index_columns(table, True)))
    mistakes = rules.subscriber_mistakes(reading, log, tolerated=[rules.indexed_keys])
    _refuse(table, [*_of_columns(layout, database.login.in_utc), *mistakes])
    inside = {*table.ids, *next((one.columns for one in facts.indexes if one.name == "PRIMARY"), ())}
    outside = [column for name, column in layout.columns.items() if name not in inside]
    named = table.roles.values()  # a migration may drop any other column
    outside.sort(key=lambda one: (one.facts.name not in named, one.facts.kind not in ("integer", "timestamp")))
    layout.use_indexes(cast(Index, facts.unique_index(table.ids)).name, None, outside[0].sql if outside else None)
    for what, sql in _statements(layout):
        with _tried(table, what):
            await session.rows(sql, [None] * sql.count("?"))
    with _tried(table, "query="):
        mistakes = await layout.choose_body(session, ordered, decoder)
    _refuse(table, mistakes)
    if (wanted := _missing_index(layout, ordered)) is not None:
        rules.warn_of_index(table, log, _index(layout, "claims", wanted))
    for column in (layout.roles[role].facts for role in ("done", "dead") if role in layout.roles):
        if column.is_flag and column.nullable:
            text = "table %r: no index serves claims while the flag %r may be null: make it `not null default 0`"
            log.warning(text, table.table, column.name)
    layout.read_again = partial(subscribers_layout, database, subscription=subscription, decoder=decoder)
    return layout


async def _place(session: Session, table: QueueTable, current: str) -> Sequence[str]:
    """Return the database and the name of a table with transactions."""
    for place in ([current, table.table], table.table.split(".", 1)):
        sql = f"select engine from information_schema.tables {_OF_TABLE}"
        for (engine,) in await session.rows(sql, place) if len(place) == 2 else ():
            if engine is None:
                _refuse(table, ["it is a view, whose rows cannot be held: name the table itself"])
            if engine != "InnoDB":
                _refuse(table, [f"its engine {engine} has no row locks: run `alter table .. engine=InnoDB`"])
            return place
    missing = BrokerRefused(
        f"MySQL: there is no table {table.table!r} in {current!r}: check its spelling and case and the user's rights, "
        "or write 'database.table'"
    )
    missing.of_rights = True  # the server hides a table from a user without rights on it
    raise missing


def _of_columns(layout: OwnLayout, in_utc: bool) -> Iterator[str]:
    for role, name in layout.table.columns:
        column = cast(TypedColumn, layout.columns[name])
        if role == "id" and _NO_IDS.fullmatch(column.base):
            yield f"id={name!r}: the column has the type {column.facts.type}, by which a row cannot be found again"
        elif role in (*WRITTEN, "id", "order") and "on update" in column.extra:
            yield f"{role}={name!r}: each claim would change it: drop its `on update`"
        elif role == "due" and column.base == "datetime" and "current_timestamp" in column.default and not in_utc:
            yield (
                f"due={name!r}: its default is local time, and we read UTC: make it a timestamp, or use "
                "default (utc_timestamp(6))"
            )


async def _indexes(session: Session, place: Sequence[str]) -> list[Index]:
    sql = f"select * from information_schema.statistics {_OF_TABLE} order by index_name <> 'PRIMARY', seq_in_index"
    indexes: dict[str, Index] = {}
    for found in await session.named(sql, place):
        part = {key.lower(): value for key, value in found.items()}
        if part["index_type"] == "BTREE" and part.get("is_visible") != "NO" and part.get("ignored") != "YES":
            name = str(part["index_name"])
            whole = part["column_name"] and not part["sub_part"]
            index = indexes.setdefault(name, Index(name, part["non_unique"] == 0, False, []))
            index.columns.append(str(part["column_name"]) if whole else None)
    return list(indexes.values())


def _missing_index(layout: OwnLayout, ordered: bool) -> list[str] | None:
    """Return the columns for an index, unless one leads to the open rows in the order of claims. The optimizer cannot
    say, because it scans any small table."""
    table = layout.table
    indexes = layout.facts.indexes
    fixed = [name for name in (table.queue, table.status, table.done, table.dead) if name]
    order = [name for name in (table.priority, None if ordered else table.due, table.order) if name] or [table.ids[0]]
    tested = re.findall(r"\w+", table.where or "")
    narrowing = {table.queue, table.status, table.done} - {None}
    for index in indexes:
        columns = [*index.columns, *indexes[0].columns]  # each index ends with the primary key
        rest = list(dropwhile(lambda name: name not in order and name in (*fixed, *tested), columns))
        if rest[: len(order)] == order and (not narrowing or columns[0] in (*fixed, *tested)):
            return None
    return list(dict.fromkeys([*fixed, *order, *table.ids]))


def _index(layout: OwnLayout, purpose: str, names: Sequence[str]) -> str:
    columns = ", ".join([layout.columns[name].sql for name in names])
    return f"create index streamfw_{purpose} on {layout.sql} ({columns})".replace("\0", "?")


def _statements(layout: OwnLayout) -> Iterator[tuple[str, str]]:
    """Yield statements without an effect, by which the server checks the service's SQL and the user's rights."""
    table = layout.table
    yield "where=" if table.where else "reading", f"select * from {layout.sql} where {layout.wanted} limit 0 for update"
    if written := [f"{one.sql} = {one.sql}" for role, one in layout.roles.items() if role in WRITTEN]:
        yield "updating", f"update {layout.sql} set {', '.join(written)} where false"
    if table.deletes:
        yield "deleting", f"delete from {layout.sql} where false"
    for option in ("on_done", "on_retry", "on_dead"):
        sql = getattr(table, option)
        if sql is not None and not sql.lstrip().lower().startswith("call"):
            yield f"{option}=", f"explain {filled(layout.dialect.verbatim(sql).strip().rstrip(';'), lambda _: '?')}"

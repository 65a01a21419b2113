"""Reads the facts of a service's table, and checks it."""

from __future__ import annotations

import logging
import re
import sqlite3
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final

from streamfw.broker import Subscription
from streamfw.brokerkit.own_tables import rules
from streamfw.brokerkit.own_tables.decoding import RowBodies
from streamfw.brokerkit.own_tables.facts import Index, Reference, TableFacts
from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.brokerkit.own_tables.placeholders import filled
from streamfw.brokerkit.sql.database import Session
from streamfw.brokerkit.sql.own_layout import OwnLayout
from streamfw.errors import BrokerRefused

from .columns import DeclaredColumn, column_facts
from .errors import code_of
from .session import SqliteDialect

log = logging.getLogger("streamfw.sqlite")
_DEFINITIONS: Final = "select type, name, sql from sqlite_master where tbl_name = ? collate nocase and sql is not null"
_COLUMNS: Final = 'select name, type, "notnull", dflt_value, pk, hidden from pragma_table_xinfo(?) where hidden <> 1'
_REFERENCES: Final = """select m.name, f.on_delete in ('NO ACTION', 'RESTRICT')
from sqlite_master m, pragma_foreign_key_list(m.name) f where m.type = 'table' and f."table" = ? collate nocase"""


class _Layout(OwnLayout):
    def blame(self, error: Exception) -> str | None:
        """A function that raises has no code of its own."""
        cause = error.__cause__ if isinstance(error, BrokerRefused) else error
        raised = code_of(cause) == sqlite3.SQLITE_ERROR and not str(cause).startswith("no such")
        return str(cause) if raised else super().blame(error)


def _refuse(table: QueueTable, mistakes: Sequence[str]) -> None:
    if mistakes:
        raise BrokerRefused(f"QueueTable({table.table!r}): {'; '.join(mistakes)}")


@contextmanager
def _tried(table: QueueTable, what: str) -> Generator[None, None, None]:
    try:
        yield
    except (sqlite3.OperationalError, sqlite3.ProgrammingError) as error:
        if code_of(error) > sqlite3.SQLITE_ERROR:  # of the file, not of the service's SQL
            raise
        raise BrokerRefused(f"QueueTable({table.table!r}): {what} is refused: {error}") from error


async def _indexes(session: Session, name: str) -> list[Index]:
    sql = """select name, "unique" and not partial, partial from pragma_index_list(?) order by origin <> 'pk'"""
    indexes = []
    for index, unique, is_partial in await session.rows(sql, [name]):
        parts = await session.rows("select name from pragma_index_info(?) order by seqno", [index])
        indexes.append(Index(index, bool(unique), bool(is_partial), [part[0] for part in parts]))
    return indexes


async def read_layout(session: Session, table: QueueTable) -> OwnLayout:
    """See `ReadLayout`."""
    dialect = SqliteDialect()
    name = table.table.removeprefix("main.")
    with _tried(table, "reading"):
        declared = await session.rows(_COLUMNS, [name])
        indexes = await _indexes(session, name)
    _refuse(table, [] if declared else ["there is no such table in the file"])
    definitions = await session.rows(_DEFINITIONS, [name])
    created = "".join([sql for kind, _, sql in definitions if kind == "table"])
    key = [one[0] for one in declared if one[4]]
    rowid = (
        key if key and not await session.rows("select 1 from pragma_index_list(?) where origin = 'pk'", [name]) else []
    )
    facts = TableFacts(
        is_view=any(kind == "view" for kind, _, _ in definitions),
        columns={one[0]: column_facts(table, one, created, one[0] in rowid) for one in declared},
        indexes=[Index("rowid", True, False, rowid), *indexes] if rowid else indexes,
        references=[Reference(other, bool(forbids)) for other, forbids in await session.rows(_REFERENCES, [name])],
    )
    _refuse(table, rules.column_mistakes(table, facts))
    indexed = "\n".join([sql for kind, _, sql in definitions if kind == "index"])
    columns = {
        one.name: DeclaredColumn(dialect.quoted(one.name), one, created, indexed) for one in facts.columns.values()
    }
    return _Layout(dialect, table, dialect.quoted(name), columns, facts)


async def subscribers_layout(session: Session, subscription: Subscription, decoder: RowBodies | None) -> OwnLayout:
    """See `SqlConnection.layout_of`. The statements of the service are compiled."""
    table = subscription.source
    ordered = subscription.ordered_by is not None
    assert isinstance(table, QueueTable)
    layout = await read_layout(session, table)
    # A primary key may be null here unless it says otherwise, and no column can be altered. Claims report such a row.
    tolerated = [rules.nullable_ids, rules.indexed_keys, rules.forbidden_deletions]
    if not all(layout.facts.columns[name].type for name in table.ids):  # it may hold integers
        tolerated.append(rules.growing_ids)
    reading = rules.Reading(table, layout.facts, subscription, _index(layout, by_key=True))
    _refuse(table, rules.subscriber_mistakes(reading, log, tolerated))
    with _tried(table, "where=" if table.where else "its claim"):
        sql = (
            f"explain query plan select * from {layout.sql} where {layout.wanted} order by {layout.order_for(ordered)}"
        )
        plan = [step[3] for step in await session.rows(sql, layout.values)]
    with _tried(table, "query="):
        _refuse(table, await layout.choose_body(session, ordered, decoder))
    for option in ("on_done", "on_retry", "on_dead"):
        if (own := getattr(table, option)) is not None:
            with _tried(table, f"{option}="):
                await session.rows(f"explain {filled(own, lambda _: 'null')}")
    partials = [index.name for index in layout.facts.indexes if index.partial]
    narrowed = any(
        re.match(r"SEARCH .*=", step) or any(f"INDEX {name} " in f"{step} " for name in partials) for step in plan
    )
    if "USE TEMP B-TREE FOR ORDER BY" in plan or ((table.marks_done or table.queue) and not narrowed):
        rules.warn_of_index(table, log, _index(layout, by_key=False, ordered=ordered))
    layout.read_again = partial(subscribers_layout, subscription=subscription, decoder=decoder)
    return layout


def _index(layout: OwnLayout, by_key: bool, ordered: bool = True) -> str:
    """Return the statement for an index. Claims read rows in their order, also with an order by key."""
    table = layout.table
    roles = layout.roles
    names = rules.index_columns(table, ordered, () if by_key else [table.status])
    columns = [layout.columns[name].sql for name in names if by_key or not ordered or name != table.key]
    unended = " and ".join([roles[role].unset for role in ("done", "dead") if role in roles])
    name = layout.dialect.quoted(f"{table.table}_{'keys' if by_key else 'claims'}")
    return f"create index {name} on {layout.sql} ({', '.join(columns)}){f' where {unended}' if unended else ''}"

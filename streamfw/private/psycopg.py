"""The undocumented parts of psycopg that show what a handler does with a connection."""

from collections.abc import Callable, Sequence
from copy import copy
from inspect import getgeneratorlocals, isgenerator
from string.templatelib import Interpolation, Template
from typing import Any, Final, NamedTuple

import psycopg
from psycopg.abc import AdaptContext, Params, Query
from psycopg.adapt import AdaptersMap
from psycopg.sql import Composable

from . import PrivateParts

type Driver = psycopg.Connection[Any] | psycopg.AsyncConnection[Any]

PSYCOPG_HANDLE: Final = PrivateParts(
    "psycopg",
    "3.3.11",
    "a handler cannot take a connection of psycopg as a parameter",
    {
        "psycopg:BaseConnection": "_adapters _notice_handlers _notify_handlers _prepared",
        "psycopg:Cursor": "_execute_gen _executemany_gen_pipeline _start_copy_gen _stream_send_gen",
        "psycopg:ServerCursor": "_declare_gen",
    },
)


class SentStatement(NamedTuple):
    """A statement that a cursor is about to send. `values` has the bound values of each execution, if known."""

    sql: str
    values: Sequence[Params]
    cursor: psycopg.Cursor[Any] | psycopg.AsyncCursor[Any]


def statement_of(steps: object) -> SentStatement | None:
    """Return the statement of a generator that a connection's method ``wait`` gets.

    All kinds of cursors pass that method, and the statement is among the arguments of their generators. Return None for
    any other generator, such as one that fetches rows or sets a savepoint.
    """
    match getgeneratorlocals(steps) if isgenerator(steps) else None:
        case {"self": cursor, "query": query, "params": one} | {"self": cursor, "statement": query, "params": one}:
            return SentStatement(text_of(query, cursor), [one or ()], cursor)
        case {"self": cursor, "query": query, "params_seq": many}:
            return SentStatement(text_of(query, cursor), many if isinstance(many, Sequence) else (), cursor)
        case _:
            return None


def text_of(query: str | Query | Composable | Interpolation[object], context: AdaptContext) -> str:
    """Return the text of a query. Of the values in a template, it shows only True."""
    match query:
        case str():
            return query
        case bytes():
            return query.decode(errors="replace")
        case Composable():
            return query.as_string(context)
        case Template():
            return "".join(text_of(part, context) for part in query)
        case Interpolation(value=Template() | Composable() as nested):
            return text_of(nested, context)
        case _:
            return "true" if query.value is True else "?"


def separate_settings(handle: Driver, driver: Driver) -> Callable[[], None]:
    """Keep what is set on a shallow copy of `driver` from outlasting the call of the returned function.

    Until then, both share their callbacks, which libpq calls through `driver`, and their prepared statements.
    """
    PSYCOPG_HANDLE.require()
    handle._adapters = AdaptersMap(driver.adapters)
    notice_handlers, notify_handlers = driver._notice_handlers[:], driver._notify_handlers[:]
    threshold, most_prepared = driver.prepare_threshold, driver.prepared_max

    def restore() -> None:
        handle._prepared = copy(driver._prepared)
        driver._notice_handlers, driver._notify_handlers = notice_handlers, notify_handlers
        driver.prepare_threshold, driver.prepared_max = threshold, most_prepared

    return restore

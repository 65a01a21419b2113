"""The rules that only Postgres has for a service's table, beside those of `streamfw.brokerkit.own_tables.rules`."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence

from streamfw.broker import Subscription
from streamfw.brokerkit.own_tables import QueueTable
from streamfw.brokerkit.own_tables.options import WRITTEN
from streamfw.brokerkit.own_tables.rules import Reading, column_mistakes, index_columns, subscriber_mistakes
from streamfw.errors import BrokerRefused
from streamfw_postgres.schema.identifiers import quoted

from .catalog import Shape


def refuse(table: QueueTable, mistakes: Sequence[str]) -> None:
    """Raise `BrokerRefused` if there are any mistakes."""
    if mistakes:
        raise BrokerRefused(f"Postgres: table {table.table!r}: {'; '.join(mistakes)}")


def check_columns(table: QueueTable, shape: Shape) -> None:
    """Raise `BrokerRefused` with what is wrong with the columns, for subscribers, publishers and commands."""
    refuse(table, column_mistakes(table, shape) or list(_columns(table, shape)))


def _columns(table: QueueTable, shape: Shape) -> Iterator[str]:
    for role, name in table.roles.items():
        if shape.columns[name].base == "timestamp" and role in ("leased_until", "due") and not shape.in_utc:
            yield (
                f"{role}={name!r}: the column has no time zone, and that of the session is not UTC: make it "
                f"timestamptz, or run `alter role {quoted(shape.user)} set timezone = 'UTC'` if its values are in UTC"
            )
        elif role in WRITTEN and shape.columns[name].always:
            yield f"{role}={name!r}: the column is generated, and has to be written"


def check_subscriber(table: QueueTable, shape: Shape, subscription: Subscription) -> None:
    """Raise `BrokerRefused` if a subscriber could miss rows of this table, or could not end them."""
    check_columns(table, shape)
    reading = Reading(table, shape, subscription, index_of(table, _name(shape), ordered=True))
    portable = subscriber_mistakes(reading, logging.getLogger("streamfw.postgres"))
    refuse(table, [*_hidden_rows(shape), *portable, *_rights(table, shape)])


def _hidden_rows(shape: Shape) -> Iterator[str]:
    if shape.has_children:
        yield "other tables inherit from it, so its ids need not be unique: subscribe to each table, or use partitions"
    if shape.has_rules:
        yield "it has rules, which rewrite statements: replace them with triggers"
    if shape.hides_rows:
        yield (
            f"row-level security may hide rows from {shape.user!r}: give that role bypassrls, or a policy "
            "`for all using (true)`"
        )


def _rights(table: QueueTable, shape: Shape) -> Iterator[str]:
    written = [shape.columns[name] for role, name in table.roles.items() if role in WRITTEN]
    updates = all(one.may_update for one in written) and any(one.may_update for one in shape.columns.values())
    needed = {"select", *["update"] * (not updates), *["delete"] * table.deletes}
    if not shape.has_schema:
        yield f"a right is missing: grant usage on schema {quoted(shape.schema)} to {quoted(shape.user)}"
    if missing := sorted(needed - shape.rights):
        yield f"a right is missing: grant {', '.join(missing)} on {_name(shape)} to {quoted(shape.user)}"


def _name(shape: Shape) -> str:
    return f"{quoted(shape.schema)}.{quoted(shape.name)}"


def index_of(table: QueueTable, name: str, ordered: bool = False, open_rows: str = "") -> str:
    """Return the statement that creates the index for claims. `name` and the condition `open_rows` are SQL."""
    columns = map(quoted, index_columns(table, ordered))
    return f"create index on {name} ({', '.join(columns)})" + (f" where {open_rows}" if open_rows else "")

"""The tables of the broker and the store. Times are microseconds since 1970.

`Dialect.types` fills in ``serial`` (a primary key that is never used again), ``name`` (text in an index, compared byte
for byte), ``key`` (at most 255 bytes in an index), ``text``, ``blob``, and the options ``table`` and ``keyed`` (for a
table that is only read by its primary key).
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection
from typing import Final

from streamfw.brokerkit.own_tables.options import QueueTable

from .database import Dialect
from .job_lists import list_columns, list_steps

__all__ = ["FORMAT", "MESSAGES", "as_key", "statements"]

FORMAT: Final = 1
"""The version of these tables. ``streamfw_format`` has it, with the oldest one whose programs can use them."""
MESSAGES: Final = QueueTable(
    "streamfw_message",
    id="id",
    leased_until="leased_until",
    token="token",
    queue="consumer",
    attempts="attempts",
    due="due",
    priority="priority",
    key="message_key",
    headers="headers",
    payload="body",
    message_id="message_id",
    created="created",
)
"""The standard table: one row per message and group."""

_TABLES: Final = {
    "format": "(id int primary key, version int not null, compatible int not null) {table}",
    # An empty group keeps messages for the first one. `founder` makes two processes agree on that row.
    "consumer": """(id {serial}, queue {name} not null, grp {name} not null, founder int, seen bigint,
  unique (queue, grp), unique (queue, founder)) {table}""",
    # `due` is null when its time has come. The copies of a message for several groups have the same `copies`.
    "message": """(id {serial}, consumer bigint not null, due bigint, priority int not null default 0,
  leased_until bigint, token bigint, attempts int not null default 0, recovered int not null default 0,
  created bigint not null, copies bigint, message_id {text} not null, message_key {text}, headers {blob},
  body {blob} not null) {table}""",
    "mark": """(consumer {key} not null, message_id {key} not null, tags {text} not null, made bigint not null,
  expires bigint, owner {text}, owned_until bigint, primary key (consumer, message_id)) {keyed}""",
    "tracked": """(id {key} not null, receipt {key} not null, broker {name} not null, due bigint not null,
  created bigint not null, message_id {text} not null, message_key {text}, headers {blob}, body {blob} not null,
  primary key (id, receipt)) {table}""",
    "schedule": "(name {key} not null primary key, fired double precision not null, rule {text}) {keyed}",
    "relay": """(id {key} not null primary key, queue {name} not null, relay {blob} not null, consumer bigint not null,
  since bigint not null, alive_until bigint not null) {keyed}""",
    "rate": """(name {key} not null, member_id {key} not null, uses {blob} not null, expires bigint not null,
  primary key (name, member_id)) {keyed}""",
    # `listed` has the rows of the key's messages. `expires` ends its window.
    "unique": """(id {key} not null primary key, message_id {text} not null, listed {blob} not null,
  expires bigint not null) {keyed}""",
    "member": """(grp {key} not null, token bigint not null, permits bigint not null, since bigint not null,
  expires bigint not null, primary key (grp, token)) {keyed}""",
    # MySQL cannot add an index to a new table in a step that may be repeated, so these are a part of the table.
    "job": """(id {key} not null primary key, name {text} not null, state varchar(16) not null, round int not null,
  owner {text} not null, attempt int not null, error {text} not null, progress {blob}, value {blob},
  started double precision, tag {key}, created bigint not null, changed bigint not null, expires bigint,
  history {blob}, input {blob}{listed},
  constraint streamfw_job_tag unique (tag, state, id), constraint streamfw_job_expires unique (expires, id)) {table}""",
}
_ADDED: Final = ("unique", "member", "job")
_DETAILS: Final = ("history", "input")  # SQLite reaches a column through those before it, so the unread one is last
_INDEXES: Final = (
    "message_next on streamfw_message (consumer, due, priority, id)",
    "mark_expires on streamfw_mark (expires, made)",
    "tracked_due on streamfw_tracked (broker, due)",
    "rate_expires on streamfw_rate (expires)",
)


def statements(dialect: Dialect, existing: Collection[str] = ()) -> list[str]:
    """Return the statements that create the tables. The last one stores their format.

    `existing`: the tables, indexes and ``table.column`` of a database that has its format. It then gets only those that
    later releases have added. Earlier releases ignore them, so the format stays.
    """
    tables = _TABLES | ({"turn": "(id int primary key) {table}"} if dialect.lock else {})
    creations = [
        f"create table if not exists streamfw_{name} {sql.format(**dialect.types, listed=list_columns(dialect))}"
        for name, sql in tables.items()
        if not existing or (name in _ADDED and f"streamfw_{name}" not in existing)
    ]
    creations += list_steps(dialect, existing)
    if "streamfw_job" in existing:
        missing = [column for column in _DETAILS if f"streamfw_job.{column}" not in existing]
        creations += [f"alter table streamfw_job add {column} {dialect.types['blob']}" for column in missing]
    if existing:
        return creations
    held = "message_held on streamfw_message (consumer, leased_until)"
    held += " where leased_until is not null and message_key is not null" * dialect.partial_indexes
    return [
        *creations,
        *(f"create index streamfw_{index}" for index in (*_INDEXES, held)),
        f"insert into streamfw_format values (1, {FORMAT}, {FORMAT})",
    ]


def as_key(text: str) -> bytes:
    """Return any text for a column of the type ``key``."""
    raw = text.encode("utf-8", "surrogatepass")
    return raw if len(raw) <= 200 else raw[:200] + hashlib.sha256(raw).digest()

"""The statements that publish into a service's table, for any driver.

Rows travel as one JSON text, and the server converts each value to its column's type. A default applies only to columns
that a statement does not name. So neighbouring rows share a statement if they leave the same defaults.
"""

from __future__ import annotations

import datetime as dt
import logging
import re
import time
from base64 import b64decode
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import msgspec

from streamfw.brokerkit.own_tables import QueueTable
from streamfw.brokerkit.own_tables.filling import new_values
from streamfw.brokerkit.own_tables.publishing import rejected, values_of, without_years
from streamfw.errors import PublishError, TooLarge
from streamfw.message import Outgoing
from streamfw_postgres.publish.notifications import address_of
from streamfw_postgres.publish.storing import Fetch
from streamfw_postgres.schema.identifiers import quoted

from .catalog import Column, Shape, read_shape
from .checks import check_columns
from .sql import NOW, TableSql
from .wakes import CAN_WAKE

log = logging.getLogger("streamfw.postgres")
# Of one statement.
_MOST = 1000
_MOST_BYTES = 8 * 1024 * 1024
_FRESH: Final = 60.0  # seconds for which a table's shape is trusted
_DELAY: Final = ""  # the field for the delay, because no column has this name
_OFFSET: Final = re.compile(r"T[\d:.]+[+-]\d\d:\d\d$")
_BEGIN: Final = re.compile(r"(?<![\w.])(?:now\(\)|transaction_timestamp\(\)|(CURRENT_|LOCAL)TIMESTAMP\b(?:\(\d\))?)")
_encode: Final = msgspec.json.Encoder(decimal_format="number").encode


class NewRow(NamedTuple):
    """A message's `place` in its call, the `columns` that it has values for, and those as JSON."""

    place: int
    columns: frozenset[str]
    json: bytes


def _from_the_publish(column: Column) -> str | None:
    """Return the default of a column with the time of the statement, if it has that of the transaction's beginning."""
    default, found = _BEGIN.subn(lambda time: f"({NOW}::timestamp)" if time[1] == "LOCAL" else NOW, column.default)
    return f"({default})::{column.type}" if found and not column.generated else None


class Insert:
    """The statements for one table, as it was at the monotonic time `read`. `wakes`: the schema whose function makes
    the commit wake the subscribers."""

    def __init__(self, table: QueueTable, shape: Shape, wakes: str | None) -> None:
        self._table = table
        self._columns = shape.columns
        self._wakes = wakes
        self.read = time.monotonic()
        self._name = quoted(shape.name)  # each transaction may have another search_path
        if table.table not in (shape.name, self._name):
            self._name = f"{quoted(shape.schema)}.{self._name}"
        self._defaulted = frozenset(name for name, column in self._columns.items() if column.has_default)
        self._fields = {name: f"c{place}" for place, name in enumerate([_DELAY, *self._columns])}
        sql = TableSql(table, shape)
        self._sql = sql
        self._usual = {table.roles[role]: sql.value(role, value) for role, value in new_values(table, shape).items()}
        for name in filter(None, (table.created, table.due)):
            if default := _from_the_publish(self._columns[name]):
                self._usual.setdefault(name, default)

    def row(self, place: int, message: Outgoing) -> NewRow:
        """Return the row for a message. Raises `Rejected`."""
        table = self._table
        values = {}
        for name, value in values_of(table, message, self._columns).items():
            column = self._columns[name]
            try:
                values[name] = self._value(column, value)
            except (ValueError, OverflowError) as error:
                raise rejected(table, message, f"column {name!r} ({column.type}): {error}") from None
        if message.delay:
            values[_DELAY] = message.delay
        try:
            return NewRow(place, frozenset(values), _encode({self._fields[name]: one for name, one in values.items()}))
        except UnicodeEncodeError:
            raise rejected(table, message, "it has lone surrogates, which are no text") from None

    def _value(self, column: Column, value: object) -> object:
        if column.always:
            raise ValueError("it is generated always: leave the field out, or make it None")
        if column.base == "_bytea" and isinstance(value, list):
            return [one and self._value(column, one) for one in value]
        if column.base in ("bytea", "_bytea"):
            if not isinstance(value, bytes | str):
                raise ValueError("bytes are needed")
            return "\\x" + (value if isinstance(value, bytes) else b64decode(value, validate=True)).hex()
        if isinstance(value, bytes):
            try:
                value = value.decode()
            except UnicodeDecodeError:
                raise ValueError("the body is not UTF-8: make the column bytea") from None
        elif column.base in ("json", "jsonb"):
            return _encode(value).decode()
        if isinstance(value, str) and "\0" in value:
            raise ValueError("text cannot hold a NUL character")
        if column.base == "timestamp" and isinstance(value, str) and _OFFSET.search(value):  # the server would drop it
            return dt.datetime.fromisoformat(value).astimezone(dt.UTC).isoformat()
        if column.base == "interval" and isinstance(value, str):
            value = without_years(value)
            return re.sub(r"[\d.]+", r"-\g<0>", value[1:]) if value.startswith("-P") else value
        return value

    def runs(self, rows: Sequence[NewRow]) -> Iterator[list[NewRow]]:
        """Divide rows into those of one statement, in their order."""
        run: list[NewRow] = []
        size = 0
        named = frozenset[str]()
        for row in rows:
            own = row.columns.union([self._table.due or ""] if _DELAY in row.columns else ()) & self._defaulted
            if run and (own != named or len(run) >= _MOST or size + len(row.json) > _MOST_BYTES):
                yield run
                run = []
                size = 0
            run.append(row)
            size = size + len(row.json)
            named = own
        if run:
            yield run

    def statement(self, run: Sequence[NewRow], names: Sequence[str] = ()) -> tuple[str, list[object]]:
        """Return the statement for one of the `runs`, and its values. The commit wakes the subscribers of `names`."""
        given = frozenset[str]().union(*(row.columns for row in run))
        declared = ["c0 float8"]
        values = dict(self._usual)
        for name, column in self._columns.items():
            if name in given:
                field = self._fields[name]
                is_json = column.base in ("json", "jsonb")
                declared.append(f"{field} {'text' if is_json else column.type}")
                value = f"{field}::{column.base}" if is_json else field
                values[name] = f"coalesce({value}, {values[name]})" if name in values else value
        if _DELAY in given and (due := self._table.due):
            later = self._sql.later("due", "c0")
            values[due] = f"coalesce({later}, {values[due]})" if due in values else later
        columns = f" ({', '.join(map(quoted, values))})" if values else ""
        sql = (
            f"with streamfw_new as (insert into {self._name}{columns} select {', '.join(values.values())} "
            f"from json_to_recordset($1::text::json) streamfw_r ({', '.join(declared)})) select "
        )
        rows = (b"[" + b",".join([row.json for row in run]) + b"]").decode()
        if self._wakes is None or not names:
            return sql + "true", [rows]
        addresses = sorted({address_of(self._table, name) for name in names})
        return f"{sql}bool_and({quoted(self._wakes)}.wake_table(a)) from unnest($2::text[]) a", [rows, addresses]


class TableInserts:
    """Remembers the shapes of tables. `wakes`: the schema, if commits must wake the subscribers by themselves."""

    def __init__(self, max_body: int, wakes: str | None = None) -> None:
        self._max_body = max_body
        self._wakes = wakes
        self._warned = False
        self._known: dict[QueueTable, Insert] = {}

    def forget(self, table: QueueTable) -> None:
        """Read the table's shape again before its next rows, because it may have changed."""
        self._known.pop(table, None)

    async def _read(self, fetch: Fetch, table: QueueTable) -> Insert:
        shape = await read_shape(fetch, table.table)
        check_columns(table, shape)
        wakes = self._wakes if self._wakes is not None and await fetch(CAN_WAKE, [self._wakes]) else None
        if wakes != self._wakes and not self._warned:
            self._warned = True
            log.warning(
                "using=: rows of table %r are found only by the poll: run `streamfw postgres migrate`, and grant usage "
                "on schema %s",
                *(table.table, self._wakes),
            )
        insert = Insert(table, shape, wakes)
        self._known[table] = insert
        return insert

    async def prepared(
        self, fetch: Fetch, table: QueueTable, messages: Sequence[Outgoing]
    ) -> tuple[Insert, list[NewRow], list[PublishError | None]]:
        """Return the statements, the rows, and the errors of the messages that have no row. Raises what `fetch` raises,
        and `BrokerRefused` if the table does not fit its description."""
        insert = self._known.get(table)
        fresh = insert is None or time.monotonic() - insert.read > _FRESH
        if insert is None or fresh:
            insert = await self._read(fetch, table)
        rows: list[NewRow] = []
        answers: list[PublishError | None] = [None] * len(messages)
        for place, message in enumerate(messages):
            try:
                if len(message.body) > self._max_body and not message.stored:
                    why = f"its body of {len(message.body)} bytes is larger than max_body={self._max_body}"
                    raise TooLarge(why, name=message.name, message_id=message.message_id)
                rows.append(insert.row(place, message))
            except PublishError as error:
                answers[place] = error
        if len(rows) < len(messages) and not fresh:  # a column may have been added
            self.forget(table)
            return await self.prepared(fetch, table, messages)
        return insert, rows, answers

    async def store(self, fetch: Fetch, table: QueueTable, messages: Sequence[Outgoing]) -> list[PublishError | None]:
        """Insert messages in an open transaction. Errors of the database are raised, because they end it."""
        insert, rows, answers = await self.prepared(fetch, table, messages)
        try:
            for run in insert.runs(rows):
                await fetch(*insert.statement(run, [messages[row.place].name for row in run]))
        except Exception:
            self.forget(table)
            raise
        return answers

"""The parts of all statements for one table of a service.

The table keeps its own name in each statement, because the service's SQL may use it. Our relations and their columns
begin with ``streamfw_``. An id travels as an integer if it is one, and otherwise as text.

The time is ``statement_timestamp()``, because ``now()`` is outdated in the transaction of a row lock.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from streamfw.brokerkit.leases.rows import RowId
from streamfw.brokerkit.own_tables import QueueTable
from streamfw.brokerkit.own_tables.filling import CLEARED, Time, Value, blank, fresh_values
from streamfw_postgres.schema.identifiers import quoted
from streamfw_postgres.store.scripts import literal

from .catalog import Column, Shape

NOW: Final = "statement_timestamp()"
HELD: Final = -1
"""The fence of a row whose lock the statement's own session has. Without any fence, it must not have ended."""
_MARKS: Final = 249_989  # microseconds; a prime, so a renewal by whole seconds changes the mark
_SAME_TEXT: Final = {"citext": "lower({}::text)", "numeric": "trim_scale({})::text"}


def all_of(*conditions: str | None) -> str:
    """Return the conjunction of the conditions that are given."""
    return " and ".join(filter(None, conditions)) or "true"


def statement_of(sql: str) -> str:
    """Return SQL of the service so that more can follow: without a semicolon, and after the end of a comment."""
    return sql.strip().rstrip(";") + "\n"


class TableSql:
    """Expressions and conditions.

    - `name`: the table with its schema. `alias`: the name that qualifies its columns.
    - `unended`: neither done nor dead. `waiting`: also with the pending status. `pending`: also in this queue and its
      filter. `ready`: also free and due.
    - `id`: the value that becomes a `RowId`. `id_types`: the types of the arrays that carry ids.
    """

    def __init__(self, table: QueueTable, shape: Shape) -> None:
        self.table = table
        self.shape = shape
        self.alias = quoted(shape.name)
        self.name = f"{quoted(shape.schema)}.{self.alias}"
        self._ids = [shape.columns[name] for name in table.ids]
        self._integer = len(self._ids) == 1 and self._ids[0].kind == "integer"
        self.id_types = ["bigint" if self._integer else "text"] * len(self._ids)
        self.id_names = [f"streamfw_{place}" for place in range(len(self._ids))]
        self.ids = [f"{self.alias}.{quoted(name)}" for name in table.ids]
        texts = [f"{column}::{kind}" for column, kind in zip(self.ids, self.id_types, strict=True)]
        self.id = texts[0] if len(texts) == 1 else f"array[{', '.join(texts)}]"
        self._texts = ", ".join(texts)
        unmarked = self._unset("done"), self._unset("dead")
        ends = [f"({self.has_status(one)}) is not true" for one in ("done", "dead") if one in table.statuses]
        self.unended = all_of(*unmarked, *ends)
        self.waiting = all_of(*unmarked, table.status and self.has_status("pending"))
        queue = table.queue and f"{self['queue']} = {literal(table.name)}"
        self.pending = all_of(self.waiting, queue, table.where and f"({statement_of(table.where)})")
        self.free = table.leased_until and self._before("leased_until", "<")
        self.ready = all_of(self.pending, self.free, table.due and self._before("due", "<="))

    def __getitem__(self, role: str) -> str:
        """Return the qualified column of a role."""
        return f"{self.alias}.{quoted(self.table.roles[role])}"

    def column(self, role: str) -> Column:
        """Return the column of a role."""
        return self.shape.columns[self.table.roles[role]]

    def _unset(self, role: str) -> str | None:
        if role not in self.table.roles:
            return None
        if not (column := self.column(role)).is_flag:
            return f"{self[role]} is null"
        if column.kind == "integer":
            return f"coalesce({self[role]}, 0) = 0" if column.nullable else f"{self[role]} = 0"
        return f"{self[role]} is not true" if column.nullable else f"not {self[role]}"

    def has_status(self, state: str) -> str:
        """Return the condition for one of `QueueTable.statuses`."""
        return f"{self['status']} = {literal(self.table.statuses[state])}"

    @property
    def dead(self) -> str:
        """The condition for rows that are marked as dead."""
        return f"not ({self._unset('dead')})" if self.table.dead else self.has_status("dead")

    # -- times, which a column holds as timestamps or as whole seconds

    def _in_seconds(self, role: str) -> bool:
        return self.column(role).kind == "integer"

    def stored(self, role: str, time: str = NOW, rounding: str = "floor") -> str:
        """Return a timestamp as a value of a role."""
        return f"{rounding}(extract(epoch from {time}))::bigint" if self._in_seconds(role) else time

    def later(self, role: str, seconds: str) -> str:
        """Return the value of a role for a time in so many seconds. A coarse column must not round it down."""
        digits = self.column(role).modifier
        slack = f" + {0.5 * 10.0**-digits:f}" if 0 <= digits < 6 else ""
        return self.stored(role, f"{NOW} + ({seconds}{slack}) * interval '1 s'", "ceil")

    def time(self, role: str) -> str:
        """Return the column of a role as a timestamp. One in milliseconds would be out of range."""
        return f"to_timestamp(least({self[role]}, 9e12) + 0 * {self[role]})" if self._in_seconds(role) else self[role]

    def seconds(self, role: str) -> str:
        """Return the column of a role as seconds since 1970. No value is out of range."""
        if self._in_seconds(role):
            return f"{self[role]}::float8"
        return f"date_part('epoch', {self[role]}::timestamptz)"

    def is_later(self, role: str) -> str:
        """Return the condition that the time of a role has not come."""
        return f"{self[role]} > {self.stored(role)}"

    def _before(self, role: str, operator: str) -> str:
        over = f"{self[role]} {operator} {self.stored(role)}"
        return f"({self[role]} is null or {over})" if self.column(role).nullable else over

    # -- values

    def value(self, role: str, value: Value) -> str:
        """Return a value of `streamfw.brokerkit.own_tables.filling` as SQL."""
        column = self.column(role)
        if isinstance(value, Time):
            text = self.stored(role, NOW if value is Time.NOW else f"'epoch'::{self._timestamp(role)}")
        elif role == "token" and value == 0:
            text = self._token("0")
        else:
            text = "false" if column.kind == "boolean" else literal(value)
        return f"({text})::{column.type}"

    def _timestamp(self, role: str) -> str:
        return "timestamptz" if self._in_seconds(role) else self.column(role).base

    def blank(self, role: str) -> str:
        """Return the value of a role in a row that was never claimed."""
        return self.value(role, blank(self.table, role, self.column(role)))

    def fresh(self, copied: Mapping[str, str] | None = None) -> dict[str, str]:
        """Return the values by quoted column that make a row new again. `copied`: those of a row to insert."""
        values = fresh_values(self.table, self.shape)
        fresh = {quoted(self.table.roles[role]): self.value(role, value) for role, value in values.items()}
        if self.table.headers and not (column := self.column("headers")).generated:
            name = quoted(column.name)
            texts = ", ".join(map(literal, CLEARED))
            old = self["headers"] if copied is None else copied.get(name)
            if old and column.base == "bytea":
                fresh[name] = f"decode(replace(encode({old}, 'escape'), {texts}), 'escape')"
            elif old:
                fresh[name] = f"replace({old}::text, {texts})::{column.type}"
        return fresh

    def order(self, *first: str) -> str:
        """Return the columns of an ``order by``: those of these roles, and then those that make it total."""
        return ", ".join(
            dict.fromkeys([*(self[one] for one in (*first, "order") if one in self.table.roles), *self.ids])
        )

    def key_text(self, value: str) -> str:
        """Return a key as text that is the same for equal keys, such as 1.0 and 1.00."""
        return _SAME_TEXT.get(self.column("key").base, "{}::text").format(value)

    def ended(self, role: str) -> str:
        """Return the value that sets `done` or `dead`."""
        if not (column := self.column(role)).is_flag:
            return self.stored(role)
        return "true" if column.kind == "boolean" else "1"

    def attempts(self, value: str) -> str:
        """Return a number of attempts that fits into its column."""
        return f"least({value}, {min(self.column('attempts').largest, 2**31 - 1) - 1})"

    # -- ids

    def arrays(self, ids: Iterable[RowId]) -> list[Sequence[object]]:
        """Return the values for `id_types`."""
        if len(self._ids) == 1:
            return [list(ids)]
        rows = [one for one in ids if isinstance(one, tuple)]
        return [[row[place] for row in rows] for place in range(len(self._ids))]

    def row_ids(self, values: Iterable[RowId | list[str]]) -> list[RowId]:
        """Return the values of `id` as keys of a dict."""
        return [tuple(one) if isinstance(one, list) else one for one in values]

    def given(self, values: Iterable[str], **more: str) -> str:
        """Return the relation ``streamfw_u`` from arrays: those of the ids, and `more` with their types."""
        types = [*self.id_types, *more.values()]
        arrays = ", ".join(f"{value}::{kind}[]" for value, kind in zip(values, types, strict=False))
        names = ", ".join([*self.id_names, *(f"streamfw_{name}" for name in more), "streamfw_n"])
        return f"unnest({arrays}) with ordinality streamfw_u ({names})"

    def is_given(self) -> str:
        """Return the condition that joins the table with `given`."""
        casts = ["" if self._integer else f"::{column.type}" for column in self._ids]
        return all_of(*(f"{a} = {b}{cast}" for a, b, cast in zip(self.ids, self.id_names, casts, strict=True)))

    def is_not_among(self, values: Iterable[str]) -> str:
        """Return the condition that a row's id is not in these arrays."""
        return f"({self._texts}) not in (select {', '.join(self.id_names)} from {self.given(values)})"

    def typed_id(self, name: str, row_id: RowId) -> str:
        """Return a literal for a column of the id. ``id`` also names the only one."""
        place = self.table.ids.index(name) if name in self.table.ids else 0
        return f"({literal(row_id[place] if isinstance(row_id, tuple) else row_id)}::{self._ids[place].type})"

    # -- leases

    def lease(self, token: str, seconds: str) -> str:
        """Return the assignments that lease a row. See `marks_leases`: a mark adds up to a quarter of a second."""
        end = self.later("leased_until", seconds)
        if self.marks_leases:
            microseconds = f"(extract(epoch from ({end})::{self._timestamp('leased_until')}) * 1000000)::bigint"
            mark = f"{token} % {_MARKS}"
            end = self.time_of(f"((({microseconds} - {mark}) / {_MARKS} + 1) * {_MARKS} + {mark})")
        until = f"{quoted(self.table.roles['leased_until'])} = {end}"
        return until + (f", {quoted(self.table.token)} = {self._token(token)}" if self.table.token else "")

    @property
    def marks_leases(self) -> bool:
        """Whether the end of a lease has the remainder of its claim's token, because no column has the token."""
        exact = not self._in_seconds("leased_until") and not 0 <= self.column("leased_until").modifier < 6
        return exact and self.table.token is None

    def has_mark(self, token: str) -> str:
        """Return the condition that a claim with this token has leased the row; see `marks_leases`."""
        marked = f"{self.fence} % {_MARKS} = {token} % {_MARKS}"
        return f"case when isfinite({self['leased_until']}) then {marked} end"

    def has_token(self, token: str) -> str:
        """Return the condition that the token column has this token."""
        return f"{self['token']} = {self._token(token)}"

    def _token(self, number: str) -> str:
        base = self.column("token").base
        return (
            number
            if base == "int8"
            else f"lpad(to_hex({number}), 32, '0')::uuid"
            if base == "uuid"
            else f"{number}::text"
        )

    def time_of(self, microseconds: str) -> str:
        """Return a fence as a value of ``leased_until``."""
        time = f"('epoch'::{self._timestamp('leased_until')} + {microseconds} * interval '1 microsecond')"
        return self.stored("leased_until", time)

    @property
    def fence(self) -> str:
        """``leased_until`` in microseconds."""
        return f"(extract(epoch from {self.time('leased_until')}) * 1000000)::bigint"

    def is_ours(self) -> str:
        """Return the condition that joins the table with the rows in `given` that this process still holds."""
        held = self.pending if self.table.on_done or self.table.on_dead else self.unended
        if self.table.leased_until is None:
            unfenced = held != self.unended and f"(streamfw_fence is not null or {held})"
            return all_of(self.is_given(), self.unended, unfenced or None)
        if self.table.token is None:
            fence = f"{self['leased_until']} = {self.time_of('streamfw_fence')}"
        else:
            fence = self.has_token("streamfw_fence")
        fenced = f"case when streamfw_fence is null then {held} else streamfw_fence = {HELD} or {fence} end"
        return all_of(self.is_given(), self.unended, fenced)

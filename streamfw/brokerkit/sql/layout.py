"""A table with columns by role as its database has it, and the parts of its statements."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from streamfw.brokerkit.leases.rows import RowId
from streamfw.brokerkit.own_tables.options import QueueTable

from .database import Dialect, Session, chunks, slots
from .schema import MESSAGES

CONTENT = ("message_id", "message_key", "headers", "body")
"""The columns of the standard table that a publish writes and that each copy of a message keeps. Every statement that
inserts a message takes them from here. `Queues._store` has their values, in this order."""


class Column:
    """A column, whose times are integers of microseconds. `OwnColumn` has the other types.

    `sql`: its quoted name. `step`: the microseconds that `stored` may round down.
    """

    step = 1
    nullable = True

    def __init__(self, sql: str) -> None:
        self.sql = sql

    def stored(self, time: int) -> object:
        """Return a time as a value of this column. Rounding must give the same result each time."""
        return time

    def time(self, value: object) -> int | None:
        """Return the time in a value, or None if it has none."""
        return value if isinstance(value, int) else None

    def compared(self, operator: str) -> str:
        """Return a comparison with a ``?`` that is a `stored` time."""
        return f"{self.sql} {operator} ?"

    @property
    def ordered(self) -> str:
        """An expression that sorts by time."""
        return self.sql

    @property
    def sorting(self) -> str:
        """Like `ordered`, for a claim, which has to use an index."""
        return self.sql

    def after(self, now: int, pause: float) -> object:
        """Return the value for a time in so many microseconds, which is not rounded down."""
        return self.stored(now + int(pause) + self.step)

    def token(self, number: int) -> object:
        """Return the token of a claim as a value of this column."""
        return number

    def of_text(self, key: str) -> object:
        """Return the key of a message as a value of this column."""
        return key

    def fitted(self, value: object) -> object:
        """Return a count or a text, reduced to what the column can store."""
        return value

    @property
    def counted(self) -> str:
        """Its value plus one."""
        return f"coalesce({self.sql}, 0) + 1"

    @property
    def exact(self) -> str:
        """An expression for it that is compared byte for byte."""
        return self.sql

    @property
    def unset(self) -> str:
        """The condition that it does not mark its row as done or dead."""
        return f"{self.sql} is null"


class Layout:
    """The rows of one subscription. `sql`: the quoted table. `columns`: all of them. `queue`: the value of that role.

    `mine` selects the unfinished rows, and `wanted` those of them that may be claimed. Both take `values`.
    `by_id`, `by_order` and `delete` name the table with the index for such statements; see `use_indexes`.
    """

    def __init__(self, dialect: Dialect, table: QueueTable, sql: str, columns: Mapping[str, Column], queue: object):
        self.dialect = dialect
        self.table = table
        self.sql = sql
        self.columns = columns
        self.roles: Mapping[str, Column] = {role: columns[name] for role, name in table.roles.items()}
        roles = self.roles
        self.ids = [columns[name].sql for name in table.ids]
        self.id_list = ", ".join(self.ids)
        self.unfinished = " and ".join([roles[role].unset for role in ("done", "dead") if role in roles]) or "1 = 1"
        self.scope, self.values = (f"{roles['queue'].sql} = ?", [queue]) if "queue" in roles else ("1 = 1", [])
        if "queue" in roles and roles["queue"].exact != roles["queue"].sql:  # the first part can use an index
            self.scope = f"{self.scope} and {roles['queue'].exact} = ?"
            self.values = [queue, queue]
        self.mine = f"{self.scope} and {self.unfinished}"
        self.wanted = self.mine
        self.sequence = [roles["order"].sql, *self.ids] if "order" in roles else self.ids
        self.order = ", ".join([roles["priority"].sql, *self.sequence] if "priority" in roles else self.sequence)
        self.use_indexes(None, None)

    def use_indexes(self, by_id: str | None, by_order: str | None, outside: str | None = None) -> None:
        """Name the indexes for rows by their id, and for claims. `outside`: see `Dialect.by_ranges`."""
        self._by_ranges = "" if outside is None else self.dialect.by_ranges(outside)
        self.by_id = self.dialect.indexed(self.sql, by_id)
        self.by_order = self.dialect.indexed(self.sql, by_order)
        self.delete = self.dialect.delete(self.sql, by_id)

    def sql_of(self, role: str, otherwise: str = "null") -> str:
        """Return the column of a role, or `otherwise`."""
        return self.roles[role].sql if role in self.roles else otherwise

    def among(self, ids: Sequence[RowId]) -> tuple[str, list[object]]:
        """Return the condition for some rows, with its values."""
        if len(self.ids) == 1:
            return f"{self.id_list} in ({slots(ids)}){self._by_ranges}", list(ids)
        one = " and ".join([f"{column} = ?" for column in self.ids])
        return f"({' or '.join([one] * len(ids))}){self._by_ranges}", [
            part for row_id in ids for part in self.parts(row_id)
        ]

    def parts(self, row_id: RowId) -> Sequence[object]:
        """Return the values of the id's columns."""
        return row_id if isinstance(row_id, tuple) else (row_id,)

    def id_of(self, record: Sequence[RowId]) -> RowId:
        """Return the id of a record that ends with `id_list`."""
        return record[-1] if len(self.ids) == 1 else tuple(record[-len(self.ids) :])

    def passed(self, role: str, now: int) -> tuple[str, list[object]]:
        """Return the condition that the time of a role is over or missing, with its values."""
        if (column := self.roles.get(role)) is None:
            return "1 = 1", []
        return f"({column.sql} is null or {column.compared('<=')})", [column.stored(now)]


def standard_layout(dialect: Dialect, consumer: int) -> Layout:
    """Return the layout of one group in the standard table."""
    columns = {name: Column(name) for name in (*MESSAGES.ids, *MESSAGES.roles.values())}
    layout = Layout(dialect, MESSAGES, MESSAGES.table, columns, consumer)
    layout.order = f"due, {layout.order}"  # that of the index; see `Dialect.null_range`
    layout.use_indexes("primary", "streamfw_message_next", "created")
    return layout


async def delete_messages(session: Session, dialect: Dialect, ids: Sequence[int]) -> None:
    """Delete rows of the standard table."""
    sql = dialect.delete("streamfw_message")
    ending = dialect.by_ranges("created")
    for some in chunks(ids):
        await session.run(f"{sql} where id in ({slots(some)}){ending}", some)

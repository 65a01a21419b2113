"""Compares a `QueueTable` with the facts of its table. Each mistake names what is wrong, and how to mend it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from logging import Logger
from typing import Final, NamedTuple, TypeAlias

from streamfw.broker import Subscription
from streamfw.brokerkit.option_errors import near
from streamfw.errors import BrokerRefused

from .decoding import RowBodies
from .facts import ColumnFacts, TableFacts
from .options import TIMES, WRITTEN, QueueTable

_TIME: Final = "a timestamp or an integer of at least 4 bytes"
_BODY: Final = ("bytes", "json", "text"), "JSON, text or bytes"
_KINDS: Final[Mapping[str, tuple[Collection[str], str]]] = {
    **dict.fromkeys(("leased_until", "due", "created"), ((), _TIME)),
    **dict.fromkeys(("done", "dead"), (("timestamp", "integer", "boolean"), "a time or a flag")),
    **dict.fromkeys(("attempts", "priority"), (("integer",), "an integer")),
    **dict.fromkeys(("headers", "payload"), _BODY),
    "token": (("integer", "uuid", "text"), "a bigint, a UUID or text"),
    "error": (("text",), "text"),
    "status": (("text", "enum", "integer"), "text, an enum or an integer"),
}
_GROWING: Final = ("integer", "number", "timestamp", "date")
_TOKEN_DIGITS: Final = 19


def column_mistakes(table: QueueTable, facts: TableFacts) -> list[str]:
    """Return what is wrong with the columns, for subscribers, publishers and commands."""
    if facts.is_view:
        return ["it is a view or a foreign table, whose rows cannot be held: name the table itself"]
    found = []
    for role, name in table.columns:
        if name not in facts.columns:
            found.append(f"{role}={name!r}: there is no such column{near(name, facts.columns)}")
        else:
            found += [f"{role}={name!r}: {one}" for one in _of_type(table, role, facts.columns[name])]
    return found


def _fits(role: str, column: ColumnFacts) -> bool:
    kind = "text" if column.kind == "uuid" and column.length else column.kind
    if role not in _KINDS or kind in _KINDS[role][0] or (role in TIMES and column.holds_times):
        return True
    if role in ("leased_until", "due") and column.kind == "boolean":
        return False
    return column.untyped and role not in ("attempts", "priority", "token")


def _of_type(table: QueueTable, role: str, column: ColumnFacts) -> Iterator[str]:
    if not _fits(role, column):
        yield f"the column has the type {column.type or 'none'}, and {_KINDS[role][1]} is needed"
    elif role == "token" and (column.largest < 2**63 - 1 or (column.length or _TOKEN_DIGITS) < _TOKEN_DIGITS):
        yield f"a token has {_TOKEN_DIGITS} digits, and the column has the type {column.type}: make it larger"
    for option, value in table.statuses.items() if role == "status" and _fits(role, column) else ():
        if isinstance(value, int):
            least = 0 if "unsigned" in column.type and not column.untyped else -column.largest - 1
            fits = least <= value <= column.largest and (column.kind == "integer" or column.untyped)
        elif column.kind == "enum":
            fits = value in column.labels
        else:
            fits = column.kind != "integer" and len(value) <= (column.length or len(value))
        if not fits:
            labels = f", which has {', '.join(map(repr, column.labels))}" if column.labels else ""
            yield f"status_{option}={value!r} is no value of the type {column.type}{labels}"


class Reading(NamedTuple):
    """A subscription to a table. `key_index`: the back end's statement for `index_columns` with an order by key."""

    table: QueueTable
    facts: TableFacts
    subscription: Subscription
    key_index: str


Rule: TypeAlias = Callable[[Reading], Iterator[str]]


def _unique_ids(reading: Reading) -> Iterator[str]:
    table = reading.table
    facts = reading.facts
    if facts.unique_index(table.ids) is None:
        keys = [index.columns for index in facts.indexes if index.unique and None not in index.columns]
        key = f"; its key is id={tuple(keys[0])!r}" if keys else ""
        yield f"id={table.id!r} is not unique, because no unique index covers it{key}: name the key, or create one"


def nullable_ids(reading: Reading) -> Iterator[str]:
    """A row without an id cannot be settled."""
    for name in reading.table.ids:
        if reading.facts.columns[name].nullable:
            yield f"id={name!r}: the column may be null, and such a row could not be found again: add `not null`"


def _written_columns(reading: Reading) -> Iterator[str]:
    for role, name in reading.table.roles.items():
        if role in WRITTEN and reading.facts.columns[name].generated:
            yield f"{role}={name!r}: the column is generated, and has to be written"


def unset_marks(reading: Reading) -> Iterator[str]:
    """Every row would look ended."""
    for role, name in reading.table.roles.items():
        column = reading.facts.columns[name]
        if role in ("done", "dead") and column.kind == "timestamp" and not column.nullable:
            yield f"{role}={name!r}: a time must be null until the row ends: drop its `not null`"


def growing_ids(reading: Reading) -> Iterator[str]:
    """The rows of a key would come in any order."""
    table = reading.table
    if reading.subscription.ordered_by is None or table.order is not None:
        return
    ids = [name for name in table.ids if name not in (table.key, table.queue)]
    if ids and not any(reading.facts.columns[name].kind in _GROWING for name in ids):
        yield (
            "ordered_by='key' needs a column that grows with each row, and the id may not: name one with order=, "
            "which may be the id if it does grow"
        )


def _exact_keys(reading: Reading) -> Iterator[str]:
    key = reading.table.key
    if reading.subscription.ordered_by is not None and key is not None and reading.facts.columns[key].loose:
        yield (
            f"ordered_by='key' tells keys apart by their text, and equal values of {key!r} can differ in it: name "
            "another column with key=, for example a generated one"
        )


def indexed_keys(reading: Reading) -> Iterator[str]:
    """Each look at one key would read all rows."""
    table = reading.table
    fixed = {table.queue, table.status} - {None}
    firsts = [next((one for one in index.columns if one not in fixed), None) for index in reading.facts.indexes]
    seconds = [index.columns[1] for index in reading.facts.indexes if table.queue and index.columns[1:]]
    if reading.subscription.ordered_by is not None and table.key not in (*firsts, *seconds, *fixed):
        yield f"ordered_by='key' needs an index on the key: {reading.key_index}"


def forbidden_deletions(reading: Reading) -> Iterator[str]:
    """A row with children could never be finished."""
    for other in dict.fromkeys(reading.facts.references) if reading.table.deletes else ():
        if other.forbids:
            yield f"finished rows are deleted, which a foreign key of {other.table} forbids: add a column for done="


def _lost_children(reading: Reading) -> Iterator[str]:
    copies = reading.table.copies and reading.subscription.dead_letter is not None
    for other in dict.fromkeys(reading.facts.references) if reading.table.deletes and copies else ():
        if not other.forbids:
            yield f"deleting a dead row would change {other.table} by its foreign key: add a column for dead= or done="


_RULES: Final[Sequence[Rule]] = (
    _unique_ids,
    nullable_ids,
    _written_columns,
    unset_marks,
    growing_ids,
    _exact_keys,
    indexed_keys,
    forbidden_deletions,
    _lost_children,
)


def subscriber_mistakes(reading: Reading, log: Logger, tolerated: Collection[Rule] = ()) -> list[str]:
    """Return why a subscriber could miss rows of a table without `column_mistakes`, or could not end them.

    `tolerated`: rules whose breach loses nothing in silence on this database. They are logged as warnings.
    """
    for rule in tolerated:
        for mistake in rule(reading):
            log.warning("table %r: %s", reading.table.table, mistake)
    return [mistake for rule in _RULES if rule not in tolerated for mistake in rule(reading)]


def body_columns(table: QueueTable, names: Sequence[str], decoder: object) -> tuple[list[str], list[str]]:
    """Return those columns of a table or of its query that make up the body, and the mistakes. Columns that the
    handler ignores are not read."""
    taken = list(dict.fromkeys(names))
    mistakes = list[str]()
    if table.payload is not None:
        taken = [name for name in taken if name == table.payload]
        mistakes = [] if taken else [f"query= returns no column {table.payload!r}, which is the payload"]
    elif isinstance(decoder, RowBodies):
        taken = [name for name in taken if decoder.takes(name)]
        mistakes = decoder.mistakes(names)
    repeated = [name for name in taken if names.count(name) > 1]
    return taken, mistakes + [f"query= returns several columns {name!r}: rename one" for name in repeated]


def check_lost_columns(table: QueueTable, lost: Collection[str], decoder: object, log: Logger) -> None:
    """Tell that a migration has taken these columns from the body. Raises `BrokerRefused` if a field of the handler
    names one: its default would stand in for values that may only have moved."""
    fields = decoder.fields if isinstance(decoder, RowBodies) else {}
    if named := [repr(name) for name in sorted(lost) if name in fields]:
        raise BrokerRefused(
            f"table {table.table!r} has lost the column {', '.join(named)}, which its handler's type names: restore "
            "it, or adapt the type and start the app again"
        )
    if lost:
        names = ", ".join(map(repr, sorted(lost)))
        text = "table %r has lost the column %s: its handler gets rows without it. If it returns, start the app again"
        log.warning(text, table.table, names)


def index_columns(table: QueueTable, ordered: bool, fixed: Sequence[str | None] = ()) -> list[str]:
    """Return the columns of the index for claims. `fixed`: further ones whose value is the same in all open rows."""
    first = (table.key,) if ordered else (table.priority, table.due)
    return [name for name in dict.fromkeys((table.queue, *fixed, *first, table.order, *table.ids)) if name]


def warn_of_index(table: QueueTable, log: Logger, statement: str, note: str = "") -> None:
    """Log that no index serves the claims, with the statement that creates one."""
    log.warning(
        "table %r has no index for its claims, so each one may read all rows%s: %s", table.table, note, statement
    )

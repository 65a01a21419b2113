"""The logic of status and requeue for a service's tables. A back end supplies the statements."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from logging import Logger
from typing import Protocol

from streamfw.contracts.administration import QueueStatus
from streamfw.errors import BrokerRefused, NotPutBack
from streamfw.message import Message, dead_letter_headers

from .facts import TableFacts
from .options import QueueTable
from .routes import Reader, TableRoutes


async def statuses(
    routes: TableRoutes,
    readers: Sequence[Reader],
    status: Callable[[Reader], Awaitable[list[QueueStatus]]],
    names: Callable[[QueueTable], Awaitable[list[str]]],
    log: Logger,
) -> list[QueueStatus]:
    """Return the `status` of the `readers`, and of the `names` that patterns have led into a column for them. A table
    that cannot be read has no numbers."""
    found: list[QueueStatus] = []
    for reader in readers:
        try:
            for one in routes.matching(reader, await names(reader.table), readers) if reader.is_pattern else [reader]:
                found += await status(one)
        except BrokerRefused as error:
            log.warning("%s", error)
            found.append(QueueStatus(name=reader.name, group=reader.group))
    return found


def as_letter(row: Message, error: str, reader: Reader) -> Message:
    """Turn a row that is marked as dead, with its attempts so far, into a dead letter."""
    row.raw_headers = dead_letter_headers(row.headers, error, "", reader.name, reader.group, row.attempt or 1)
    row.attempt = 1
    return row


def refuse_hidden(table: QueueTable, hidden: int) -> None:
    """Raise `NotPutBack` if some rows are still not pending after their reset. The caller rolls back."""
    if hidden:
        raise NotPutBack(
            f"no row of table {table.table!r} was put back, because {hidden} would still not be claimed: undo what "
            "on_dead= or a trigger has changed, so that they meet where=",
            0,
        )


class CopiedRow(Protocol):
    """The row in the header of a dead letter, with the statements for its table. They write the `fresh_values`."""

    @property
    def facts(self) -> TableFacts:
        """The table as it is now."""

    @property
    def fields(self) -> Mapping[str, object]:
        """The copied values by column."""

    async def reset(self) -> bool:
        """Make the ended row with this id new again. Return whether there was one."""

    async def insert(self, columns: Sequence[str]) -> str | None:
        """Insert the row with its values of these columns. Return why the table refuses it."""


async def restore_row(routes: TableRoutes, name: str, read: Callable[[QueueTable], Awaitable[CopiedRow]]) -> str | None:
    """Restore the row of a dead letter from `name`, in the transaction that removes the letter. Return why that is
    impossible. `read` raises `ValueError` for a damaged copy."""
    if (reader := routes.reader_of(name)) is None:
        return f"they are rows of the table of {name!r}, which is not known here: give --app, or configure routes"
    table = reader.table
    try:
        row = await read(table)
    except BrokerRefused as error:
        return str(error)
    except (ValueError, RecursionError):
        return "the header with their row is damaged"
    if table.marks_done and await row.reset():  # the row is still there, unless the service has removed it
        return None
    columns = row.facts.columns
    if gone := [column for column, value in row.fields.items() if column not in columns and value is not None]:
        return f"table {table.table!r} has no column {gone[0]!r} any more, so its value would be lost"
    why = await row.insert([one for one in row.fields if one in columns and not columns[one].generated])
    return why and f"table {table.table!r} refuses them: {why}"

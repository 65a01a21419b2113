"""The retries that wait in a table. The async functions are work; see `database`."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import Final

from streamfw.brokerkit import header_column
from streamfw.brokerkit.leases.rows import Claim, RowId
from streamfw.brokerkit.own_tables.rows import TableRow
from streamfw.contracts.administration import RetryingMessage

from .database import SECOND, Session, chunks
from .layout import Layout
from .own_rows import messages_of, selected

_ANY_SIZE: Final = 2**31 - 1


def _waiting(layout: Layout, standard: bool, now: int) -> list[tuple[str, str, list[object]]]:
    """Return the roles that store pauses, each with the condition for its retries and the values."""
    if not {"due", "attempts"} <= layout.roles.keys():
        return []
    if not standard:
        later = f"{layout.sql_of('attempts')} > 0 and {layout.roles['due'].compared('>')}"
        return [("due", later, [layout.roles["due"].stored(now)])]
    failed = "token is null and (attempts > 0 or instr(headers, ?) > 0)"
    held = "leased_until is not null and leased_until > 0 and message_key is not null"
    return [
        ("leased_until", f"{held} and {failed}", [header_column.FAILED]),
        ("due", f"due is not null and {failed}", [header_column.FAILED]),
    ]


async def _rows(
    session: Session, layout: Layout, name: str, waiting: tuple[str, str, list[object]], limit: int, inline: int
) -> list[tuple[TableRow, int]]:
    """Return the rows of one of `_waiting`, each with its time."""
    role, where, values = waiting
    column = layout.roles[role]
    sql = f"select {column.sql}, {selected(layout)} from {layout.sql} where {layout.wanted} and {where}"
    records = await session.rows(f"{sql} order by {column.ordered} limit ?", [inline, *layout.values, *values, limit])
    rows = messages_of(layout, [record[1:] for record in records], name, Claim(0, 0.0))
    return [(row, column.time(record[0]) or 0) for row, record in zip(rows, records, strict=True)]


async def read_retries(
    session: Session, layout: Layout, standard: bool, name: str, limit: int, hold_keys: bool
) -> list[RetryingMessage]:
    """See `Retrying.retries`. `standard`: the table is ours. `hold_keys`: those of another one hold their keys."""
    found: list[RetryingMessage] = []
    for waiting in _waiting(layout, standard, await session.now()):
        for row, due in await _rows(session, layout, name, waiting, limit - len(found), _ANY_SIZE):
            raw = row.raw_headers if isinstance(row.raw_headers, bytes) else None
            holds = waiting[0] == "leased_until" if standard else hold_keys and row.key is not None
            found.append(RetryingMessage(
                name=name, body=row.body, message_id=row.message_id, key=row.key, attempt=row.attempt,
                timestamp=row.timestamp, raw_headers=header_column.readable(raw), error=header_column.last_error(raw),
                due=due / SECOND, holds_key=holds,
            ))  # fmt: skip
    return found


async def end_pauses(session: Session, layout: Layout, standard: bool, message_ids: Collection[str]) -> int:
    """See `Retrying.retry_now`."""
    count = 0
    now = await session.now()
    for waiting in _waiting(layout, standard, now):
        role, where, values = waiting
        rows = await _rows(session, layout, "", waiting, _ANY_SIZE, 0)
        ids: Sequence[RowId] = [row.id for row, _ in rows if row.message_id in message_ids]
        column = layout.roles[role]
        for some in chunks(ids, 200):
            among, parts = layout.among(some)
            sql = f"update {layout.by_id} set {column.sql} = ? where {among} and {where}"
            count += await session.run(sql, [column.stored(now), *parts, *values])
    return count

"""Describes in plain words what the form and the columns of a table mean for its subscriber."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from streamfw.broker import Subscription

from .options import QueueTable

__all__ = ["table_guarantees"]

_FORMS: Final = {
    "lease": "a claim writes an expiry into the row; the rows of a dead process are free when it has passed",
    "rowlock": "a claim locks rows in an open transaction; the rows of a dead session are free at once",
    "advisory": "a session holds a lock per row or key, and writes nothing; those of a dead session are free at once",
}


def table_guarantees(table: QueueTable, subscription: Subscription) -> Iterator[tuple[str, str]]:
    """Yield pairs of a subject and a sentence. They replace those of the broker with the same subject."""
    body = "the row is the message" if table.payload is None else f"the body is in {table.payload}"
    yield "table", f"{table.table}, without groups: {body}"
    yield "form", f"{table.form}: {_FORMS[table.form or 'lease']}"
    finished = "deleted" if table.deletes else "ended by on_done="
    if table.marks_done:
        finished = f"marked in {table.done or table.status}"
    yield "finished rows", finished
    if subscription.dead_letter is None:
        yield "dead letters", f"none: such a row is {finished}"
    elif table.marks_dead:
        yield "dead letters", f"stay in the table, marked in {table.dead or table.status}"
    elif table.on_dead:
        yield "dead letters", "ended by on_dead=, so `streamfw dlq` does not find them"
    else:
        yield "dead letters", f"copied to {subscription.dead_letter} with the whole row, and {finished}, in one step"
    if table.due is None:
        yield "delays", "no delayed publishing, because there is no column for due="
    yield "first publish", "rows wait in the table until a subscriber takes them"

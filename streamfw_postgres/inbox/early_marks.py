"""Inbox marks that are written with ``BEGIN``, before the inbox requests them.

A *mark* records that a subscriber has handled a message. Early marks are only inserted, so deleting them restores the
table. That happens with the commit if the inbox never requested them: because middleware further out did not call it,
or a shared transaction ended early.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypeAlias

from streamfw_postgres.sessions.settings import Pooled
from streamfw_postgres.store.scripts import Statement

MarkRow: TypeAlias = tuple[str, str, int, int | None, int | None, float, float | None, str, float, int | None]
"""One row of the parameters of `InboxStatements`. It starts with the consumer, the message id and the tag."""


class EarlyMarks:
    """The marks of one consumer in one transaction.

    `rows` have different message ids, and no former tag. `statement` inserts them.
    """

    def __init__(self, sql: Mapping[str, str], rows: Sequence[MarkRow]) -> None:
        self._sql = sql
        self._rows = rows
        self._consumer = rows[0][0]
        self._is_new_by_row: dict[MarkRow, bool] = {}  # only for the rows whose result is known
        self._requested_ids: set[str] = set()  # the message ids that have reached the inbox
        self.are_new = False  # all marks were inserted, so no message is a duplicate
        self._are_kept = False  # they stay even if the inbox never requests them
        self.statement: Statement
        if len(rows) == 1:
            *values, _owner, _lease, _former = rows[0]
            self.statement = sql["EARLY_SINGLE"], values
        else:
            self.statement = sql["EARLY"], [*map(list, zip(*rows, strict=True))]

    def unprepared(self) -> Statement:
        """Return `statement` for a session that plans it each time. A duplicate may then need a further statement."""
        return (self._sql["EARLY_PLAIN"], self.statement[1]) if len(self._rows) == 1 else self.statement

    async def written(self, status: str, link: Pooled) -> None:
        """Record which marks are new, from the command tag (`status`) of `statement`. If only some are, query which."""
        count = int(status.rpartition(" ")[2])
        rows = self._rows
        if count == len(rows):
            self.note_inserted()
        elif count > len(rows):
            self._is_new_by_row = dict.fromkeys(rows, False)
        elif count:
            inserted_ids = set(await link.fetchval(self._sql["INSERTED"], self._consumer, [row[1] for row in rows]))
            self._is_new_by_row = {row: True for row in rows if row[1] in inserted_ids}

    def after_ack(self, chained: bool) -> tuple[str, Sequence[object]]:
        """Return `InboxStatements.AFTER_ACK` if `chained`, or else `WITH_ACK`, with the values for a single mark."""
        [(consumer, message_id, tag, content, _copy_of, _published, keep, *_)] = self._rows
        return self._sql["AFTER_ACK" if chained else "WITH_ACK"], (consumer, message_id, tag, content, keep)

    def note_inserted(self) -> None:
        """Record that the transaction has inserted all marks."""
        self.are_new = True
        self._is_new_by_row = dict.fromkeys(self._rows, True)

    def keep_if_new(self) -> bool:
        """Keep the marks if all are new, even if the inbox never requests them, and return whether they are."""
        self._are_kept = self.are_new
        return self.are_new

    def known_results(self, rows: Sequence[MarkRow]) -> dict[MarkRow, float | None]:
        """Record that the inbox has requested `rows`.

        Return whether they are new, for those that need no further statement.
        """
        self._requested_ids.update([row[1] for row in rows])
        # Middleware may have replaced the body since, and with it `copy_of`. A statement would then find our own mark.
        by_tag = {row[:3]: is_new for row, is_new in self._is_new_by_row.items()}
        return {row: by_tag[row[:3]] for row in rows if row[:3] in by_tag}

    def unused(self) -> list[Statement]:
        """Return the statement that removes the marks of messages that have not reached the inbox."""
        if self._are_kept:
            return []
        ids = [row[1] for row, is_new in self._is_new_by_row.items() if is_new and row[1] not in self._requested_ids]
        return [(self._sql["UNMARK"], (self._consumer, ids))] if ids else []

"""Ends rows whose handler has succeeded after their lease was lost.

A handler that blocks the event loop, or a server that is away, can outlast the lease or the session that holds a row.
If the handler then succeeds, the row belongs to nobody or to another process, although its work is done. If the success
were ignored, two processes with slow handlers would repeat each other's work without end.

So a success removes its row, whoever holds it, as long as it still exists. Only a row that another transaction has
locked is left alone, and checked again before the next claim. Other outcomes (a retry, a dead letter) have no effect
after the row was lost.

Rows are identified by their id, message id and timestamp. A database that was restored from a dump uses ids again, and
a unique message that was requested again has a later timestamp.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Iterator, Mapping

from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .statements import Statements

__all__ = ["LateSuccesses", "Version"]

log = logging.getLogger("streamfw.postgres")
MOST = 10_000  # limit of remembered rows; the oldest beyond it are handled again
Version = tuple[str, float | None]  # message id and timestamp


class LateSuccesses:
    """Handled and lost rows of one source that may still exist."""

    def __init__(self, statements: Statements) -> None:
        self._sql = statements
        self._rows: dict[int, Version] = {}

    def __bool__(self) -> bool:
        return bool(self._rows)

    def __iter__(self) -> Iterator[int]:
        return iter(self._rows)

    def add(self, rows: Mapping[int, Version]) -> None:
        """Remember rows, by id, with the versions that ran."""
        self._rows.update(rows)
        for row_id in list(self._rows)[: max(0, len(self._rows) - MOST)]:
            del self._rows[row_id]

    async def end(self, role: DedicatedConnection) -> set[int]:
        """Remove the rows that still exist and are not locked, in one statement. Return the ids of locked ones.

        Raises `BrokerError`. Then the rows are still remembered.
        """
        rows = dict(self._rows)
        names, times = [name for name, _ in rows.values()], [at for _, at in rows.values()]
        ended, locked = await role.row(self._sql.end_late, list(rows), names, times)
        self._forget(set(rows).difference(locked))
        if ended:
            log.warning("%d messages were handled after they had been lost, and are ended all the same", ended)
        return set(locked)

    def _forget(self, ids: Iterable[int]) -> None:
        for row_id in ids:
            self._rows.pop(row_id, None)

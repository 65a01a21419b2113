"""Tracks the finished beginning of a transaction, and skips it after a stop. Without I/O.

The *number* of a change counts all changes of its reader (see `positions`). A slot confirms only whole transactions. A
`Bookmark` names the change up to which the first unconfirmed one is settled.

The next reader skips changes only until it has delivered one. If an earlier transaction comes first, the slot has moved
back. Then everything is repeated, because a mirror would otherwise keep the older values.
"""

from __future__ import annotations

from array import array
from collections import deque
from collections.abc import Sequence
from typing import Final

import msgspec

from .pgoutput import ChangedRow, LogicalMessage, Transaction

_MAX_RUNS: Final = 20_000  # bounds the memory behind a stuck change. Without a run, the bookmark is only earlier


class Bookmark(msgspec.Struct, frozen=True):
    """A change. `commit`, `committed_at` and `xid` identify its transaction. `place` counts the published changes
    before it, and `lsn` is its own position, which the rows of one ``copy`` can share."""

    commit: int
    committed_at: float
    xid: int
    place: int
    lsn: int

    def is_in(self, transaction: Transaction) -> bool:
        """Return whether the change belongs to this transaction."""
        identity = transaction.lsn, transaction.committed_at, transaction.xid
        return identity == (self.commit, self.committed_at, self.xid)


class _ChangeRun(msgspec.Struct, gc=False):
    """Consecutive changes. The first one has `number` among those of its reader, and `place` in its transaction."""

    number: int
    place: int
    transaction: Transaction
    lsns: Sequence[int]


class TransactionProgress:
    """Keeps the bookmark of one reader: how far its first unconfirmed transaction is settled."""

    def __init__(self) -> None:
        self.runs: deque[_ChangeRun] = deque()  # the changes that the bookmark has not passed yet
        self.bookmark: Bookmark | None = None
        self.is_skipping = False  # whether the changes that arrive are still before the previous reader's bookmark

    def resume(self, bookmark: Bookmark | None) -> None:
        """Start a connection, with the bookmark of the previous reader."""
        self.bookmark = bookmark
        self.is_skipping = bookmark is not None

    def should_skip(self, change: ChangedRow | LogicalMessage) -> bool:
        """Return whether the previous reader has finished this change. Call it in the order of the log."""
        bookmark = self.bookmark
        if bookmark is None or not self.is_skipping:
            return False
        if bookmark.is_in(change.transaction):
            self.is_skipping = change.number <= bookmark.place and change.lsn <= bookmark.lsn
        else:
            self.resume(None)
        return self.is_skipping

    def add(self, number: int, changes: Sequence[ChangedRow | LogicalMessage]) -> None:
        """Record consecutive changes of one transaction. `number`: that of the first one."""
        if len(self.runs) < _MAX_RUNS:
            lsns = array("q", [change.lsn for change in changes])
            self.runs.append(_ChangeRun(number, changes[0].number, changes[0].transaction, lsns))

    def advance(self, first_unsettled: int) -> None:
        """Move the bookmark to the last change before the first unsettled number."""
        runs = self.runs
        while len(runs) > 1 and runs[1].number < first_unsettled:
            runs.popleft()
        run = runs[0]
        last = min(first_unsettled - run.number, len(run.lsns)) - 1
        if last < 0:
            return
        transaction = run.transaction
        self.bookmark = Bookmark(
            transaction.lsn, transaction.committed_at, transaction.xid, run.place + last, run.lsns[last]
        )
        if last == len(run.lsns) - 1:
            runs.popleft()

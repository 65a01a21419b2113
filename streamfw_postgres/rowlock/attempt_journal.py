"""Counts deliveries of locked rows whose process has died, in the row lock form.

Theory of operation
    A row lock writes nothing into its row, and no other session can write while it lasts. So if a process dies, its
    rows look as if they had never been delivered, and a row that kills its process would do so for ever. Therefore,
    with ``attempts=``, each claim lists its rows in ``claim_journal``. The entry is committed on *another* connection
    before the first handler starts. The claim's own transaction deletes it.

    An entry is *abandoned* if its claim's transaction has ended and the entry still exists, which means that it was
    rolled back. The status of the transaction changes exactly when its row locks end. (An advisory lock would be
    released slightly later.) To *fold* an abandoned entry is to count a delivery for each of its rows.

    The rows of a dead claim are free at once, so another claim may take them before the entry is folded. Writing a new
    entry therefore looks for abandoned ones with the same rows. If there are any, the claim releases all its rows,
    folds, and claims again. So a handler always sees the right attempt.

    Deleted entries stay in the index while any session keeps an old snapshot, so that search must not read the whole
    journal. An entry's token therefore begins with the highest id of its rows. There are three ranges of tokens:

    ===================  ==========================  =========================================
    tokens               entries                     a claim reads
    ===================  ==========================  =========================================
    from `_ONE_ROW_TOKENS`      with one row                those from its lowest to its highest id
    from `_MANY_ROW_TOKENS`    with several rows           those from its lowest id on
    positive, at random  of releases up to 0.9       all
    ===================  ==========================  =========================================

    Those releases read every entry, whatever its token, and so does each periodic scan of the queue. Entries with one
    row have their own range, because priorities and fair queues take rows out of the order of their ids.

    A process keeps the tokens of these claims until it folds:

    - *cut*: claims of this process whose connection was lost. They count as a delivery, but not as a crash.
    - *unstarted*: rows of such claims whose handler had not started. They do not count.
    - *void*: claims that no handler has seen, although their entry may exist. They do not count.

    If another process folds an entry first, it counts as a crash, which is the safe assumption.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Sequence
from contextlib import suppress

from streamfw.errors import BrokerError
from streamfw_postgres.sessions.dedicated import Cut, DedicatedConnection

from .statements import LockStatements

log = logging.getLogger("streamfw.postgres")
# How often in a row claims release their rows because of abandoned entries.
_MAX_REFUSALS = 50
_ONE_ROW_TOKENS = -(2**63)
_MANY_ROW_TOKENS = -(2**62)
# A token ends with the last digits of its transaction, which tell two claims of the same row apart.
_TOKENS_PER_ID = 2**20
_HIGHEST_ID = 2**42 - 1  # higher ids share its tokens, which is slower but still correct


def entry_token(ids: Sequence[int], transaction: int) -> int:
    """Return the token of the entry for the rows that a transaction has locked."""
    range_start = _ONE_ROW_TOKENS if len(ids) == 1 else _MANY_ROW_TOKENS
    return _first_token(range_start, max(ids)) + transaction % _TOKENS_PER_ID


def _first_token(range_start: int, row_id: int) -> int:
    return range_start + min(row_id, _HIGHEST_ID) * _TOKENS_PER_ID


def _search_bounds(ids: Sequence[int]) -> tuple[int, int, int]:
    """Return where entries with any of these rows can be: the first and the last token of entries with one row, and the
    first token of all others."""
    last_with_one_row = _first_token(_ONE_ROW_TOKENS, max(ids)) + _TOKENS_PER_ID - 1
    return _first_token(_ONE_ROW_TOKENS, min(ids)), last_with_one_row, _first_token(_MANY_ROW_TOKENS, min(ids))


class AttemptJournal:
    """The journal of one source's claims. Uses a connection without locked rows."""

    def __init__(self, connection: DedicatedConnection, statements: LockStatements, consumer: int) -> None:
        self._connection = connection
        self._sql = statements
        self.consumer = consumer
        self.cut_tokens: set[int] = set()
        self.unstarted_ids: set[int] = set()
        self.void_tokens: set[int] = set()
        self._refusal_count = 0  # in a row

    async def admit(self, token: int, transaction: int, ids: Sequence[int], source: object) -> bool:
        """Write an entry for a claim.

        Return False if some of its rows are in an abandoned entry. Then the caller releases all of them, and calls
        `fold_after_refusal`.
        """
        overlap = await self.write_entry(token, transaction, ids)
        if not overlap:
            self._refusal_count = 0
            return True
        self._refusal_count += 1
        if self._refusal_count <= _MAX_REFUSALS:
            return False
        # The process that folds it hangs; a count that is too low by one is better than waiting.
        log.warning("%r: %d messages are handed out before their last delivery is counted", source, len(overlap))
        return True

    async def fold_after_refusal(self) -> None:
        """Like `fold`. It waits a moment if the previous fold has not helped."""
        if self._refusal_count > 1:
            await asyncio.sleep(0.02)
        await self.fold()

    async def write_entry(self, token: int, transaction: int, ids: Sequence[int]) -> Collection[int]:
        """Write an entry for a claim.

        Return those of its rows that are in abandoned entries. If this raises, as with `BrokerError`, the claim is
        void.
        """
        bounds = _search_bounds(ids)
        try:
            abandoned = await self._connection.value(
                self._sql.write_entry, self.consumer, token, str(transaction), ids, *bounds
            )
        except BaseException as error:
            self.void_tokens.add(token)
            if isinstance(error, Cut):  # while the rows are locked, or another process would count the entry
                with suppress(BrokerError):
                    await self._connection.count(self._sql.delete_entry, self.consumer, token)
            raise
        return set(ids).intersection(abandoned) if abandoned else ()

    async def fold(self) -> None:
        """Count a delivery for each row in abandoned entries. Raises `BrokerError`."""
        cut = list(self.cut_tokens)
        void = list(self.void_tokens)
        unstarted = list(self.unstarted_ids)
        count, remaining = await self._connection.row(self._sql.fold, self.consumer, cut, void, unstarted)
        if count:
            log.warning("%d messages were in the claims of connections that were lost: a delivery is counted", count)
        self.cut_tokens.difference_update(set(cut).difference(remaining))
        self.void_tokens.difference_update(void)
        if not remaining:
            self.unstarted_ids.difference_update(unstarted)

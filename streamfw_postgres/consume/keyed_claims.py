"""Claims of a source whose keys belong to it alone.

One key must not stop the others, so claims pass over a key

- while it is *hot*: many of its messages are open, because it has a backlog or waits for a retry;
- until the next tick, if another transaction has locked one of its rows;
- while a handler still runs with a row of it that was lost;
- while it is held in the table (`put_back`).
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping, Sequence

import asyncpg
import msgspec

from streamfw.brokerkit.leases.rows import OpenRows
from streamfw_postgres.schema.fair import FIRST_TURN
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .claim_requests import Batched, ClaimRequest, Record
from .deliveries import PostgresDelivery
from .keyed_starts import KeyedStarts, Survey
from .shards import Shards
from .statements import Statements

# Open messages from which a key is hot, and until it is not any more.
MANY = 50
FEW = 25
_OTHERS_FIRST = 10.0  # seconds that held keys wait at most for claims to reach the end of the queue
_survey = msgspec.json.Decoder(Survey).decode


class KeyedClaims:
    """Sends the claims and ticks of one source."""

    def __init__(
        self,
        connection: DedicatedConnection,
        statements: Statements,
        out: OpenRows[PostgresDelivery],
        starts: KeyedStarts,
        shards: Shards,
    ) -> None:
        self._connection = connection
        self._sql = statements
        self._out = out
        self._starts = starts
        self._shards = shards
        self._hot: set[str] = set()
        self._locked: set[str] = set()
        self._holds_end_at = 0.0
        self.has_turns = False
        """True if the queue is fair, or has had rows from a time when it was."""

    @property
    def member(self) -> int:
        """The token of the member that claims. It changes when the shards are lost."""
        return self._shards.token

    async def rows(
        self, request: ClaimRequest, spared: Mapping[int, str | None], batched: Batched | None
    ) -> tuple[Sequence[Record], bool]:
        """Claim once, except for the ids and keys in `spared`. Return the rows, and whether there may be more."""
        counts = self._counts()
        want = request.limit
        self._hot = {k for k, count in counts.items() if k is not None and count >= (FEW if k in self._hot else MANY)}
        passed = self._hot | self._locked | {key for key in spared.values() if key is not None}
        consumer, member = self._shards.member
        shards = self._shards.claimable
        if batched is not None and not passed:  # the starts stay where they are, and hold for their old snapshot
            together = await batched.claim(ClaimRequest(consumer, *request[1:5], self._out.tokens(), shards, member))
            if self._shards.token != member:
                return [], False
            if together is not None:
                self._starts.full = len(together) == want
                return together, self._starts.full or not batched.is_open  # a claim alone moves the starts
        ranges = self._starts.begin(time.monotonic(), shards, passed)
        plain = (consumer, want, request.token, request.lease, request.inline, *ranges, list(spared))
        keyed = (self._out.tokens(), shards, member, list(passed), self._starts.snapshot)
        rows = await self._connection.fetch(self._sql.claim_ordered, *plain, *keyed)
        survey = _survey(rows.pop()[5])
        if not survey.member or self._shards.token != member:  # all shards were lost, and others may have these rows
            return [], False
        full = len(rows) + len(survey.skipped) == want
        self._starts.end(survey, [(row[3], row[0]) for row in rows], full)
        self._locked.update(key for _, _, key in survey.skipped if key is not None)
        if not full:
            self._holds_end_at = 0.0
        return rows, full or self.cooled

    async def misplaced(self, batch: Sequence[PostgresDelivery]) -> bool:
        """Return whether rows were about to overtake earlier ones of their key that have later turns, and mend that.

        Such rows were published with an old snapshot, while the queue became fair, or after it ceased to be.
        """
        ids = [d.id for d in batch if d.key is not None] if self.has_turns else ()
        return bool(ids and await self._connection.value(self._sql.join_turns, ids))

    async def tick(self, connection: DedicatedConnection, sql: str) -> asyncpg.Record:
        """Send a tick."""
        return await connection.row(
            sql, self._shards.consumer, self._out.tokens(), self._shards.claimable, list(self._hot)
        )

    async def ticked(self, priorities: Sequence[int], newest: int | None = None, hold_over: bool = False) -> bool:
        """Use the answer of a tick, between two claims. Return whether to claim, even if it has found no rows."""
        self.has_turns = self.has_turns or any(priority >= FIRST_TURN for priority in priorities)
        claims = bool(self._locked) or newest not in (None, self._starts.newest)
        self._locked.clear()
        if hold_over and time.monotonic() >= self._holds_end_at:
            self._holds_end_at = time.monotonic() + _OTHERS_FIRST
            self._starts.clear()
            await self._connection.count(self._sql.end_holds, self._shards.consumer, self._shards.claimable)
        self._starts.newest = newest or self._starts.newest
        return claims or hold_over

    def _counts(self) -> Counter[str | None]:
        return Counter([d.key for d in self._out.rows.values()])

    @property
    def cooled(self) -> bool:
        """True if a key is not hot any more, so that its next messages can be claimed."""
        if not self._hot:
            return False
        counts = self._counts()
        return any(counts[key] < FEW for key in self._hot)

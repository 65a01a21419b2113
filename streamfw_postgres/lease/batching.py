"""One statement acknowledges and claims for all queues of a process that keep up with their messages.

Theory of operation
    Under steady traffic a claim finds about one row, and its round trip and commit cost ten times as much as that row.
    So sources without a backlog hand their claims to a batcher. It sends one statement at a time, with the claims
    that have gathered. If claims follow each other closely, acknowledgements wait for the next one, at most `LINGER`.

    Processes that divide the keys also divide the server's time: each rests after a statement in proportion to its
    duration. So their claims grow instead of multiplying when the server becomes busy.

    Everything unusual goes *alone*, by the statements of its own source: a backlog, a queue with many dead rows, and
    keys that claims must pass over. So does each part of a statement that the server has refused or has given up
    behind a lock, and whatever waits behind a statement that is `STUCK`. That way, the trouble of one queue stays
    its own.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Sequence
from typing import NamedTuple

import asyncpg

from streamfw.brokerkit.signal import Signal
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerClosed, BrokerError
from streamfw_postgres.consume.claim_requests import ClaimRequest, Record
from streamfw_postgres.consume.deliveries import PostgresDelivery
from streamfw_postgres.consume.polling import Poller
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.sessions.dedicated import Cut
from streamfw_postgres.sessions.shared import SessionPool, SharedConnection

from .statements import CLAIM, CLAIM_ORDERED

log = logging.getLogger("streamfw.postgres")

LINGER = 0.05  # seconds
STUCK = 0.5  # seconds of one statement. Less would multiply the statements just when the server is busy
DENSE = 0.01  # mean seconds between the claims of all processes that divide the keys, below which acknowledgements wait
# The share of a statement's duration that it leaves to each other member, and seconds.
_REST = 0.5
_LONGEST_REST = 0.05
LONG_WALK = 24  # pages of the index, from which a claim by range starts is cheaper
# Seconds until a source tries again.
_ALONE = 1.0
_ALONE_PER_PAGE = 0.2
_LONGEST_ALONE = 120.0


class _Claim(NamedTuple):
    request: ClaimRequest
    answer: asyncio.Future[tuple[list[Record], int] | None]


class _Ack(NamedTuple):
    rows: Sequence[PostgresDelivery]
    member: tuple[int, ...]
    answer: asyncio.Future[int | None]


class StatementBatcher:
    """Sends one kind of batched statement. Its methods return None if the caller has to go alone, and raise
    `BrokerError` if the server cannot be reached."""

    def __init__(self, pool: SessionPool, sql: str, poller: Poller, keyed: bool, owner: Supervisor) -> None:
        self.connection = SharedConnection("claiming and settling", pool, patience=0.0)
        self._sql = sql
        self._poller = poller
        self._keyed = keyed
        self._claims: dict[int, _Claim] = {}
        self._acks: list[_Ack] = []
        self._signal = Signal()
        self._tasks = owner.child()
        self._claimed_at = 0.0
        self._acks_due = math.inf
        self._gap = 1.0
        self._timer: asyncio.TimerHandle | None = None
        self._watch: asyncio.TimerHandle | None = None
        self._sent_at = math.inf  # of the running statement
        self._closed = False
        self._is_stuck = False
        self.is_refused = False
        """True once the server has refused the counters that the statement needs."""

    async def claim(self, request: ClaimRequest) -> tuple[list[Record], int] | None:
        """Return the claimed rows, and the pages of the index that the server has read."""
        if self._closed or self._is_stuck:
            return None
        if request.consumer in self._claims:  # a statement does not skip the rows that it has locked
            return None
        claim = _Claim(request, asyncio.get_running_loop().create_future())
        self._claims[request.consumer] = claim
        self._wake()
        return await claim.answer

    async def finish(self, rows: Sequence[PostgresDelivery], member: tuple[int, ...]) -> int | None:
        """See `Table.finish`. `member`: the consumer and the token that a source with shards proves."""
        dense = self._gap < DENSE * self._members or self._poller.finds_much
        if self._closed or self._is_stuck or not (dense or self._claims):
            return None
        self._acks.append(ack := _Ack(rows, member, asyncio.get_running_loop().create_future()))
        if len(self._acks) == 1:
            self._acks_due = time.monotonic() + LINGER
            if self._timer is None:
                self._flush()
        return await ack.answer

    def hurry(self) -> None:
        """Let the acknowledgements wait no longer."""
        if self._acks:
            self._acks_due = 0.0
            self._wake()

    @property
    def _members(self) -> float:
        return self._poller.members if self._keyed else 1.0

    def _flush(self) -> None:
        """Send the acknowledgements when they are due. Most leave earlier, so one timer serves many."""
        self._timer = None
        if (left := self._acks_due - time.monotonic()) <= 0:
            self._wake()
        elif self._acks:
            self._timer = asyncio.get_running_loop().call_later(left + 0.001, self._flush)

    def _wake(self) -> None:
        if not self._tasks.tasks:
            self._tasks.repeat("combining claims", self._run, retry=LINGER)
        self._signal.set()

    def _look_at_statement(self) -> None:
        """Let those that wait behind a stuck statement go alone. One timer serves many statements."""
        self._watch = None
        left = self._sent_at + STUCK - time.monotonic()
        if left <= 0:
            self._is_stuck = True
            _end([*self._claims.values(), *self._acks], None)
            self._claims = {}
            self._acks = []
            self._acks_due = math.inf
        elif left < math.inf:
            self._watch = asyncio.get_running_loop().call_later(left + 0.001, self._look_at_statement)

    async def _run(self) -> None:
        took = 0.0
        while True:
            now = time.monotonic()
            if self._claims:
                self._gap = 0.9 * self._gap + 0.1 * min(now - self._claimed_at, 0.2)
                self._claimed_at = now
            elif now < self._acks_due:
                await self._signal.wait()
                continue
            claims = [one for one in self._claims.values() if not one.answer.done()]  # others were cancelled
            acks = [one for one in self._acks if not one.answer.done()]
            self._claims = {}
            self._acks = []
            self._acks_due = math.inf
            self._sent_at = now
            try:
                if self._watch is None:
                    self._look_at_statement()
                await self._send(claims, acks)
            except Exception as error:
                refused = isinstance(error.__cause__, asyncpg.PostgresError) and not isinstance(error, Cut)
                if refused and "pg_stat_get_xact" in str(error) and not self.is_refused:
                    self.is_refused = True
                    log.warning("%s. Until a restart, each queue claims by itself, which costs more CPU", error)
                _end([*claims, *acks], None if refused and isinstance(error, BrokerError) else error)
            except asyncio.CancelledError:
                _end([*claims, *acks], BrokerClosed("the connection to Postgres was closed"))
                raise
            self._sent_at = math.inf
            self._is_stuck = False
            has_claimed = bool(claims)
            del claims, acks  # or an idle process would keep their bodies
            rest = _REST * min(took, self.connection.took) * (self._members - 1)  # a single slow statement says little
            took = self.connection.took
            if has_claimed and rest > 0:
                await asyncio.sleep(min(rest, _LONGEST_REST))

    async def _send(self, claims: Sequence[_Claim], acks: Sequence[_Ack]) -> None:
        fences = {row.claim.token: ack.member for ack in acks for row in ack.rows}
        columns = list(zip(*[one.request for one in claims], strict=True)) or [()] * len(ClaimRequest._fields)
        values = [[row.id for ack in acks for row in ack.rows], list(fences), *columns[:5]]
        values.append([token for tokens in columns[5] for token in tokens])
        if self._keyed:
            members = list(zip(*fences.values(), strict=True)) or [(), ()]
            values += [*columns[6:8], *members]
        deadline = () if self._keyed else (min(columns[8], default=0.0),)
        *records, last = await self.connection.fetch(self._sql, *values, *deadline)
        rows: dict[int, list[Record]] = {}
        for record in records:
            rows.setdefault(record[0], []).append(record[1:10])
        gone = set(last[10])
        for claim, pages in zip(claims, last[11], strict=True):
            if not claim.answer.done():
                claim.answer.set_result(None if pages is None else (rows.get(claim.request.consumer, []), pages))
        for ack in acks:
            if not ack.answer.done():
                ack.answer.set_result(sum([row.id in gone for row in ack.rows]))

    async def close(self) -> None:
        """Stop. Those that still wait go alone, and so learn that the connection is closed."""
        self._closed = True
        for timer in (self._timer, self._watch):
            if timer is not None:
                timer.cancel()
        await self._tasks.close()
        _end([*self._claims.values(), *self._acks], None)


def _end(waiting: Sequence[_Claim | _Ack], error: Exception | None) -> None:
    for one in waiting:
        if one.answer.done():
            continue
        if error is None:
            one.answer.set_result(None)
        else:
            one.answer.set_exception(error)


class Batchers:
    """Those of one connection."""

    def __init__(self, pool: SessionPool, schema: str, poller: Poller, owner: Supervisor) -> None:
        self.plain = StatementBatcher(pool, placed(CLAIM, schema), poller, keyed=False, owner=owner)
        self.keyed = StatementBatcher(pool, placed(CLAIM_ORDERED, schema), poller, keyed=True, owner=owner)

    async def close(self) -> None:
        """Stop."""
        await self.plain.close()
        await self.keyed.close()


class BatchedQueue:
    """One source's use of a batcher. `answers` counts its batched claims."""

    def __init__(self, batcher: StatementBatcher) -> None:
        self.batcher = batcher
        self.answers = 0
        self._alone_until = 0.0

    @property
    def is_open(self) -> bool:
        """False for a while after the source had to go alone."""
        return time.monotonic() >= self._alone_until and not self.batcher.is_refused

    def stay_alone(self, seconds: float = _ALONE) -> None:
        """Leave the batcher for a while."""
        self._alone_until = max(self._alone_until, time.monotonic() + seconds)

    async def claim(self, request: ClaimRequest) -> list[Record] | None:
        """Return the claimed rows, or None if the source has to claim alone."""
        if (answer := await self.batcher.claim(request)) is None:
            return None
        rows, pages = answer
        if pages > LONG_WALK + len(rows) // 10:
            self.stay_alone(min(pages * _ALONE_PER_PAGE, _LONGEST_ALONE))
        self.answers += 1
        return rows

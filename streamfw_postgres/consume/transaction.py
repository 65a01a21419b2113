"""Transactions of handlers on this broker, which also settle their messages.

The first statement deletes the rows and checks their token, which proves the leases. From then on the open transaction
replaces the lease, because no other session can lock the rows, however long the handler takes. A shared transaction
knows its rows only at the end, so it deletes them with the commit.

With a backlog, a commit also begins the transaction of the worker's next message, which leaves one round trip each.
One statement then deletes that row and inserts its mark for the inbox. The answer to the commit must not wait for a
handler that has a copy of that message, so the statement waits only briefly for locks. Unless the mark is new, that
transaction is rolled back, and the message begins its own.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Final, NamedTuple, Self, cast

import asyncpg

from streamfw.broker import Settlement
from streamfw.brokerkit.leases.source import TableSource
from streamfw.contracts.store.watch import LOCK_WAIT
from streamfw.errors import LeaseLost
from streamfw.outcome import Ack, Outcome
from streamfw_postgres.errors import DRIVER_ERRORS
from streamfw_postgres.history.tables import DONE, History, kept, removing
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.sessions.pool import HandlerPool, end, handed_on, is_ended
from streamfw_postgres.sessions.settings import LEASE_LOST, Pooled
from streamfw_postgres.store.scripts import Statement, run_script
from streamfw_postgres.store.transaction import UNGUARD, PooledTransaction, Publisher, TransactionMarks

from .deliveries import PostgresDelivery
from .statements import Statements

__all__ = ["HandlerTransaction", "PooledTransaction", "QueueFacts", "handler_ack"]

_IS: Final = "operator(pg_catalog.=)"
_PLACES: Final = "streamfw.places"
_BY_INDEX: Final = "set local enable_seqscan = off"  # a plan from a time when the table was empty would scan all of it
_IMPATIENT: Final = f"set local lock_timeout = {LOCK_WAIT * 1000:.0f}"


class _Begun(NamedTuple):
    """A transaction that a commit has begun. `marked`: the `statement` of the marks that it has inserted."""

    connection: Pooled
    marked: Statement | None


_begun: dict[int, _Begun] = {}  # by the id of a delivery object, until the next turn of the event loop


@lru_cache(maxsize=1024)
def handler_ack(
    schema: str,
    history: History | None,
    fenced: bool,
    single: bool,
    guarded: bool,
    by_place: bool = False,
    leased: bool = True,
    then: str = "",
) -> str:
    """Return `Statements.ack` for a handler's session. It runs under the user's ``search_path``, so its operators are
    qualified, and it restores ``enable_seqscan``.

    - `fenced`: $3 and $4 are the member of an ordered queue.
    - `single`: it takes one id and token, which saves the server a fifth of a transaction's work.
    - `guarded`: it fails unless it removes every row, so the rest of its script does not run.
    - `by_place`: it reads no index, but the places that `_finding` has noted.
    - `leased`: see `Statements.leased`.
    - `then`: SQL that takes the place of the guard, and reads the removed rows from ``gone``.
    """
    ids, tokens = ("$1::bigint", "$2::bigint") if single else ("any($1::bigint[])", "any($2::bigint[])")
    token, attempt = ("token", "g.attempt") if leased else ("0", "g.attempt operator(pg_catalog.+) 1")
    conditions = ["pg_catalog.set_config('enable_seqscan', null, true) is not null", f"{token} {_IS} {tokens}"]
    if by_place:
        conditions += [f"ctid {_IS} any(pg_catalog.current_setting('{_PLACES}')::tid[])", f"(id {_IS} {ids}) is true"]
    else:
        conditions.append(f"id {_IS} {ids}")
    if fenced:
        conditions.append(f"exists (select from {{schema}}.member o where o.consumer {_IS} $3 and o.token {_IS} $4)")
    delete = f"delete from {{schema}}.message where {' and '.join(conditions)}"
    if not guarded:
        return placed(removing(delete, history, attempt), schema)
    count = "1" if single else "pg_catalog.cardinality($1::bigint[])"
    check = f"select (case when pg_catalog.count(*) {_IS} {count} then '0' else '{LEASE_LOST}' end)::int from gone"
    gone = f"gone as ({delete} returning {'*' if history else 'id'})"
    return placed(f"with {gone}{kept(history, DONE, attempt)} ", schema) + (then or check)


def _finding(schema: str, ids: list[int]) -> list[Statement]:
    """Return a transaction that notes the places of rows. A serializable one that read the index would lock its page,
    and conflict with every publish into that page."""
    places = f"array(select ctid from {{schema}}.message where id {_IS} any($1::bigint[]))::text"
    note = placed(f"select pg_catalog.set_config('{_PLACES}', {places}, false)", schema)
    return ["begin isolation level read committed; set local enable_seqscan = off", (note, [ids]), "commit"]


def _abandon(delivery: PostgresDelivery) -> None:
    if (begun := _begun.pop(id(delivery), None)) is not None:
        end(begun.connection)


class QueueFacts(NamedTuple):
    """What a handler's transaction must know about a queue to remove its rows.

    `fence` returns the arguments that follow the tokens in `handler_ack`. They prove that this process still owns its
    part of an ordered queue. For other queues there are none.
    """

    schema: str
    history: History | None
    statements: Statements
    fence: Callable[[], tuple[int, ...]]


class HandlerTransaction(PooledTransaction):
    """The transaction of some deliveries, which it settles too."""

    def __init__(
        self,
        source: TableSource[PostgresDelivery],
        queue: QueueFacts,
        pool: HandlerPool,
        publisher: Publisher,
        deliveries: Sequence[PostgresDelivery],
    ) -> None:
        super().__init__(pool, publisher)
        self._source = source
        self._queue = queue
        self._deliveries = deliveries
        self._ids: list[int] = []

    def belongs_to(self, connection: object) -> bool:
        """See `UnitOfWork.belongs_to`."""
        return self._source.belongs_to(connection)

    async def __aenter__(self) -> Self:
        """Begin, or take over the transaction that the last commit has begun."""
        begun = _begun.pop(id(self._deliveries[0]), None)
        marks = cast("TransactionMarks | None", self.terms.marks)
        if begun is None or is_ended(begun.connection):
            return await super().__aenter__()
        if begun.marked != (None if marks is None else marks.statement):
            await self._discard(begun.connection)  # for example, another worker has begun a copy meanwhile
            return await super().__aenter__()
        if marks is not None:
            marks.note_inserted()
        self._take(begun.connection)
        self._note_begun(self._pool.isolation)
        self._hold()
        self._hand_over()
        return self

    async def _discard(self, connection: Pooled) -> None:
        """Roll back a transaction that no handler has seen. If that fails, the pool ends the connection."""
        deadline = self._pool.deadline(connection)
        try:
            with suppress(*DRIVER_ERRORS):
                await connection.execute("rollback")
        finally:
            deadline.cancel()
            await self._pool.release(connection)

    def _hold(self) -> None:
        self._ids = [d.id for d in self._deliveries]
        self._source.out.held.update(self._ids)

    def _ack(self, guarded: bool, by_place: bool = False) -> list[Statement]:
        self._hold()
        self._tokens = list({d.claim.token for d in self._deliveries})
        return self._removal(self._ids, self._tokens, guarded, by_place)

    def _removal(self, ids: list[int], tokens: list[int], guarded: bool, by_place: bool = False) -> list[Statement]:
        queue = self._queue
        member = self._queue.fence()
        single = len(ids) == 1
        rows = (*ids, *tokens) if single else (ids, tokens)
        ack = handler_ack(queue.schema, queue.history, bool(member), single, guarded, by_place, queue.statements.leased)
        return [_BY_INDEX, (ack, (*rows, *member))]

    def _removal_with_mark(self, row: PostgresDelivery, marks: TransactionMarks, chained: bool) -> list[Statement]:
        queue = self._queue
        mark, values = marks.after_ack(chained)
        leased = queue.statements.leased
        ack = handler_ack(queue.schema, queue.history, False, single=True, guarded=True, leased=leased, then=mark)
        return [_BY_INDEX, (ack, (row.id, row.claim.token, *values))]

    async def _removed(self, script: list[Statement], by_place: bool = False) -> bool:
        marks = cast("TransactionMarks | None", self.terms.marks)
        is_plain = len(self._deliveries) == 1 and not by_place and not self._queue.fence()
        try:
            if marks is not None and is_plain:
                self._hold()
                removal = self._removal_with_mark(self._deliveries[0], marks, chained=False)
                await marks.written(await run_script(self.link, script + removal, self._prepared), self.link)
                return True
            if marks is not None:
                await self._open_with(script + self._ack(True, by_place))
                return True
            status = await run_script(self.link, script + self._ack(False, by_place), self._prepared)
        except asyncpg.InvalidTextRepresentationError as error:
            if LEASE_LOST not in str(error):
                raise
            return False
        return status.endswith(f" {len(self._ids)}")

    async def _begin(self, script: list[Statement]) -> None:
        """Begin by deleting the rows. Raises `LeaseLost` if one was lost."""
        if self.terms.shared:
            return await self._open_with(script)
        if script[0] == "begin isolation level serializable":
            finding = _finding(self._queue.schema, [d.id for d in self._deliveries])
            if await self._removed(finding + script, by_place=True):
                return
            await self.link.execute("rollback")  # a renewal may have moved a row
        if await self._removed(script):
            return
        source = self._source
        ours = set()
        if len(self._ids) > 1:
            await self.link.execute("rollback; begin; set local search_path = pg_catalog")
            ours = {r[0] for r in await self.link.fetch(self._queue.statements.ours, self._ids, self._tokens)}
        gone = [d for d in self._deliveries if d.id not in ours] or list(self._deliveries)
        source.lost(source.out.lose(gone))
        raise LeaseLost(gone[0], "the lease was lost before its transaction began")

    def _last_statements(self) -> list[Statement]:
        return [*super()._last_statements(), *self._ack(True)] if self.terms.shared else super()._last_statements()

    def _commit(self) -> Awaitable[str]:
        # Behind a pooler, a chain would never give its server process back. Nor would it yield to a waiting task.
        chains = self._prepared is not None and self._pool.isolation != "serializable" and not self._pool.is_wanted()
        if chains and self.loan is None and isinstance(self.following, PostgresDelivery) and self._marks_allow_chain():
            return self._commit_and_begin(self.following)
        return super()._commit()

    def _marks_allow_chain(self) -> bool:
        """Duplicates often come in a row. An error in removing unused marks would look like one after the commit."""
        marks = cast("TransactionMarks | None", self.terms.marks)
        return marks is None or (marks.are_new and not marks.unused() and not self._queue.fence())

    async def _commit_and_begin(self, following: PostgresDelivery) -> str:
        """Return the status of the commit. If only the begin fails, `following` will meet the error by itself."""
        begin = f"begin isolation level {self._pool.isolation.replace('_', ' ')}"
        chain = ";".join([UNGUARD, "commit", begin, *self._guard()])
        marks = cast("TransactionMarks | None", self.following_marks)
        if marks is None:
            script = [chain, *self._removal([following.id], [following.claim.token], False)]
        else:
            script = [chain, _IMPATIENT, *self._removal_with_mark(following, marks, chained=True)]
        try:
            status = await run_script(self.link, script, self._prepared)
        except (asyncpg.InFailedSQLTransactionError, asyncpg.InvalidCursorNameError):
            return "ROLLBACK"
        except asyncpg.PostgresError as error:
            if self.link.is_closed() or not self.link.is_in_transaction():
                raise
            if isinstance(error, asyncpg.QueryCanceledError) and await self._rows_remain():
                raise  # the cancel has come before the commit
            if not isinstance(error, asyncpg.LockNotAvailableError | asyncpg.SerializationError):
                return "COMMIT"  # the pool ends the connection, with its open transaction
            status = ""
        if status.endswith(" 1"):
            _begun[id(following)] = _Begun(handed_on(self.connection), None if marks is None else marks.statement)
            asyncio.get_running_loop().call_soon(_abandon, following)
            self._open = False
            self._left()
        else:
            with suppress(*DRIVER_ERRORS):
                await self.link.execute("rollback")
        return "COMMIT"

    async def _rows_remain(self) -> bool:
        """Roll back, and look for the rows that the commit would have deleted. A new transaction stays open."""
        await self.link.execute("rollback; begin; set local search_path = pg_catalog")
        return bool(await self.link.fetch(self._queue.statements.exist, self._ids))

    def _after_commit(self) -> None:
        super()._after_commit()
        self._source.settled(self._ids)

    async def finish(self, outcome: Outcome) -> None:
        """Commit, or roll back and settle. Raises like `PooledTransaction.finish`, and `SettleError` if a row was
        lost."""
        await super().finish(outcome)
        if not isinstance(outcome, Ack):
            for error in await self._source.settle([Settlement(d, outcome) for d in self._deliveries]):
                raise error

    def _left(self) -> None:
        self._source.out.held.difference_update(self._ids)

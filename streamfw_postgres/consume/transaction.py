"""`HandlerTransaction`: the transaction of a transactional handler, whose commit also acknowledges its messages.

The first statement deletes the messages' rows and checks their token, which proves that the leases are still ours. From
then on the open transaction replaces the lease, because no other session can lock the rows, however long the handler
takes. A *shared* transaction, which serves several handler calls, knows its rows only at the end, so it deletes them
with the commit.

If the subscriber has an inbox, the transaction also inserts a *mark*, the record by which the inbox knows a handled
message.

With a backlog, a commit is *chained*: it also begins the transaction of the worker's next message, which leaves one
round trip per message. One statement then deletes that row and inserts its mark. The reply to the commit must not wait
for a handler that has a duplicate of that message, so the statement waits only briefly for locks. Unless the mark is
new, the chained transaction is rolled back, and the message begins its own.

A *script* is a list of statements that are sent in one round trip. The base classes have the connection (`link`) and
the steps that do not depend on the table.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Final, NamedTuple, Self, cast

import asyncpg

from streamfw.brokerkit.leases.rows import RowId
from streamfw.brokerkit.leases.source import TableSource
from streamfw.contracts.store.watch import LOCK_WAIT
from streamfw.errors import LeaseLost
from streamfw_postgres.errors import DRIVER_ERRORS
from streamfw_postgres.history.tables import DONE, History, delete_with_history, history_cte
from streamfw_postgres.schema.identifiers import with_schema
from streamfw_postgres.sessions.isolation import begin_sql
from streamfw_postgres.sessions.pool import HandlerPool, end_connection, is_ended, with_new_proxy
from streamfw_postgres.sessions.settings import LEASE_LOST, Pooled
from streamfw_postgres.store.scripts import Statement, run_script
from streamfw_postgres.store.transaction import CLOSE_GUARD, PooledTransaction, Publisher, TransactionMarks

from .deliveries import PostgresDelivery
from .settling_transaction import SettlingTransaction
from .statements import Statements

__all__ = ["HandlerTransaction", "PooledTransaction", "QueueFacts", "handler_ack_sql"]

_EQUALS: Final = "operator(pg_catalog.=)"  # qualified, because handlers run under the user's ``search_path``
_CTIDS_SETTING: Final = "streamfw.places"  # a setting of the session that has the physical locations of rows
# A plan from a time when the table was empty would scan all of it.
_FORCE_INDEX_SQL: Final = "set local enable_seqscan = off"
_SHORT_LOCK_TIMEOUT_SQL: Final = f"set local lock_timeout = {LOCK_WAIT * 1000:.0f}"


class _ChainedTransaction(NamedTuple):
    """A transaction that a commit has begun for the next message.

    `marks_statement` is the statement of the inbox marks that it has inserted, or None.
    """

    connection: Pooled
    marks_statement: Statement | None


# The transactions that wait for their handlers, by the `id()` of the delivery. Each waits only until the next iteration
# of the event loop.
_chained_transactions: dict[int, _ChainedTransaction] = {}


@lru_cache(maxsize=1024)
def handler_ack_sql(
    schema: str,
    history: History | None,
    fenced: bool,
    single: bool,
    guarded: bool,
    by_ctid: bool = False,
    leased: bool = True,
    then_sql: str = "",
) -> str:
    """Return `Statements.ack` for a handler's session. It runs under the user's ``search_path``, so its operators are
    qualified, and it restores ``enable_seqscan``.

    - `fenced`: it also checks that this process still owns its keys of an ordered queue. $3 is the group's id, and $4
      the token of the membership.
    - `single`: it takes one id and token, which saves the server a fifth of a transaction's work.
    - `guarded`: it fails unless it removes every row, so the rest of its script does not run.
    - `by_ctid`: it reads no index, but the ctids that `_store_ctids_script` has stored.
    - `leased`: see `Statements.uses_leases`.
    - `then_sql`: SQL that takes the place of the guard, and reads the removed rows from ``gone``.
    """
    ids, tokens = ("$1::bigint", "$2::bigint") if single else ("any($1::bigint[])", "any($2::bigint[])")
    token, attempt = ("token", "g.attempt") if leased else ("0", "g.attempt operator(pg_catalog.+) 1")
    # The first condition is always true. Its side effect undoes `_FORCE_INDEX_SQL` for the handler.
    conditions = ["pg_catalog.set_config('enable_seqscan', null, true) is not null", f"{token} {_EQUALS} {tokens}"]
    if by_ctid:
        conditions += [
            f"ctid {_EQUALS} any(pg_catalog.current_setting('{_CTIDS_SETTING}')::tid[])",
            f"(id {_EQUALS} {ids}) is true",  # "is true" keeps the planner from the index
        ]
    else:
        conditions.append(f"id {_EQUALS} {ids}")
    if fenced:
        conditions.append(
            f"exists (select from {{schema}}.member o where o.consumer {_EQUALS} $3 and o.token {_EQUALS} $4)"
        )
    delete = f"delete from {{schema}}.message where {' and '.join(conditions)}"
    if not guarded:
        return with_schema(delete_with_history(delete, history, attempt), schema)
    expected_count = "1" if single else "pg_catalog.cardinality($1::bigint[])"
    # The guard fails by casting `LEASE_LOST` to an integer.
    guard = (
        f"select (case when pg_catalog.count(*) {_EQUALS} {expected_count} then '0' else '{LEASE_LOST}' "
        "end)::int from gone"
    )
    deleted_cte = f"gone as ({delete} returning {'*' if history else 'id'})"
    return with_schema(f"with {deleted_cte}{history_cte(history, DONE, attempt)} ", schema) + (then_sql or guard)


def _store_ctids_script(schema: str, ids: list[int]) -> list[Statement]:
    """Return a transaction that stores the ctids of rows in a setting of the session.

    A ctid is a row's physical location. The handler's serializable transaction then deletes by ctid. If it read the
    index, it would take a predicate lock on the index page, and conflict with every publish into that page.
    """
    ctids = f"array(select ctid from {{schema}}.message where id {_EQUALS} any($1::bigint[]))::text"
    store = with_schema(f"select pg_catalog.set_config('{_CTIDS_SETTING}', {ctids}, false)", schema)
    return ["begin isolation level read committed; set local enable_seqscan = off", (store, [ids]), "commit"]


def _drop_unused_chain(delivery: PostgresDelivery) -> None:
    """End the connection of the transaction that was begun for a delivery, unless its handler has taken it over."""
    if (chained := _chained_transactions.pop(id(delivery), None)) is not None:
        end_connection(chained.connection)


class QueueFacts(NamedTuple):
    """What a handler's transaction must know about a queue to remove its rows.

    `fence` returns the arguments that follow the tokens in `handler_ack_sql`. They prove that this process still owns
    its shards of an ordered queue. For other queues there are none.
    """

    schema: str
    history: History | None
    statements: Statements
    fence: Callable[[], tuple[int, ...]]


class HandlerTransaction(SettlingTransaction[PostgresDelivery]):
    """The transaction of a handler. It deletes the rows of its deliveries, so its commit also acknowledges them."""

    def __init__(
        self,
        source: TableSource[PostgresDelivery],
        queue: QueueFacts,
        pool: HandlerPool,
        publisher: Publisher,
        deliveries: Sequence[PostgresDelivery],
    ) -> None:
        super().__init__(source, pool, publisher, deliveries)
        self._queue = queue

    async def __aenter__(self) -> Self:
        """Begin, or take over the transaction that the last commit has begun."""
        chained = _chained_transactions.pop(id(self._deliveries[0]), None)
        marks = cast("TransactionMarks | None", self.terms.marks)
        if chained is None or is_ended(chained.connection):
            return await super().__aenter__()
        if chained.marks_statement != (None if marks is None else marks.statement):
            await self._discard(chained.connection)  # for example, another worker has started a copy meanwhile
            return await super().__aenter__()
        # Take the chained transaction over. It has already deleted the row and inserted the marks.
        if marks is not None:
            marks.note_inserted()
        self._adopt_connection(chained.connection)
        self._register_with_asyncpg(self._pool.isolation)
        self._mark_rows_as_held()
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

    def _ack_script(self, guarded: bool, by_ctid: bool = False) -> list[Statement]:
        """Return the statements that delete the rows of all deliveries. See `handler_ack_sql` for the arguments."""
        self._mark_rows_as_held()
        self._tokens = list({delivery.claim.token for delivery in self._deliveries})
        return self._delete_script(self._ids, self._tokens, guarded, by_ctid)

    def _delete_script(
        self, ids: Sequence[RowId], tokens: list[int], guarded: bool, by_ctid: bool = False
    ) -> list[Statement]:
        queue = self._queue
        member = self._queue.fence()
        single = len(ids) == 1
        row_values = (*ids, *tokens) if single else (ids, tokens)
        ack = handler_ack_sql(
            queue.schema, queue.history, bool(member), single, guarded, by_ctid, queue.statements.uses_leases
        )
        return [_FORCE_INDEX_SQL, (ack, (*row_values, *member))]

    def _delete_and_mark_script(self, row: PostgresDelivery, marks: TransactionMarks, chained: bool) -> list[Statement]:
        """Return the statements that delete one row and insert its mark for the inbox."""
        queue = self._queue
        mark_sql, values = marks.after_ack(chained)
        leased = queue.statements.uses_leases
        ack = handler_ack_sql(
            queue.schema, queue.history, False, single=True, guarded=True, leased=leased, then_sql=mark_sql
        )
        return [_FORCE_INDEX_SQL, (ack, (row.id, row.claim.token, *values))]

    async def _run_and_delete_rows(self, script: list[Statement], by_ctid: bool = False) -> bool:
        """Run `script`, delete the rows, and write the inbox marks if there are any. Return False if a row was lost."""
        marks = cast("TransactionMarks | None", self.terms.marks)
        # Then one statement deletes and marks.
        is_plain = len(self._deliveries) == 1 and not by_ctid and not self._queue.fence()
        try:
            if marks is not None and is_plain:
                self._mark_rows_as_held()
                removal = self._delete_and_mark_script(self._deliveries[0], marks, chained=False)
                await marks.written(await run_script(self.link, script + removal, self._prepared), self.link)
                return True
            if marks is not None:
                await self._run_with_marks(script + self._ack_script(True, by_ctid))
                return True
            status = await run_script(self.link, script + self._ack_script(False, by_ctid), self._prepared)
        except asyncpg.InvalidTextRepresentationError as error:  # the guard of `handler_ack_sql` fails in this way
            if LEASE_LOST not in str(error):
                raise
            return False
        return status.endswith(f" {len(self._ids)}")  # the command tag ends with the number of deleted rows

    async def _begin(self, script: list[Statement]) -> None:
        """Begin by deleting the rows. Raises `LeaseLost` if one was lost."""
        if self.terms.shared:
            return await self._run_with_marks(script)
        if self._begins_serializable:
            store_ctids = _store_ctids_script(self._queue.schema, [delivery.id for delivery in self._deliveries])
            if await self._run_and_delete_rows(store_ctids + script, by_ctid=True):
                return
            await self.link.execute("rollback")  # a renewal may have moved a row
        if await self._run_and_delete_rows(script):
            return
        # A row was lost. In a batch, find out which rows are still ours.
        source = self._source
        owned_ids = set()
        if len(self._ids) > 1:
            await self.link.execute("rollback; begin; set local search_path = pg_catalog")
            owned_ids = {
                record[0] for record in await self.link.fetch(self._queue.statements.ours, self._ids, self._tokens)
            }
        lost_rows = [delivery for delivery in self._deliveries if delivery.id not in owned_ids] or list(
            self._deliveries
        )
        source.drop_lost(source.in_flight.lose(lost_rows))
        raise LeaseLost(lost_rows[0], "the lease was lost before its transaction began")

    def _last_statements(self) -> list[Statement]:
        """Return the statements before the commit. A shared transaction deletes its rows here."""
        return (
            [*super()._last_statements(), *self._ack_script(True)] if self.terms.shared else super()._last_statements()
        )

    def _commit(self) -> Awaitable[str]:
        """Commit, and if possible begin the transaction of the worker's next message in the same round trip."""
        # Do not chain behind a pooler (`_prepared` is None), because the server process would never be given back. Nor
        # while another task waits for a connection, which would never get this one.
        may_chain = (
            self._prepared is not None and self._pool.isolation != "serializable" and not self._pool.has_waiters()
        )
        if (
            may_chain
            and self.loan is None  # no ORM has the connection
            and isinstance(self.following, PostgresDelivery)
            and self._marks_allow_chain()
        ):
            return self._commit_and_begin(self.following)
        return super()._commit()

    def _marks_allow_chain(self) -> bool:
        """Return whether the inbox marks allow the commit to begin the next transaction.

        After a duplicate there is no chain, because duplicates often come in a row. Nor is there one if unused marks
        must be removed first, because an error in that statement would look like an error after the commit.
        """
        marks = cast("TransactionMarks | None", self.terms.marks)
        return marks is None or (marks.are_new and not marks.unused() and not self._queue.fence())

    async def _commit_and_begin(self, following: PostgresDelivery) -> str:
        """Commit, begin the transaction of `following`, and delete its row, all in one round trip.

        Return the status of the commit. An error may come from before or after the commit. If only the new transaction
        has failed, the commit counts, and `following` will meet the error by itself.
        """
        begin = begin_sql(self._pool.isolation)
        chain = ";".join([CLOSE_GUARD, "commit", begin, *self._guard_statements()])
        marks = cast("TransactionMarks | None", self.following_marks)
        if marks is None:
            script = [chain, *self._delete_script([following.id], [following.claim.token], False)]
        else:
            script = [chain, _SHORT_LOCK_TIMEOUT_SQL, *self._delete_and_mark_script(following, marks, chained=True)]
        try:
            status = await run_script(self.link, script, self._prepared)
        except asyncpg.InFailedSQLTransactionError, asyncpg.InvalidCursorNameError:
            return "ROLLBACK"  # the handler's transaction had failed or ended
        except asyncpg.PostgresError as error:
            # No new transaction, so the commit may have failed.
            if self.link.is_closed() or not self.link.is_in_transaction():
                raise
            if isinstance(error, asyncpg.QueryCanceledError) and await self._rows_remain():
                raise  # the cancel has come before the commit
            if not isinstance(error, asyncpg.LockNotAvailableError | asyncpg.SerializationError):
                return "COMMIT"  # the pool ends the connection, with its open transaction
            status = ""  # committed; only the new transaction has met a lock or a conflict
        if status.endswith(" 1"):  # the next row was deleted, so the new transaction is kept
            _chained_transactions[id(following)] = _ChainedTransaction(
                with_new_proxy(self.connection), None if marks is None else marks.statement
            )
            asyncio.get_running_loop().call_soon(_drop_unused_chain, following)
            self._is_open = False
            self._after_end()
        else:
            with suppress(*DRIVER_ERRORS):
                await self.link.execute("rollback")
        return "COMMIT"

    async def _rows_remain(self) -> bool:
        """Roll back, and return whether rows exist that the commit would have deleted. A new transaction stays open."""
        await self.link.execute("rollback; begin; set local search_path = pg_catalog")
        return bool(await self.link.fetch(self._queue.statements.existing_ids, self._ids))

"""A commit that also begins the next transaction, and the guard against a handler's own commit."""

from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import asyncpg
import pytest

from streamfw.contracts.store.marks import MarkStore
from streamfw.contracts.store.transactions import Terms
from streamfw.errors import BrokerRefused, BrokerUnavailable
from streamfw.outcome import ACK
from streamfw_postgres.consume.deliveries import PostgresDelivery
from streamfw_postgres.consume.transaction import HandlerTransaction
from streamfw_postgres.store import transaction
from streamfw_postgres.store.transaction import PooledTransaction
from tests.brokers.postgres.fakes import session
from tests.brokers.postgres.postgres_kit import fetch, kit


def before_its_commit(fence=()):
    queue = Mock(schema="streamfw", history=None, fence=lambda: fence)
    pool = Mock(isolation="read_committed", has_waiters=lambda: False, mark_statements=lambda *_: [], reset_sql={})
    unit = HandlerTransaction(Mock(), queue, pool, Mock(), [])
    unit.following = Mock(PostgresDelivery)
    unit.link = session(execute=None, fetch=None)
    unit._prepared = set()
    unit._chain_began = float("inf")
    return unit


@pytest.mark.parametrize(
    "reason", [None, "pooler", "serializable", "waiting task", "orm", "duplicate", "unused mark", "order"]
)
def test_what_keeps_a_commit_with_an_inbox_from_beginning_the_next_transaction(reason, monkeypatch):
    monkeypatch.setattr(transaction, "run_script", lambda *_: "plain")
    unit = before_its_commit(fence=(1, 2) if reason == "order" else ())
    unit._commit_and_begin = lambda _: "chained"
    unit.terms = Terms(marks=Mock(are_new=reason != "duplicate", unused=lambda: ["unmark"] * (reason == "unused mark")))
    unit.following_marks = Mock(after_ack=lambda _: ("insert", ()))
    unit._pool.has_waiters = lambda: reason == "waiting task"
    if reason == "pooler":
        unit._prepared = None
    elif reason == "serializable":
        unit._pool.isolation = reason
    elif reason == "orm":
        unit.loan = Mock(_may_continue=lambda: False)
        unit._lent_isolation = "read_committed"
        unit._pool.direct_lenders = {None}
    assert unit._commit() == ("plain" if reason else "chained")


@pytest.mark.parametrize(
    ("error", "state", "result"),
    [
        (asyncpg.InFailedSQLTransactionError, "open", "ROLLBACK"),
        (asyncpg.UniqueViolationError, "ended", asyncpg.UniqueViolationError),
        (asyncpg.AdminShutdownError, "closed", asyncpg.AdminShutdownError),
        (asyncpg.LockNotAvailableError, "open", "COMMIT"),
        (asyncpg.SerializationError, "open", "COMMIT"),
        (asyncpg.QueryCanceledError, "open", BrokerUnavailable),
        (asyncpg.DiskFullError, "open", BrokerUnavailable),
    ],
)
async def test_a_commit_counts_only_if_the_error_is_surely_of_the_next_transaction(error, state, result, monkeypatch):
    monkeypatch.setattr(transaction, "run_script", AsyncMock(side_effect=error("text")))
    unit = before_its_commit()
    unit.link.is_closed.return_value = state == "closed"
    unit.link.is_in_transaction.return_value = state != "ended"
    with nullcontext() if isinstance(result, str) else pytest.raises(result):
        assert await unit._commit() == result
    assert unit.link.execute.called is (result == "COMMIT")  # the rollback of the next transaction
    assert unit.link.terminate.called is (result is BrokerUnavailable)


async def test_a_handler_that_sets_its_isolation_turns_off_only_the_guard_of_its_own_kind(database, migrated):
    async def execute(unit, sql, shared=False):
        unit.terms = Terms(shared=shared)
        async with unit:
            await unit.connection.execute(sql)
            await unit.finish(ACK)

    async with kit(database) as on:

        def of_store():
            return PooledTransaction(on.connection.pool, on.connection.transaction_publisher())

        source = await on.open("q", transactional=True)
        await on.publish("q", b"1")
        rows = await fetch(source)
        stricter = "set transaction isolation level serializable"
        with pytest.raises(asyncpg.ActiveSQLTransactionError):
            await execute(source.transaction(rows), stricter)
        with pytest.raises(asyncpg.ActiveSQLTransactionError):
            await execute(of_store(), "vacuum")
        with pytest.raises(BrokerUnavailable, match="set the broker's isolation="):
            await execute(of_store(), stricter)
        await execute(of_store(), stricter)
        with pytest.raises(asyncpg.ActiveSQLTransactionError):
            await execute(of_store(), f"select 1; {stricter}")
        for unit, shared in ((of_store(), True), (source.transaction(rows), False)):
            with pytest.raises(BrokerRefused, match="within the handler"):
                await execute(unit, "create table effect (); commit", shared)
        assert await on.sql.fetchval("select to_regclass('effect')") is None


async def test_a_transaction_holds_its_rows_and_its_commit_closes_them(database, migrated):
    async with kit(database) as on:
        source = await on.open("q", transactional=True)
        marks = MarkStore.of(on.connection).marks()
        await marks.known("billing", [])
        for ids, is_marked in (("a", False), ("b", True), ("cd", False), ("ef", True)):
            await on.publish("q", *map(str.encode, ids))
            rows = [row for _ in ids for row in await fetch(source, 1)]
            unit = source.transaction(rows)
            unit.terms = Terms(marks=marks.early("billing", list(ids)) if is_marked else None)
            async with unit:
                assert source.in_flight.locked_ids == {row.id for row in rows}
                await unit.finish(ACK)
            assert (source.in_flight.locked_ids, source.in_flight.rows) == (set(), {})

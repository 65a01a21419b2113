"""The rules of leases, on the standard table of each database: rows that are lost, locked, or too many."""

import time

import pytest

from streamfw.broker import Settlement
from streamfw.contracts.leases import Claim
from streamfw.contracts.store.transactions import Terms
from streamfw.errors import BrokerRefused, LeaseLost
from streamfw.outcome import ACK, RELEASE, DeadLetter, Retry
from tests.features.rows.leased_kit import LEASE, fetch, numbers, table_in


@pytest.fixture(params=["sqlite", "mysql", "postgres"])
async def table(request, migrated):
    async with table_in(request.param, request) as table:
        yield table


def on(*names):
    return pytest.mark.parametrize("table", names, indirect=True)


async def renew(source):
    """Make the renewal that is due after half a lease."""
    for row in source.in_flight.rows.values():
        row.claim = Claim(row.claim.token, time.monotonic() + LEASE / 2)
    await source._renewer.renew()


def settle(source, rows, outcome):
    return source.settle([Settlement(row, outcome) for row in rows])


async def test_after_a_crash_rows_without_a_worker_are_given_back_at_once(table):
    await table.fill("abcde")
    rows = await fetch(await table.source())
    await table.take_over(*rows)
    await table.end_lease(*rows)
    assert numbers(await fetch(await table.source(workers=2))) == [1, 2]
    assert await table.leased() == [1, 2]
    rest = await fetch(await table.source())
    assert [(int(row.body), row.attempt) for row in rest] == [(3, 2), (4, 2), (5, 2)]


async def test_rows_beyond_the_budget_of_bytes_are_given_back_at_once(table):
    await table.fill("abc", size=200_000)
    assert numbers(await fetch(await table.source(), max_bytes=300_000)) == [1]
    assert await table.leased() == [1]
    assert [(int(row.body), row.attempt) for row in await fetch(await table.source())] == [(2, 1), (3, 1)]


async def test_a_former_owner_changes_no_row(table):
    await table.fill("abcd")
    source = await table.source()
    rows = await fetch(source)
    await table.take_over(*rows)
    everything = f"select * from {table.db.messages} order by id"
    before = await table.db.sql(everything)
    rows[0].attempt = 5
    await source._table.store_attempts(rows)
    await source._table.store_recovered(rows[0], 5)
    assert not await source._table.renew(rows)
    assert not await source._table.find_owned(rows)
    outcomes = [Retry(60), Retry(60, counted=False), RELEASE, DeadLetter("late")]
    errors = await source.settle(list(map(Settlement, rows, outcomes, strict=False)))
    assert [type(error) for error in errors] == [LeaseLost] * 4
    assert await table.db.sql(everything) == before


async def test_the_outcome_of_a_lost_delivery_leaves_the_next_one_open(table):
    await table.fill("abc")
    source = await table.source()
    old = await fetch(source)
    await table.take_over(*old)
    await renew(source)
    await table.end_lease(*old)
    source.wake()
    new = await fetch(source)
    assert numbers(new) == [1, 2, 3]
    errors = await source.settle(list(map(Settlement, old, [Retry(60), RELEASE, DeadLetter("late")], strict=False)))
    assert [type(error) for error in errors] == [LeaseLost] * 3
    await table.end_lease(*new)
    await renew(source)
    assert await table.leased() == [1, 2, 3], "they are still renewed"
    assert not await settle(source, new, ACK)
    assert await table.stored() == []


@pytest.mark.sampled
@pytest.mark.parametrize("has_noticed", [False, True])
async def test_a_late_success_ends_only_the_message_that_has_run(table, has_noticed):
    await table.fill("abc")
    source = await table.source()
    _, requested_again, replaced = rows = await fetch(source)
    await table.take_over(*rows)
    await table.change(table.later, requested_again)
    await table.change("message_id = '9'", replaced)
    if has_noticed:
        await renew(source)
    await settle(source, rows, ACK)
    assert await table.stored() == [2, 9]


@on("sqlite", "mysql")  # on Postgres, a process loses all its keys together
async def test_a_lost_row_takes_the_later_rows_of_its_key_along(table):
    await table.fill("aba")
    source = await table.source(ordered_by="key")
    rows = await fetch(source)
    await table.take_over(rows[0])
    await renew(source)
    assert [(row.key, row.lost) for row in rows] == [("a", True), ("b", False), ("a", True)]


@on("mysql", "postgres")  # SQLite locks no single rows
async def test_no_row_overtakes_a_locked_one_of_its_key(table):
    source = await table.source(ordered_by="key")
    await table.fill(["a", "a", "b", "b", "b", None, None, "c"])
    ids = await table.db.column(f"select id from {table.db.messages} where message_id in ('1', '4', '6')")
    async with table.db.transaction(*[f"select 1 from {table.db.messages} where id = {one} for update" for one in ids]):
        rows = await fetch(source)
        assert sorted(numbers(rows)) == [3, 7, 8]
    assert not await settle(source, rows, ACK)
    rest = []
    while len(rest) < 5:
        rest += await fetch(source)
    assert sorted(numbers(rest)) == [1, 2, 4, 5, 6]


@pytest.mark.sampled
@pytest.mark.parametrize("shared", [False, True])
async def test_a_transaction_with_one_lost_row_commits_nothing(table, shared):
    await table.db.sql("create table effect (n int)")
    await table.fill("ab")
    source = await table.source(transactional=True, begins_apart=shared)
    rows = await fetch(source)
    await table.take_over(rows[1])
    transaction = source.transaction(rows)
    transaction.terms = Terms(shared=shared)

    async def handle():
        async with transaction as unit:
            await unit.execute("insert into effect values (1)", [])
            await unit.finish(ACK)

    with pytest.raises((LeaseLost, BrokerRefused) if shared else LeaseLost, match="lease was lost"):
        await handle()
    assert await table.db.count("effect") == 0
    assert await table.stored() == [1, 2]


@on("postgres")
async def test_only_the_rows_of_a_claim_without_an_answer_are_given_back(table):
    """It finds them by their token. The other databases remember them when the commit fails."""
    await table.fill("abc")
    source = await table.source()
    await source.fetch(1, 10**8)
    unseen = await fetch(source)
    source.in_flight.remove([row.id for row in unseen])
    source.claims.in_doubt.record(unseen[0].claim)
    assert [(int(row.body), row.attempt) for row in await fetch(source)] == [(2, 1), (3, 1)]


async def test_a_retry_after_a_rollback_reports_a_row_that_was_lost_meanwhile(table):
    await table.fill("a")
    source = await table.source(transactional=True, workers=1)
    rows = await fetch(source)
    await table.take_over(*rows)
    unit = source.transaction(rows)
    unit.terms = Terms(shared=True)
    async with unit:
        with pytest.raises(LeaseLost):
            await unit.finish(Retry(after=0))
    assert await table.stored("token = 7") == [1]

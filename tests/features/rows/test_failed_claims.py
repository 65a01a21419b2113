"""Claims and transactions that do not end in a commit lose no row, use no further attempt, and keep the order."""

import time

import pytest

from streamfw.contracts.leases import Claim
from streamfw.errors import LeaseLost
from streamfw.outcome import Retry
from streamfw.testing.conformance._kit import bodies
from tests.features.rows.rows_kit import PLACES, Rows, database_for
from tests.helpers import eventually

LEASED = [place for place in PLACES if place.endswith("lease")]


def on(places):
    return pytest.mark.parametrize("rows", places, indirect=True)


@pytest.fixture
def rows(request, migrated):
    name, table, form = request.param.split("-")
    with database_for(name, request) as db:
        yield Rows(db, table, form)


@pytest.mark.sampled
@on(PLACES)
async def test_a_transaction_that_ends_in_a_retry_rolls_back_and_returns_its_row(rows):
    async with rows.process(transactional=True, workers=1) as process:
        await process.put("a1")
        async with process.source.transaction(await process.take(1)) as unit:
            await rows.db.inside(unit.connection, "insert into effect values (1)")
            await unit.finish(Retry(after=0))
        assert [(row.body, row.attempt) for row in await process.claimed()] == [(b"a1", 2)]
    assert await rows.db.count("effect") == 0


@on(LEASED)
async def test_a_claim_that_has_outlasted_its_lease_is_given_back(rows, monkeypatch):
    """Another process may already handle its rows."""
    monkeypatch.setattr("streamfw.brokerkit.leases.renewal.grace_of", lambda term: 0.0)
    ends = [time.monotonic()]

    def expired_at_first(token, until):
        return Claim(token, ends.pop() if ends else until)

    async with rows.process() as process:
        await process.put("a1")
        monkeypatch.setattr("streamfw.brokerkit.leases.claims.Claim", expired_at_first)
        (row,) = await process.claimed()
        assert not ends
        assert (row.attempt, row.lost) == (1, False)
        assert row.claim.until > time.monotonic()


@pytest.mark.sampled
@on(PLACES)
async def test_bodies_that_are_read_after_the_claim_arrive_whole_and_in_order(rows, monkeypatch):
    # The first claim expects small bodies.
    monkeypatch.setattr("streamfw.brokerkit.leases.claims._INITIAL_BODY_BYTES", 256)
    sent = ["a1".ljust(3000), "a2".ljust(5000), "a3"]
    received = []
    async with rows.process(ordered_by=None if rows.form == "rowlock" else "key") as process:
        await process.put(*sent)
        while len(received) < len(sent):
            found = await process.source.fetch(10, 4000)  # room for the first and the last one
            received += [(row.body.decode(), row.attempt) for row in found]
            await process.acknowledge(found)
    assert received == [(text, 1) for text in sent]


@on(["postgres-standard-rowlock"])
async def test_a_lock_that_is_lost_before_its_handler_uses_no_attempt(rows):
    async with rows.process(transactional=True, workers=1, attempts=3) as process:
        await process.put("a1")
        (row,) = await process.take(1)
        transaction = process.source.transaction([row])
        await rows.db.sql(
            "select pg_terminate_backend(pid) from pg_stat_activity "
            "where datname = current_database() and backend_xid in (select xmax from streamfw.message)"
        )
        await eventually(lambda: row.lost)
        with pytest.raises(LeaseLost):
            async with transaction:
                pytest.fail("the handler has begun without its lock")
        assert [(row.body, row.attempt) for row in await process.claimed()] == [(b"a1", 1)]


@on(["postgres-standard-advisory"])
async def test_no_row_overtakes_one_that_a_replica_without_an_order_has(rows):
    async with rows.process() as unordered, rows.process(ordered_by="key") as ordered:
        await unordered.put("a1")
        first = await unordered.claimed()
        await ordered.put("a2", "b1")
        assert bodies(await ordered.until("b1")) == [b"b1"]
        await unordered.acknowledge(first)
        assert bodies(await ordered.claimed()) == [b"a2"]

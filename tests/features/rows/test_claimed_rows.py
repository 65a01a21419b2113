"""What the statements of a source do to its rows, in each database, table and form."""

import pytest

from streamfw.broker import Waiting
from streamfw.brokerkit.leases.table import update_for_outcome
from streamfw.contracts.administration import Administration
from streamfw.contracts.store.marks import MarkStore
from streamfw.contracts.store.transactions import Terms
from streamfw.errors import BrokerError, LeaseLost
from streamfw.message import Headers
from streamfw.outcome import ACK, RELEASE, DeadLetter, Drop, Retry
from streamfw.testing.conformance._kit import bodies
from tests.features.rows.rows_kit import PLACES, Rows, database_for

pytestmark = pytest.mark.usefixtures("migrated")

LEASED = [place for place in PLACES if place.endswith("lease")]
ORDERED = [place for place in PLACES if not place.endswith("rowlock")]
HEADERS = Headers({"tenant": "acme"})
BRIEFLY, LONG = 0.001, 3600.0
any_order = pytest.mark.parametrize("order", [None, "key"])


def on(places):
    return pytest.mark.parametrize("rows", places, indirect=True)


@pytest.fixture
def rows(request):
    name, table, form = request.param.split("-")
    with database_for(name, request) as db:
        yield Rows(db, table, form)


def content(delivery):
    return delivery.message_id, delivery.body, delivery.key, delivery.headers.get("tenant")


# ------------------------------------------------------------------- attempts


@pytest.mark.sampled
@on(PLACES)
async def test_a_row_comes_back_whole_and_only_a_counted_retry_uses_an_attempt(rows):
    outcomes = [(Retry(0), 2), (Retry(0, counted=False), 2), (RELEASE, 2)]
    outcomes += [(Retry(BRIEFLY), 3), (Retry(BRIEFLY, counted=False), 3)]
    async with rows.process() as process:
        await process.put("a1", headers=HEADERS)
        (delivery,) = await process.claimed()
        sent = delivery.message_id, b"a1", "a", "acme"
        for outcome, attempt in outcomes:
            assert await process.settle([delivery], outcome) == []
            (delivery,) = await process.claimed()
            assert (content(delivery), delivery.attempt, delivery.recovered) == (sent, attempt, 0), outcome


@pytest.mark.sampled
@on(ORDERED)
async def test_an_ordered_row_is_put_back_whole_and_with_its_attempt(rows):
    async with rows.process(ordered_by="key") as process:
        await process.put("a1", headers=HEADERS)
        (delivery,) = await process.claimed()
        sent = delivery.message_id, b"a1", "a", "acme"
        for attempt, (pause, holds_key) in enumerate([(0.0, False), (BRIEFLY, True), (BRIEFLY, False)], 2):
            await process.retry_in_place(delivery, attempt)
            process.source.requeue([Waiting(delivery, pause, holds_key)])
            (delivery,) = await process.claimed()
            assert (content(delivery), delivery.attempt, delivery.recovered) == (sent, attempt, 0)
    async with rows.process(ordered_by="key") as successor:
        (delivery,) = await successor.claimed()
        assert (content(delivery), delivery.attempt) == (sent, 4)


@pytest.mark.sampled
@on(ORDERED)
async def test_the_successor_of_a_killed_process_goes_on_counting(rows):
    """A lease counts its attempt in advance, so its end uses one. The end of an advisory lock does not."""
    async with rows.process(ordered_by="key") as process:
        await process.put("a1")
        (retried,) = await process.claimed()
        await process.retry_in_place(retried, 3)
        await process.die()
    await rows.end_leases()
    async with rows.process(ordered_by="key") as successor:
        (delivery,) = await successor.claimed()
        assert delivery.attempt == (4 if rows.form == "lease" else 3)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("rows", "order"),
    [(place, order) for place in LEASED for order in (None, "key")]
    + [(place, None) for place in PLACES if place.endswith("standard-rowlock")],
    indirect=["rows"],
)
async def test_an_ended_lease_counts_as_a_crash_of_its_row_alone(rows, order):
    """In a service's own table, only the lease form counts crashes."""
    async with rows.process(ordered_by=order) as process:
        for _ in range(3):  # a source that keeps up claims by another statement
            await process.put("a1", "b1")
            await rows.lease_to_another(f"id = {await _first_id(rows)}", rows.past)
            found = await process.until("b1")
            assert [(one.body, one.attempt, one.recovered) for one in found] == [(b"a1", 2, 1), (b"b1", 1, 0)]
            await process.acknowledge(found)
            await process.flush()


async def _first_id(rows):
    return (await rows.db.column(f"select min(id) from {rows.table}"))[0]


# ------------------------------------------------------------------ one owner


@pytest.mark.sampled
@on(PLACES)
async def test_a_claim_takes_no_row_that_is_in_work_or_waits(rows):
    """At the flush, row locks become leases."""
    async with rows.process() as owner, rows.process() as other:
        await owner.put("a1", "b1", "c1", "d1")
        _, done, retried, deferred = await owner.take(4)
        await owner.acknowledge([done])
        assert await owner.settle([retried], Retry(LONG)) == []
        assert await owner.settle([deferred], Retry(LONG, counted=False)) == []
        await owner.flush()
        for text in ("e1", "f1"):
            await other.put(text)
            assert bodies(await other.until(text)) == [text.encode()]


@pytest.mark.sampled
@on(LEASED)
@any_order
async def test_no_statement_changes_a_row_that_another_process_has_taken(rows, order):
    async with rows.process(ordered_by=order) as process:
        await process.put("a1", "b1")
        kept, lost = await process.take(2)
        await rows.steal(lost)
        before, table = await rows.stored(lost), process.source._table
        assert set(await table.renew([kept, lost])) == {kept.id}
        assert set(await table.find_owned([kept, lost])) == {kept.id}
        kept.attempt = lost.attempt = 9
        await table.store_attempts([kept, lost])
        await table.store_recovered(lost, 5)
        for outcome in (ACK, Retry(0), Retry(LONG), Retry(LONG, counted=False), RELEASE, Drop(), DeadLetter("late")):
            assert not await table.write([update_for_outcome(lost, outcome, has_dead_letters=True)]), outcome
        assert await rows.db.column(f"select {rows.attempts} from {rows.table} where id = {kept.id}") == [9]
        assert await table.acknowledge([kept, lost]) == 1
        assert await rows.stored(lost) == before
        assert await _letters(process) == []
    assert await rows.stored(lost) == before


@on([place for place in LEASED if "standard" in place])
async def test_each_renewal_stores_a_new_lease_for_the_rows_of_each_claim(rows):
    async with rows.process() as process:
        claimed = []
        for text in ("a1", "b1", "c1"):
            await process.put(text)
            claimed += await process.claimed()
        (first_end,) = await rows.db.column(f"select min({rows.lease}) from {rows.table}")
        for _ in range(2):
            await rows.db.sql(f"update {rows.table} set {rows.lease} = {rows.past}")
            await process.source._table.renew(claimed[:2])
            ends = await rows.db.column(f"select {rows.lease} from {rows.table} order by id")
            assert [end >= first_end for end in ends] == [True, True, False]


async def _letters(process):
    return bodies(await (await Administration.of(process.connection).dead_letters("q.dead")).list())


@pytest.mark.sampled
@on(PLACES)
async def test_a_dead_letter_outlasts_the_removal_of_its_queue(rows):
    async with rows.process() as process:
        await process.put("a1", "b1")
        dead, done = await process.take(2)
        await rows.db.sql(f"delete from {rows.db.messages.replace('message', 'consumer')} where queue = 'q.dead'")
        assert await process.settle([dead], DeadLetter("broken")) == []
        await process.acknowledge([done])
        await process.flush()
        assert await _letters(process) == [b"a1"]
        assert not await rows.stored(dead)


# ---------------------------------------------------------------------- order


@pytest.mark.sampled
@on([place for place in ORDERED if not place.startswith("sqlite")])
async def test_no_row_overtakes_a_locked_one_of_its_key(rows):
    sent = [b"a1", b"a2", b"a3"]
    for locked in (0, 1):
        async with rows.process(ordered_by="key") as process:
            await process.put("a1", "a2", "a3", "b1")
            lock = f"select 1 from {rows.table} where id = {await _first_id(rows) + locked} for update"
            async with rows.db.transaction(lock):
                found = [one for one in await process.until("b1") if one.key == "a"]
            assert bodies(found) == sent[: len(found)]
            await process.acknowledge(found)
            assert bodies(await process.take(3 - len(found))) == sent[len(found) :]
        await rows.clear()


@on([place for place in ORDERED if "own" in place])
async def test_no_row_overtakes_one_in_the_middle_of_its_key_that_is_not_due(rows):
    async with rows.process(ordered_by="key") as process:
        await process.put("a1", "a2", "a3", "b1")
        await rows.db.sql(f"update job set due = {rows.future} where id = 2")
        assert sorted(bodies(await process.until("b1"))) == [b"a1", b"b1"]


@pytest.mark.sampled
@on(ORDERED)
async def test_each_pause_that_is_put_back_holds_its_key(rows):
    """The key `a` has a hold already, which is over."""
    async with rows.process(ordered_by="key") as process:
        await process.put("a1", "a2", "a3", "b1", "b2")
        found = {one.body: one for one in await process.take(5)}
        for text, pause in ((b"a1", BRIEFLY), (b"a2", LONG), (b"b1", LONG)):
            process.source.requeue([Waiting(found[text], pause, holds_key=True)])
            await process.source.flush_requeued()
    async with rows.process(ordered_by="key") as successor:
        await successor.put("c1")
        assert set(bodies(await successor.until("c1"))) <= {b"a1", b"c1"}


# --------------------------------------------------------------- transactions


async def _commit_effect(rows, process, deliveries, terms=None, following=None):
    unit = process.source.transaction(deliveries)
    unit.terms, unit.following = terms or Terms(), following
    async with unit:
        await rows.db.inside(unit.connection, "insert into effect values (1)")
        await unit.finish(ACK)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("rows", "kind"),
    [(place, kind) for place in LEASED for kind in ("plain", "shared")]
    + [(place, kind) for place in LEASED if place.startswith("postgres") for kind in ("inbox", "serializable")],
    indirect=["rows"],
)
@any_order
async def test_a_transaction_with_one_lost_row_commits_nothing(rows, kind, order):
    settings = {"isolation": kind} if kind == "serializable" else {}
    async with rows.process(settings, ordered_by=order, transactional=True, workers=2) as process:
        await process.put("a1", "b1", "c1", "d1")
        alone, kept, lost, control = await process.take(4)

        def terms(name):
            marks = MarkStore.of(process.connection).marks().early("g", [name]) if kind == "inbox" else None
            return Terms(marks, shared=kind == "shared")

        await rows.steal(alone)
        await rows.steal(lost)
        for deliveries in ([alone], [kept, lost]):
            with pytest.raises((LeaseLost, BrokerError) if kind == "shared" else LeaseLost):
                await _commit_effect(rows, process, deliveries, terms("lost"))
        assert (await rows.db.count("effect"), await rows.db.count(rows.table)) == (0, 4)
        await _commit_effect(rows, process, [control], terms("control"))
        assert (await rows.db.count("effect"), await rows.db.count(rows.table)) == (1, 3)


@on(["postgres-standard-lease"])
async def test_a_commit_does_not_begin_the_transaction_of_a_lost_row(rows):
    async with rows.process(transactional=True, workers=1) as process:
        await process.put("a1", "b1")
        first, lost = await process.take(2)
        await rows.steal(lost)
        await _commit_effect(rows, process, [first], following=lost)
        with pytest.raises(LeaseLost):
            await _commit_effect(rows, process, [lost])
        assert await rows.db.count("effect") == 1


@on(["postgres-standard-lease"])
async def test_a_former_owner_of_keys_commits_nothing_and_holds_no_key(rows):
    """Its rows still have its token, because the next owner has not claimed them yet."""
    async with rows.process(ordered_by="key", transactional=True, workers=2) as process:
        await process.put("a1", "b1", "c1")
        plain, shared, waiting = await process.take(3)
        await process.source.reader._shards._tasks.close()
        await rows.db.sql("delete from streamfw.member")
        assert not await process.source._table.write(
            [update_for_outcome(waiting, RELEASE, has_dead_letters=True)._replace(delay=LONG)]
        )
        for delivery in (plain, shared):
            with pytest.raises((LeaseLost, BrokerError)):
                await _commit_effect(rows, process, [delivery], Terms(shared=delivery is shared))
        assert [await rows.db.count(table) for table in ("effect", "streamfw.held_key", rows.table)] == [0, 0, 3]


@on(["postgres-own-advisory", "postgres-own-rowlock", "mysql-own-rowlock"])
async def test_a_lost_lock_acknowledges_no_row_of_another_server(rows):
    """There, the id may belong to another row."""
    async with rows.process() as process:
        await process.put("a1")
        (delivery,) = await process.claimed()
        process.source.lose_all_rows()
        process.source.reconnected(is_another_server=True)
        await process.settle([delivery], ACK)
        assert await rows.stored(delivery)

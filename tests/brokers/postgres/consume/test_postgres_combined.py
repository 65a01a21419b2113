"""Queues without a backlog share one statement for their claims and acknowledgements."""

import asyncio

import pytest

from streamfw_postgres.consume import batching
from streamfw_postgres.consume.claim_requests import ClaimRequest
from tests.brokers.postgres.postgres_kit import ack, bodies, fetch, kit
from tests.helpers import eventually

pytestmark = pytest.mark.usefixtures("migrated")

SILENT = """insert into streamfw.message (consumer, message_id, key, body)
select id, 'm', $2, $1 from streamfw.consumer order by id"""
REFUSING = """
create function refuse() returns trigger language plpgsql as $$ begin raise 'no'; end $$;
create trigger refuse before update on streamfw.message for each row when (new.consumer = 1)
  execute function refuse()"""
WAITING = """
create table gate ();
create function wait() returns trigger language plpgsql as $$ begin
  while not exists (select from public.gate) loop perform pg_sleep(0.02); end loop; return new; end $$;
create trigger wait before update on streamfw.message for each row when (new.consumer = 1) execute function wait()"""
IS_SLEEPING = (
    "select exists (select from pg_stat_activity where wait_event = 'PgSleep' and datname = current_database())"
)


@pytest.fixture
async def on(database, monkeypatch):
    """No poll comes, the traffic counts as dense, and acknowledgements wait for the next claim."""
    for name in ("MAX_ACK_DELAY", "DENSE_CLAIM_INTERVAL", "STUCK_SECONDS"):
        monkeypatch.setattr(batching, name, 3600)
    monkeypatch.setattr("streamfw_postgres.consume.queue_scanner._SLOW_TICK_SECONDS", 3600)
    async with kit(database, poll=60, lease=3600) as made:
        yield made


async def waiting(on, count, order):
    """Return sources that have found nothing, and their fetches."""
    sources = [await on.open(f"q{number}", ordered_by=order) for number in range(count)]
    fetches = asyncio.gather(*map(fetch, sources))
    await on.connection._wakeups.listener.listening.wait()

    async def is_quiet():
        before = on.connection.sent
        await asyncio.sleep(0.2)
        return on.connection.sent == before and all(
            s._timing.relies_on_poller and s._timing.is_caught_up for s in sources
        )

    await eventually(is_quiet)
    return sources, fetches


async def arrive(on, sources, body, key="k"):
    await on.sql.execute(SILENT, body, key)
    for source in sources:
        source.wake()


async def acknowledging(on, sources, claimed):
    acks = asyncio.gather(*map(ack, sources, claimed, strict=False))
    await eventually(lambda: len(sources[0].reader._batched.batcher._pending_acks) == len(sources))
    return acks


@pytest.mark.parametrize("order", [None, "key"])
async def test_a_poll_and_one_statement_serve_all_queues(on, order):
    sources, fetches = await waiting(on, 5, order)
    before = on.connection.sessions.statements
    await arrive(on, sources, b"1")
    acks = await acknowledging(on, sources, await fetches)
    assert on.connection.sessions.statements - before == 1

    fetches = asyncio.gather(*map(fetch, sources))
    await on.sql.execute(SILENT, b"2", "k")
    on.connection.poller.poll_soon()
    assert [bodies(got) for got in await fetches] == [[b"2"]] * 5
    assert await acks == [()] * 5
    assert (on.connection.sessions.statements - before, await on.count()) == (3, 5)


@pytest.mark.parametrize("order", [None, "key"])
async def test_a_locked_acknowledgement_holds_up_no_other_queue(on, order, monkeypatch):
    monkeypatch.setattr("streamfw_postgres.consume.group.LOCK_TIMEOUT", 3600)
    sources, fetches = await waiting(on, 2, order)
    await arrive(on, sources, b"1")
    acks = await acknowledging(on, sources, await fetches)
    await on.sql.execute(SILENT, b"2", "k")
    async with on.sql.transaction():
        await on.sql.execute("select from streamfw.message where id = 1 for update")
        sources[1].wake()
        assert bodies(await fetch(sources[1])) == [b"2"]
        await eventually(lambda: len(sources[1].in_flight.rows) == 1)
        assert not acks.done()
    assert await acks == [(), ()]


async def test_an_acknowledgement_does_not_wait_while_its_pump_is_nearly_full(on):
    (source,), fetches = await waiting(on, 1, None)
    await arrive(on, [source], b"1")
    (first,) = await fetches
    source.pump.has_room_after = lambda count: count < 8
    await on.sql.execute(SILENT.replace("order by id", "cross join generate_series(1, 8)"), b"2", "k")
    source.wake()
    assert len(await fetch(source, 9)) == 8
    assert await ack(source, first) == ()


async def test_a_row_that_cannot_be_claimed_keeps_no_polls_going(on):
    _, fetches = await waiting(on, 1, None)
    await on.sql.execute(SILENT, b"1", "k")
    async with on.sql.transaction():
        await on.sql.execute("select from streamfw.message for update")
        before = on.connection.sessions.statements
        on.connection.poller.start_burst()
        await asyncio.sleep(0.5)
        assert on.connection.sessions.statements - before <= 12  # a poll and a claim for each pause
    on.connection.poller.poll_soon()
    assert bodies(*await fetches) == [b"1"]


async def test_the_error_of_one_queue_is_its_own(on):
    sources = [await on.open(f"q{number}") for number in range(2)]
    refused, other = (asyncio.create_task(fetch(source)) for source in sources)
    await eventually(lambda: all(source._timing.is_caught_up for source in sources))
    await on.sql.execute(REFUSING)
    await arrive(on, sources, b"1")
    assert bodies(await other) == [b"1"]
    with pytest.raises(Exception, match="no"):
        await refused


async def test_a_stuck_statement_holds_up_no_other_queue(on, monkeypatch):
    sources = [await on.open(f"q{number}") for number in range(2)]
    stuck, other = (asyncio.create_task(fetch(source)) for source in sources)
    await eventually(lambda: all(source._timing.is_caught_up and source._timing.relies_on_poller for source in sources))
    await on.sql.execute(WAITING)
    await on.sql.execute(SILENT, b"1", "k")
    monkeypatch.setattr(batching, "STUCK_SECONDS", 0.05)
    sources[0].reader._batched.batcher._check_for_stuck_statement()  # its timer may be set for the fixture's hour
    sources[0].wake()
    await eventually(lambda: on.sql.fetchval(IS_SLEEPING))
    before = sources[1].reader._batched.claim_count
    sources[1].wake()
    assert bodies(await other) == [b"1"]
    assert (stuck.done(), sources[1].reader._batched.claim_count) == (False, before)
    await on.sql.execute("insert into gate default values")
    assert bodies(await stuck) == [b"1"]


async def test_two_sources_of_one_group_never_get_the_same_row(on):
    sources = [await on.open("q"), await on.open("q")]
    fetches = [asyncio.create_task(fetch(source, 2)) for source in sources]
    await eventually(lambda: all(source._timing.is_caught_up for source in sources))
    await on.publish("q", b"1", b"2", b"3")
    assert sorted(body for got in await asyncio.gather(*fetches) for body in bodies(got)) == [b"1", b"2", b"3"]


async def test_no_row_overtakes_a_locked_one_of_its_key(on):
    (source,), fetches = await waiting(on, 1, "key")
    for body, key in ((b"a1", "a"), (b"a2", "a"), (b"b1", "b")):
        await on.sql.execute(SILENT, body, key)
    async with on.sql.transaction():
        await on.sql.execute("select from streamfw.message where id = 1 for update")
        source.wake()
        assert bodies(*await fetches) == [b"b1"]
    source.wake(1e-6)
    assert bodies(await fetch(source)) == [b"a1", b"a2"]


async def test_a_former_member_claims_and_acknowledges_nothing(on):
    (source,), fetches = await waiting(on, 1, "key")
    await arrive(on, [source], b"1")
    (rows,) = await fetches
    await on.sql.execute("delete from streamfw.member")
    await on.sql.execute(SILENT, b"2", "k")
    batcher, (consumer, member) = source.reader._batched.batcher, source.reader._shards.row.key
    asked = ClaimRequest(consumer, 10, 1, 30, 100, (), source.reader._shards.claimable, member)
    assert await asyncio.gather(batcher.acknowledge(rows, (consumer, member)), batcher.claim(asked)) == [0, None]
    assert [row[0] for row in await on.rows("attempt")] == [1, 0]


@pytest.mark.parametrize(("dead", "with_snapshot"), [(15000, False), (1000, True)])
async def test_a_queue_with_many_dead_rows_claims_alone(on, database, monkeypatch, dead, with_snapshot):
    monkeypatch.setattr(batching, "_ALONE_SECONDS_PER_PAGE", 3600)
    sources, fetches = await waiting(on, 2, None)
    reader = await database.connect()
    if with_snapshot:
        await reader.execute("begin isolation level repeatable read; select 1")
    await on.sql.execute(
        f"insert into streamfw.message (consumer, message_id, body) select 1, '', '' from generate_series(1, {dead}); "
        "delete from streamfw.message"
    )
    await arrive(on, sources, b"1")
    await fetches
    await reader.close()
    first, second = (source.reader._batched.claim_count for source in sources)
    await arrive(on, sources, b"2")
    assert [bodies(await fetch(source)) for source in sources] == [[b"2"]] * 2
    assert [source.reader._batched.claim_count for source in sources] == [first, second + 1]


async def test_a_server_that_counts_no_pages_gets_claims_by_range_starts(database):
    await database.administer(f'alter database "{database.database}" set track_counts = off')
    async with kit(database, poll=60, lease=3600) as on:
        sources, fetches = await waiting(on, 1, None)
        await arrive(on, sources, b"1")
        await fetches
        before = sources[0].reader._batched.claim_count
        await arrive(on, sources, b"2")
        assert bodies(await fetch(sources[0])) == [b"2"]
        assert sources[0].reader._batched.claim_count == before


async def test_refused_counters_cause_one_warning(on, database, caplog):
    sources, fetches = await waiting(on, 2, None)
    await database.administer("revoke execute on function pg_stat_get_xact_blocks_fetched from public")
    await arrive(on, sources, b"1")
    assert [bodies(got) for got in await fetches] == [[b"1"]] * 2
    for source in sources:
        source.reader._batched._alone_until = 0.0
    assert not any(source.reader._batched.is_open for source in sources)
    assert caplog.text.count("each queue claims by itself") == 1

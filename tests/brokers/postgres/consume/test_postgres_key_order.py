"""Order by key and fairness hold beside late commits, backlogs, delays and waiting retries."""

import asyncio
import math
import random
from collections import defaultdict
from dataclasses import replace

import pytest

from streamfw import App, Batch, Message, Retry, subscriber
from streamfw_postgres import PostgresBroker, Queue
from streamfw_postgres.schema import migrations
from streamfw_postgres.schema.queues import QUEUES
from tests.brokers.postgres.postgres_kit import ack, bodies, fetch, kit, outgoing
from tests.helpers import eventually

from .test_postgres_fair import FORMS, handled, publish

pytestmark = pytest.mark.usefixtures("migrated")

FAIR = Queue("q", fair=True)


async def send(connection, key, *numbers):
    sql = "select streamfw.publish('q', convert_to($1 || ' ' || n, 'UTF8'), key => $1) from unnest($2::int[]) n"
    await connection.execute(sql, key, numbers)


def by_key(found):
    keys = defaultdict(list)
    for key, number in map(bytes.split, found):
        keys[key.decode()].append(int(number))
    return keys


@pytest.fixture
async def late(database):
    connection = await database.connect()
    yield connection
    await connection.close()


@pytest.mark.parametrize("fair", [False, True])
async def test_a_late_commit_is_not_overtaken(database, late, fair):
    async with kit(database, poll=60) as on:
        source = await on.open("q", source=Queue("q", fair=fair), ordered_by="key")
        async with late.transaction():
            async with late.transaction():
                await send(late, "a", 1)
            await send(on.sql, "b", *range(10))
            await handled(source, 10, at_once=2)
        await send(on.sql, "a", 2)
        assert await handled(source, 2, at_once=1) == [b"a 1", b"a 2"]


@pytest.mark.parametrize("fair", [False, True])
async def test_a_claim_finds_a_late_commit_without_a_tick(database, late, fair):
    async with kit(database, poll=60) as on:
        source = await on.open("q", source=Queue("q", fair=fair), ordered_by="key")
        source.reader._batched.suspend_batching(3600)  # a combined claim reads the queue from its beginning
        async with late.transaction():
            await send(late, "a", 1)
            await send(on.sql, "b", *range(10))
            await handled(source, 4, at_once=2)
            source._timing.tick_at = source._timing._earliest_tick_at = math.inf
            await handled(source, 6, at_once=2)
        await send(on.sql, "a", 2)
        assert await handled(source, 2, at_once=1) == [b"a 1", b"a 2"]


async def test_new_keys_of_a_fair_queue_begin_with_their_first_message(database):
    async with kit(database, poll=60) as on:
        source = await on.open("q", source=FAIR, ordered_by="key")
        for key in range(40):
            await send(on.sql, f"old{key}", *range(20))
        await handled(source, 400)
        for key in "abcde":
            await send(on.sql, key, *range(100))
        found = by_key(await handled(source, 900))
        assert [found[key] for key in "abcde"] == [list(range(100))] * 5


@pytest.mark.repetition
@pytest.mark.parametrize("fair", [False, True])
@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.repetition) for n in range(1, 20))])
async def test_order_while_keys_become_hot_and_commits_are_late(database, late, fair, seed):
    chance = random.Random(seed)
    sent, found, out, slow = dict.fromkeys("abcdef", 0), [], [], None
    async with kit(database, poll=0.05) as on:
        source = await on.open("q", source=Queue("q", fair=fair), ordered_by="key")
        await eventually(lambda: source.reader._shards.may_claim)
        for _ in range(120):
            key, count = chance.choice("abcdef"), chance.choice((1, 2, 70))
            if key == slow:
                await late.execute("commit")
                slow = None
            elif slow is None:
                await late.execute("begin")
                slow = key
            await send(late if key == slow else on.sql, key, *range(sent[key], sent[key] + count))
            sent[key] += count
            await source.reader._scanner.tick_if_due()
            some = (await source._claim(chance.choice((1, 30, 90)), 10**8)).deliveries
            found += bodies(some)
            done = chance.choice("abcdefgh")
            await ack(source, [d for d in out if d.key == done])
            out = [d for d in out if d.key != done] + some
        await late.execute("commit")
        await ack(source, out)
        found += await handled(source, sum(sent.values()) - len(found))
    assert by_key(found) == {key: list(range(count)) for key, count in sent.items()}


async def test_ordered_claims_read_each_row_once_beside_an_open_transaction(database, late):
    async with kit(database, poll=60) as on, late.transaction(isolation="repeatable_read"):
        source = await on.open("q", ordered_by="key")
        on.connection.poller.discard(source.reader)  # polls and ticks read from the beginning, and come by the clock
        await send(late, "open", 1)
        for _ in range(40):
            await send(on.sql, "a", *range(50))
            source.wake()
            await handled(source, 50)
            source._timing.tick_at = source._timing._earliest_tick_at = math.inf
            source._timing.relies_on_poller = False
        await on.flush_statistics()
        reads = "select idx_tup_read from pg_stat_user_indexes where indexrelname = $1"
        for index in ("message_ready", "message_arrived"):
            assert 1900 <= await on.sql.fetchval(reads, index) <= 4000, "from the beginning it would be 40,000"


@pytest.mark.parametrize("cause", ["old snapshot", "becomes fair", "ceases to be fair"])
async def test_a_publisher_that_misses_earlier_turns_does_not_overtake(database, late, cause):
    async with kit(database, poll=0.05) as on:
        await (await on.open("q", source=Queue("q", fair=cause != "becomes fair"))).close()
        if cause != "ceases to be fair":
            await late.execute("begin isolation level repeatable read; select from streamfw.consumer")
        await send(on.sql, "a", *range(5))
        source = await on.open("q", source=Queue("q", fair=cause != "ceases to be fair"), ordered_by="key")
        await send(late, "a", 5, 6, 7)
        await late.execute("commit")
        await send(on.sql, "a", 8)
        assert by_key(await handled(source, 9, at_once=2)) == {"a": list(range(9))}


@FORMS
async def test_a_backlog_from_before_the_first_start_is_fair(database, form):
    async with kit(database, form=form) as on:
        await publish(on, {"big": 1000, "small": 1})
        source = await on.open("q", source=FAIR)
        await publish(on, {"new": 1})
        assert await handled(source, 3) == [b"big", b"small", b"new"]


async def test_delayed_messages_take_their_turns_when_they_are_due(database):
    async with kit(database, poll=0.05) as on:
        source = await on.open("q", source=FAIR)
        await on.publish("q", *[b"later"] * 800, key="small", delay=3600)
        await publish(on, {"big": 1000, "small": 1})
        assert await handled(source, 2) == [b"big", b"small"]
        await on.sql.execute("update streamfw.message set run_at = now() where run_at is not null")
        source._timing.tick_at = 0.0
        assert 49 <= (await handled(source, 100)).count(b"later") <= 51


async def test_publishing_to_a_fair_queue_needs_no_right_to_read_messages(database):
    async with kit(database) as on:
        source = await on.open("q", source=FAIR)
        await database.administer(
            "create role fair_web login password 'secret'; grant usage on schema streamfw to fair_web; "
            "grant select on streamfw.migration, streamfw.consumer to fair_web; "
            "grant insert on streamfw.consumer, streamfw.message to fair_web"
        )
        try:
            async with App(broker=replace(database, user="fair_web", password="secret").dsn).running() as app:
                await app.publish("q", 1, key="a")
        finally:
            await database.administer("drop owned by fair_web; drop role fair_web")
        assert bodies(await fetch(source)) == [b"1"]


# -- waiting retries


def replica(database, runs, batch=False, lease=30, **options):
    """An app in which a body of b"bad" waits for an hour after its first attempt."""

    def run(message):
        runs.append((message.key, message.body, message.attempt))
        return Retry(3600) if message.body == b"bad" and message.attempt == 1 else None

    async def one(message: Message):
        return run(message)

    async def many(messages: list[Message]):
        return [run(message) for message in messages]

    options |= {"batch": Batch(20)} if batch else {}
    handler = subscriber("q", group="g", ordered_by="key", workers=4, **options)(many if batch else one)
    return App(handler, broker=PostgresBroker(database.dsn, poll=0.05, lease=lease))


def count(runs, body):
    return sum(run[1] == body for run in runs)


@pytest.mark.sampled
@pytest.mark.cases("slow", batch=True)
@pytest.mark.parametrize("batch", [False, True])
async def test_waiting_retries_move_with_their_shard(database, batch):
    runs, moved, lease = [], [], 7200  # a pause beyond the lease would be in the table from the start
    async with kit(database) as on, replica(database, runs, batch, lease).running():
        await on.connection.publish([outgoing("q", b"bad", key=f"b{n}") for n in range(40)])
        await eventually(lambda: len(runs) == 40)
        await on.connection.publish([outgoing("q", b"behind", key=f"b{n}") for n in range(40)])
        async with replica(database, moved, batch, lease).running():
            shared = "select count(*) = 2 from streamfw.member where bit_count(shards::bit(64)) = 30"
            await eventually(lambda: on.sql.fetchval(shared))
            await on.connection.publish([outgoing("q", b"good", key=f"g{n}") for n in range(100)])
            await eventually(lambda: count(runs + moved, b"good") == 100)
            assert len(runs + moved) == 140, "no retry came early, and none was overtaken"
            moved.clear()
            held = len(await on.sql.fetch("update streamfw.held_key set until = now() returning 1"))
            await eventually(lambda: len(moved) == 2 * held > 0)
            for key in {run[0] for run in moved}:
                assert [run[1:] for run in moved if run[0] == key] == [(b"bad", 2), (b"behind", 1)]


@pytest.mark.sampled
@pytest.mark.cases("slow", keys=[0, 300])
@pytest.mark.parametrize(
    ("keys", "options"),
    [
        (300, {"held": 50}),
        (10, {"held": 50, "batch": True}),
        (0, {"held": 50}),
        (10, {"held": 50, "retries_hold_key": False}),
        (300, {"max_bytes": 500}),
        pytest.param(15_000, {"batch": True}, marks=pytest.mark.repetition),
    ],
)
async def test_more_retries_than_the_process_holds_stop_no_other_key(database, keys, options):
    runs, total = [], max(keys, 300)
    async with kit(database) as on, replica(database, runs, **options).running() as app:
        await on.connection.publish([outgoing("q", b"bad", key=str(n % keys) if keys else None) for n in range(total)])
        await on.publish("q", b"good", key="good")
        await eventually(lambda: count(runs, b"good"), 60)
        assert {attempt for _, _, attempt in runs} == {1}
        assert (await asyncio.to_thread(app.health)).ok
        await eventually(lambda: on.sql.fetchval("select count(*) = $1 from streamfw.message", total))


@pytest.mark.usefixtures("unmigrated")
async def test_rows_and_rights_of_version_5_survive_the_migration(database, late):
    await migrations.apply(late, "streamfw", migrations.MigrationSeries("queues", QUEUES.migrations[:5]), 1)
    await late.execute(
        "grant all on streamfw.member to public; select streamfw.register_group('q', 'g'); "
        "update streamfw.consumer set usual_priority = fair_time; "
        "select streamfw.publish('q', 'x', key => 'b', delay => '1 h') from generate_series(1, 9)"
    )
    await send(late, "a", 1, 2)
    async with kit(database) as on:
        await send(late, "a", 3)
        await send(late, "b", 1)
        source = await on.open("q", source=FAIR, ordered_by="key")
        assert await handled(source, 4) == [b"a 1", b"b 1", b"a 2", b"a 3"]
        assert await on.count() == 9
        assert await late.fetchval("select has_table_privilege('public', 'streamfw.held_key', 'insert')")

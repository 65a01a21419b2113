"""Fair queues: each key gets the same share. Priorities: an urgent backlog does not starve the others."""

import asyncio
import json
import random
from collections import Counter

import pytest

from streamfw.administration import Administration
from streamfw.outcome import DeadLetter, Retry
from streamfw_postgres import Queue
from streamfw_postgres.consume.reader import QueueSource
from streamfw_postgres.schema.fair import FIRST_TURN, LAST_TURN
from tests.brokers.postgres.postgres_kit import Kit, ack, bodies, fetch, kit, outgoing, settle
from tests.helpers import PATIENCE, eventually
from tests.services.postgres import Postgres

pytestmark = pytest.mark.usefixtures("migrated")

FORMS = pytest.mark.parametrize("form", ["lease", "rowlock"])


async def publish(on: Kit, counts: dict[str, int]) -> None:
    """Publish so many messages for each key, one key after another. Their body is the key."""
    messages = [outgoing("q", key.encode(), key=key) for key, count in counts.items() for _ in range(count)]
    assert not any(await on.connection.publish(messages))


async def handled(source: QueueSource, count: int, at_once: int = 100) -> list[bytes]:
    """Fetch and acknowledge `count` messages."""
    found: list[bytes] = []
    while len(found) < count:
        some = await asyncio.wait_for(fetch(source, min(at_once, count - len(found))), PATIENCE)
        assert await ack(source, some) == ()
        found += bodies(some)
    return found


async def tick(source: QueueSource) -> None:
    """Wait until the next fetch looks at the queue from its beginning."""
    source._timing.resume_ticks()
    await asyncio.sleep(source._timing.tick_at - asyncio.get_running_loop().time() + 0.01)


@FORMS
async def test_a_backlog_of_one_key_does_not_delay_the_others(database: Postgres, form: str) -> None:
    async with kit(database, form=form, poll=0.1) as on:
        source = await on.open("q", source=Queue("q", fair=True))
        await publish(on, {"big": 2000} | {str(n): 2 for n in range(5)})
        assert Counter(await handled(source, 12)) == {b"big": 2} | {b"%d" % n: 2 for n in range(5)}
        assert set(await handled(source, 1000)) == {b"big"}
        # Keys that begin in the middle of a backlog come next.
        await tick(source)
        await handled(source, 1)
        await publish(on, {"new": 3, "other": 1})
        await tick(source)
        assert Counter(await handled(source, 20, at_once=5)) >= Counter({b"new": 3, b"other": 1})
        assert len(await handled(source, 987 - 16)) == 971


@FORMS
async def test_messages_of_an_idle_fair_queue_arrive_at_once(database: Postgres, form: str) -> None:
    """Although its turns are noted once per poll only."""
    async with kit(database, form=form, poll=60.0) as on:
        source = await on.open("q", source=Queue("q", fair=True))
        for number in range(30):
            waiting = asyncio.create_task(fetch(source, 1))
            await asyncio.sleep(0.01)
            await on.publish("q", b"%d" % number, key=random.choice("abc"))
            (delivery,) = await asyncio.wait_for(waiting, 30)  # before the poll
            assert delivery.body == b"%d" % number
            await ack(source, [delivery])


@FORMS
async def test_what_comes_back_keeps_its_turn(database: Postgres, form: str) -> None:
    async with kit(database, form=form, poll=0.05) as on:
        source = await on.open("q", source=Queue("q", fair=True), dead_letter="q.dead", attempts=5)
        await publish(on, {"a": 50, "b": 1})
        first = await fetch(source, 2)
        assert bodies(first) == [b"a", b"b"]
        await settle(source, (first[0], Retry(after=0.01)), (first[1], DeadLetter("no")))
        await handled(source, 10)
        # With row locks, the dead letter appears when its claim ends.
        await eventually(lambda: on.sql.fetchval("select count(*) = 1 from streamfw.message where priority = 0"))
        assert await (await Administration.of(on.connection).dead_letters("q.dead")).requeue() == 1
        await tick(source)
        assert Counter(await handled(source, 10))[b"b"] == 1
        assert await on.sql.fetchval("select min(priority) from streamfw.message") > FIRST_TURN


async def test_a_priority_comes_before_all_turns(database: Postgres) -> None:
    async with kit(database, poll=0.05) as on:
        source = await on.open("q", source=Queue("q", fair=True))
        await publish(on, {"a": 20})
        await on.publish("q", b"urgent", key="a", priority=5)
        assert (await handled(source, 3))[0] == b"urgent"
        (answer,) = await on.publish("q", b"x", priority=2**30)
        assert "priority=1073741824 is not between" in str(answer)


async def test_each_group_decides_for_itself(database: Postgres) -> None:
    async with kit(database) as on:
        fair = await on.open("q", "fair", source=Queue("q", fair=True))
        plain = await on.open("q", "plain")
        await publish(on, {"a": 5, "b": 1})
        await on.sql.execute("select streamfw.publish('q', 'c', key => 'c')")
        assert sorted(bodies(await fetch(fair, 3))) == [b"a", b"b", b"c"]
        assert bodies(await fetch(plain, 7)) == [b"a"] * 5 + [b"b", b"c"]


async def test_after_the_last_turn_messages_are_handled_in_their_order(database: Postgres) -> None:
    """And an empty queue begins again."""
    async with kit(database, poll=0.05) as on:
        source = await on.open("q", source=Queue("q", fair=True))
        await on.sql.execute("update streamfw.consumer set fair_time = $1 where queue = 'q'", LAST_TURN - 3)
        await publish(on, {"a": 10, "b": 5})
        assert (await handled(source, 15))[:6] == [b"a", b"b", b"a", b"b", b"a", b"a"]
        waiting = asyncio.create_task(fetch(source, 1))

        async def restarted() -> bool:
            return bool(await on.sql.fetchval("select fair_time = $1 from streamfw.consumer", FIRST_TURN))

        await eventually(restarted)
        await publish(on, {"a": 1})
        assert bodies(await asyncio.wait_for(waiting, PATIENCE)) == [b"a"]
        assert await on.sql.fetchval("select priority from streamfw.message") == FIRST_TURN + 1


@pytest.mark.sampled
@FORMS
async def test_shares_over_many_keys_and_processes(database: Postgres, form: str) -> None:
    """No key waits longer than twice its share, whatever the others publish, and while new keys begin."""
    chance = random.Random(7)
    async with kit(database, form=form, poll=0.05) as on, kit(database, form=form, poll=0.05) as other:
        sources = [await one.open("q", source=Queue("q", fair=True)) for one in (on, other)]
        counts = {str(n): chance.choice((1, 3, 10, 400)) for n in range(60)}
        await publish(on, counts)
        order: list[bytes] = []
        while left := sum(counts.values()) - len(order):
            order += await handled(chance.choice(sources), min(left, chance.choice((1, 20, 50))))
    position = {key: [n for n, one in enumerate(order) if one == key.encode()] for key in counts}
    for key, count in counts.items():
        share = sum(min(count, others) for others in counts.values())  # all have as many turns as this key, or are done
        assert position[key][-1] <= 2 * share + 100, f"{key}: {count} messages"


@FORMS
async def test_an_urgent_backlog_does_not_starve_the_others(database: Postgres, form: str) -> None:
    async with kit(database, form=form, poll=0.05) as on:
        source = await on.open("q")
        for priority in (0, 1, 2):
            await on.connection.publish([outgoing("q", b"%d" % priority, priority=priority) for _ in range(900)])
        found = Counter(await handled(source, 900, at_once=10))
        assert found[b"0"] >= 800
        assert found[b"1"] >= 20
        assert found[b"2"] >= 20


@pytest.mark.slow
async def test_a_message_for_a_large_backlog_reads_few_pages(database: Postgres) -> None:
    """Also behind many finished messages that cannot be removed."""
    async with kit(database, poll=0.1) as on:
        source = await on.open("q", source=Queue("q", fair=True), prefetch=1000)
        rows = "insert into streamfw.message (consumer, priority, message_id, key, body) select 1, $1, g, 'k', 'x' "
        other = await database.connect()
        try:
            async with other.transaction(isolation="repeatable_read"):
                await other.fetchval("select count(*) from streamfw.consumer")  # its snapshot is taken
                await on.sql.execute(rows + "from generate_series(1, 20000) g", FIRST_TURN)
                await handled(source, 10_000, at_once=1000)
                await tick(source)
                await handled(source, 1)
                await on.sql.fetch("select streamfw.publish('q', 'x', key => 'k')")  # which plans its statements
                text = await on.sql.fetchval(
                    "explain (analyze, buffers, format json) insert into streamfw.message "
                    "(consumer, priority, message_id, key, body) values (1, $1, 'new', 'k', 'x')",
                    FIRST_TURN,
                )
                plan = json.loads(text)[0]["Plan"]
        finally:
            await other.close()
        assert plan["Shared Hit Blocks"] + plan["Shared Read Blocks"] < 100
        turn = "select priority - $1 from streamfw.message where message_id = 'new'"
        assert await on.sql.fetchval(turn, FIRST_TURN) == 20_002

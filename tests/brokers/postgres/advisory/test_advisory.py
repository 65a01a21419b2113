"""The advisory form on the standard table."""

import asyncio

import pytest

from streamfw import App, Retry, subscriber
from streamfw.errors import BrokerRefused, BuildError, LeaseLost
from streamfw.outcome import RELEASE
from streamfw_postgres import PostgresBroker, Queue
from streamfw_postgres.schema.row_locks import HELD_ADVISORY_LOCKS_SQL
from tests.brokers.postgres.postgres_kit import ack, bodies, fetch, kit, settle
from tests.helpers import eventually
from tests.services.pgbouncer import pgbouncer

pytestmark = pytest.mark.usefixtures("migrated")
LOCKS = """from pg_locks where locktype = 'advisory' and mode = 'ExclusiveLock' and objsubid = 1
  and database = (select oid from pg_database where datname = current_database())"""


def holds(sql, count):
    return eventually(lambda: sql.fetchval(f"select count(*) = $1 {LOCKS}", count))


async def test_a_claim_writes_nothing_and_locks_only_its_rows(database):
    async with kit(database, form="advisory") as on:
        source = await on.open("q")
        await on.publish("q", *[b"%d" % number for number in range(50)])
        before = await on.rows("xmin::text, xmax::text")
        got = await fetch(source, 10)
        assert await on.rows("xmin::text, xmax::text") == before
        await holds(on.sql, 10)
        assert await on.sql.fetchval(f"select state from pg_stat_activity where pid in (select pid {LOCKS})") == "idle"
        await ack(source, got[:6])
        await settle(source, (got[6], RELEASE), (got[7], Retry(3600)))
        await holds(on.sql, 2)


async def test_the_rows_of_a_dead_session_are_free_at_once_and_its_retry_has_no_effect(database):
    async with kit(database, form="advisory", lease=3600) as one, kit(database, form="advisory", lease=3600) as two:
        first, second = await one.open("q"), await two.open("q")
        await one.publish("q", b"a", b"b")
        old = await fetch(first)
        await one.sql.execute(f"select pg_terminate_backend(pid) {LOCKS}")
        assert [(row.body, row.attempt) for row in await fetch(second)] == [(b"a", 1), (b"b", 1)]
        await eventually(lambda: old[0].lost)
        errors = await settle(first, (old[0], Retry(3600)))
        assert [type(error) for error in errors] == [LeaseLost]
        assert [tuple(row) for row in await one.rows("run_at, attempt")] == [(None, 0)] * 2


async def test_a_lock_in_another_database_takes_no_row(database, databases, request):
    """Copies of a database have the same table ids, and so the same keys of locks."""
    other = databases.create(migrated=True)
    request.addfinalizer(lambda: databases.drop(other))
    async with kit(database) as here, kit(other) as there:
        await there.sql.execute("select pg_advisory_lock(41)")
        assert await there.sql.fetchval(f"select 41 in ({HELD_ADVISORY_LOCKS_SQL})")
        assert not await here.sql.fetchval(f"select 41 in ({HELD_ADVISORY_LOCKS_SQL})")


async def test_locks_are_bounded(database, monkeypatch):
    monkeypatch.setattr("streamfw_postgres.advisory.locks.MAX_LOCKS", 5)
    async with kit(database, form="advisory", poll=60) as on:
        source = await on.open("q")
        await on.publish("q", *[b"%d" % number for number in range(8)])
        got = await fetch(source)
        rest = asyncio.create_task(fetch(source))
        assert len(got) == 5
        await ack(source, got)
        assert bodies(await rest) == [b"5", b"6", b"7"]


@pytest.mark.sampled
@pytest.mark.parametrize("ordered_by", [None, "key"])
@pytest.mark.parametrize("if_waiting", ["keep", "replace"])
async def test_a_running_unique_message_does_not_count_as_waiting(database, ordered_by, if_waiting):
    seen, go_on = [], asyncio.Event()

    @subscriber(Queue("q", form="advisory"), ordered_by=ordered_by, prefetch=1)
    async def handle(number: int) -> None:
        seen.append(number)
        await go_on.wait()

    async with App(handle, name="default", broker=PostgresBroker(database.dsn)).running() as app:
        await app.publish_unique("q", 1, "u", key="k", if_waiting=if_waiting)
        await eventually(lambda: seen)
        assert await app.cancel("q", unique_key="u") == 0
        assert (await app.publish_unique("q", 2, "u", key="k", if_waiting=if_waiting)).how == "new"
        go_on.set()
        await eventually(lambda: seen == [1, 2])


async def test_failing_keys_leave_room_for_others(database, monkeypatch):
    monkeypatch.setattr("streamfw_postgres.advisory.locks.MAX_LOCKS", 16)
    seen = []

    @subscriber(Queue("q", form="advisory"), ordered_by="key")
    async def handle(number: int) -> None:
        seen.append(number)
        if number < 100:
            raise Retry(3600)

    app = App(handle, name="default", broker=PostgresBroker(database.dsn, poll=0.1))
    async with app.running():
        for number in range(105):
            await app.publish("q", number, key=f"bad {number % 20}" if number < 100 else "good")
        await eventually(lambda: len(seen) == 25)
    assert sorted(seen) == [*range(20), *range(100, 105)]


@pytest.mark.pgbouncer
async def test_a_pooler_of_transactions_is_refused(database):
    @subscriber("q")
    async def handle(number: int) -> None: ...

    with pytest.RaisesGroup(pytest.RaisesExc(BuildError, match="form='advisory' needs a session")):
        App(
            handle, name="default", broker=PostgresBroker(database.dsn, form="advisory", pool_mode="transaction")
        ).build()
    with pgbouncer(database, "transaction", server_round_robin=1, min_pool_size=2) as pooled:
        async with kit(database, url=pooled.dsn, form="advisory") as on:
            with pytest.raises(BrokerRefused, match=r"advisory locks of 'q'.*direct_url"):
                await on.open("q")


async def test_a_hold_that_is_over_leaves_no_row(database):
    seen = []

    @subscriber(Queue("q", form="advisory"), ordered_by="key")
    async def handle(number: int) -> None:
        seen.append(number)
        if len(seen) == 1:
            raise Retry(3600)

    async with kit(database) as on:
        async with App(handle, name="default", broker=PostgresBroker(database.dsn)).running() as app:
            await app.publish("q", 1, key="k")
            await eventually(lambda: seen)
        assert len(await on.sql.fetch("update streamfw.held_key set until = now() returning 1")) == 1
        async with App(handle, name="default", broker=PostgresBroker(database.dsn)).running():
            await eventually(lambda: seen == [1, 1])
        assert await on.sql.fetchval("select count(*) from streamfw.held_key") == 0

"""Unique messages together with groups, an inbox, order, open transactions and few rights."""

import asyncio

import asyncpg
import pytest

from streamfw import App, Backoff, subscriber
from streamfw.administration import Administration
from streamfw.broker import Settlement, Subscription
from streamfw.errors import Duplicate, Unavailable
from streamfw.inbox import Inbox
from streamfw.memory.broker import MemoryBroker
from streamfw.outcome import ACK
from streamfw_mysql import MySqlBroker
from streamfw_postgres import PostgresBroker, Queue
from streamfw_sqlite import SqliteBroker
from tests.helpers import eventually

pytestmark = [pytest.mark.postgres, pytest.mark.usefixtures("migrated")]


@pytest.fixture
def on_postgres(database):
    return PostgresBroker(database.dsn, poll=0.05)


@pytest.fixture
async def sql(database):
    connection = await database.connect()
    yield connection
    await connection.close()


@pytest.fixture(params=["memory", "postgres", "sqlite", "mysql"])
def broker(request, tmp_path):
    match request.param:
        case "memory":
            return MemoryBroker()
        case "sqlite":
            return SqliteBroker(f"sqlite:///{tmp_path}/queues.db")
        case "mysql":
            return MySqlBroker(request.getfixturevalue("mysql").url, poll=0.05)
    return request.getfixturevalue("on_postgres")


async def waiting(app, group=""):
    return [int(message.body) for message in await Administration.of(app.connection()).peek(Subscription("q", group))]


@pytest.mark.sampled
@pytest.mark.cases("slow", broker="postgres", mode="reject")
@pytest.mark.parametrize(("mode", "left"), [("keep", [1]), ("reject", [1]), ("replace", [3])])
async def test_a_group_that_is_behind_hides_nothing_from_another(broker, mode, left):
    seen = []

    @subscriber("q", group="fast")
    async def fast(number: int):
        seen.append(number)

    async with App(fast, broker=broker, middleware=[Inbox()]).running() as app:
        await (await app.connection().open(Subscription("q", "slow"))).close()
        for number in (1, 2, 3):
            await app.publish_unique("q", number, "key", if_waiting=mode)
            await eventually(lambda number=number: number in seen)
        assert await waiting(app, "slow") == left
        assert await app.cancel("q", unique_key="key")
        assert await waiting(app, "slow") == []


async def test_a_replacement_does_not_overtake_its_key(broker):
    async with App(broker=broker).running() as app:
        await app.publish_unique("q", 1, "u", key="k")
        await app.publish("q", 2, key="k")
        await app.publish_unique("q", 3, "u", key="k", if_waiting="replace")
        assert await waiting(app) == [2, 3]


@pytest.mark.parametrize("fair", [False, True])
async def test_a_replacement_keeps_its_place_before_other_keys(on_postgres, fair):
    async with App(broker=on_postgres).running() as app:
        await (await app.connection().open(Subscription("q", "g", source=Queue("q", fair=fair)))).close()
        await app.publish_unique("q", 1, "u", key="k")
        await app.publish("q", 2, key="other")
        placed = await app.publish_unique("q", 3, "u", key="k", if_waiting="replace")
        assert await waiting(app, "g") == [3, 2]
        assert await app.cancel("q", message_id=placed.message_id)


async def test_a_retry_does_not_stand_for_a_new_request(broker):
    @subscriber("q", backoff=Backoff(first=300))
    async def fail(number: int):
        raise OSError

    async with App(fail, name="default", broker=broker).running() as app:
        await app.publish_unique("q", 1, "u")
        await eventually(lambda: app.snapshot().subscribers[0].counters["retried"])
        await app.pause(fail)
        assert (await app.publish_unique("q", 2, "u")).how == "new"
        await app.publish_unique("q", 3, "u", if_waiting="replace")
        assert await waiting(app, "default") == [3]


async def test_nor_does_a_row_whose_lease_was_lost(on_postgres, sql):
    async with App(broker=on_postgres).running() as app:
        await app.publish_unique("q", 1, "u")
        await sql.execute("update streamfw.message set token = 5, attempt = 1, lease_until = now()")
        assert (await app.publish_unique("q", 2, "u")).how == "new"


@pytest.mark.parametrize(("mode", "isolation"), [("keep", "repeatable_read"), ("replace", "read_committed")])
async def test_an_open_transaction_stops_nothing_and_loses_nothing(on_postgres, sql, mode, isolation):
    seen = []

    @subscriber("q", ordered_by="key")
    async def see(number: int):
        seen.append(number)

    async with App(see, name="default", broker=on_postgres).running() as app:
        await app.pause(see)
        await app.publish_unique("q", 1, "u", key="k")
        async with sql.transaction(isolation=isolation):
            await app.publish_unique("q", 3, "u", key="k", if_waiting=mode, using=sql)
            same = asyncio.create_task(app.publish_unique("q", 4, "u", delay=3600))
            await app.publish("q", 2, key="k")
            await app.publish_unique("other", 0, "u")
            await app.resume(see)
            await eventually(lambda: seen == [1, 2])
            assert not same.done()
        await same
        await eventually(lambda: seen == [1, 2, 3])


@pytest.mark.parametrize(("modes", "left"), [("keep keep", [0]), ("keep replace keep", [2]), ("replace replace", [2])])
async def test_the_commit_leaves_one_message(on_postgres, sql, modes, left):
    async with App(broker=on_postgres).running() as app:
        await app.publish_unique("q", 0, "u")
        async with sql.transaction():
            for number, mode in enumerate(modes.split(), 1):
                await app.publish_unique("q", number, "u", if_waiting=mode, using=sql)
            with pytest.raises(Duplicate):
                await app.publish_unique("q", 9, "u", if_waiting="reject", using=sql)
        assert await waiting(app) == left


@pytest.mark.slow
async def test_the_wait_for_a_held_key_ends(on_postgres, database, sql):
    async with App(broker=PostgresBroker(database.dsn, command_timeout=2)).running() as app, sql.transaction():
        await app.publish_unique("q", 1, "u", using=sql)
        with pytest.raises(Unavailable, match="an open transaction has held this unique key"):
            await app.publish_unique("q", 2, "u")


@pytest.mark.slow
async def test_beside_the_function_of_an_earlier_release(on_postgres, sql):
    earlier = "select (streamfw.publish_unique('q', 'u', false, 0, 'id', null, null, '1', 0, 0))[1]"
    async with App(broker=on_postgres).running() as app:
        assert await sql.fetchval(earlier) == "new"
        await app.publish_unique("q", 2, "u", if_waiting="replace", delay=60)
        assert await sql.fetchval(earlier) == "kept"
        assert await waiting(app) == [2]


@pytest.mark.slow
async def test_the_right_to_publish_is_needed_and_enough(on_postgres, database, sql):
    role = f"web_{database.database}"
    await database.administer(f"""
        create role "{role}" role {database.user};
        grant usage on schema streamfw to "{role}";
        grant select on streamfw.migration, streamfw.consumer to "{role}" """)
    async with sql.transaction():
        await sql.execute(f'set local role "{role}"')
        with pytest.raises(asyncpg.InsufficientPrivilegeError):
            await App(broker=on_postgres).publish_unique("q", 0, "u", using=sql)
    await database.administer(f"""
        grant insert on streamfw.consumer, streamfw.message to "{role}";
        alter role "{role}" login password 'secret'""")
    url = f"postgres://{role}:secret@127.0.0.1:{database.port}/{database.database}"
    async with App(broker=url).running() as app:
        placed = [await app.publish_unique("q", 1, "u", if_waiting=mode) for mode in ("keep", "keep", "replace")]
    assert [one.how for one in placed] == ["new", "kept", "replaced"]
    await database.administer(f'drop owned by "{role}"; drop role "{role}"')


@pytest.mark.slow
@pytest.mark.parametrize("mode", ["keep", "replace"])
async def test_a_late_success_leaves_a_row_that_was_requested_again(on_postgres, sql, mode):
    async with App(broker=on_postgres).running() as app:
        source = await app.connection().open(Subscription("q", "g", source=Queue("q", form="rowlock")))
        await app.publish_unique("q", 1, "u")
        (delivery,) = await source.fetch(1, 1000)
        await sql.execute(
            "select pg_terminate_backend(pid, 30000) from pg_stat_activity "
            "where backend_xid = (select xmax from streamfw.message)"
        )
        assert (await app.publish_unique("q", 2, "u", if_waiting=mode)).how != "new"
        await source.settle([Settlement(delivery, ACK)])
        await source.close()
        assert len(await waiting(app, "g")) == 1


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("form", ["lease", "rowlock"])
@pytest.mark.parametrize("mode", ["keep", "replace"])
async def test_the_last_change_is_seen_while_all_run_together(on_postgres, database, form, mode, monkeypatch):
    monkeypatch.setattr("streamfw_postgres.unique.keys.SWEEP_INTERVAL", 0.01)
    versions, seen = [0, 0], {}

    def reader(group):
        @subscriber(Queue("q", form=form), group=group)
        async def read(key: int):
            seen[group, key] = versions[key]

        return read

    async def change():
        connection = await database.connect()
        for key in [0, 1] * 10:
            async with connection.transaction():
                await app.publish_unique("q", key, str(key), if_waiting=mode, using=connection)
                await asyncio.sleep(0.005)
                versions[key] += 1
        await connection.close()

    async with App(reader("a"), reader("b"), broker=on_postgres, middleware=[Inbox()]).running() as app:
        await asyncio.gather(change(), change(), change())
        await eventually(lambda: list(seen.values()) == [30] * 4)

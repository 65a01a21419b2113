"""Unique messages on Postgres: races, several groups, transactions, and the table of keys."""

import asyncio
from typing import Any

import asyncpg
import pytest

from streamfw import App, Retry, subscriber
from streamfw.administration import Administration
from streamfw.broker import Subscription
from streamfw.errors import BrokerRefused, Rejected
from streamfw_postgres import PostgresBroker, migrate
from streamfw_postgres.unique import keys as unique_keys
from tests.helpers import eventually
from tests.services.postgres import Postgres


@pytest.fixture
def broker(migrated: None, database: Postgres) -> PostgresBroker:
    return PostgresBroker(database.dsn)


async def test_one_of_many_at_once_is_new(broker: PostgresBroker) -> None:
    apps = [App(broker=broker) for _ in range(4)]
    async with apps[0].running(), apps[1].running(), apps[2].running(), apps[3].running():
        placed = await asyncio.gather(*(apps[n % 4].publish_unique("q", n, "key") for n in range(40)))
        assert sorted(one.how for one in placed) == ["kept"] * 39 + ["new"]
        assert len({one.message_id for one in placed}) == 1


async def test_a_group_that_is_done_gets_the_replacement_too(broker: PostgresBroker) -> None:
    seen: list[tuple[str, int]] = []

    @subscriber("q", group="fast")
    async def fast(number: int) -> None:
        seen.append(("fast", number))

    async with App(fast, broker=broker).running() as app:
        async with broker.connect() as connection:
            await (await connection.open(Subscription("q", "slow"))).close()
        await app.publish_unique("q", 1, "key")
        await eventually(lambda: seen == [("fast", 1)])
        assert (await app.publish_unique("q", 2, "key", if_waiting="replace")).how == "replaced"
        await eventually(lambda: seen == [("fast", 1), ("fast", 2)])
        waiting = await Administration.of(app.connection()).peek(Subscription("q", "slow"))
        assert [message.body for message in waiting] == [b"2"]


async def test_a_message_that_is_handled_does_not_wait(broker: PostgresBroker) -> None:
    go = asyncio.Event()
    began: list[int] = []

    @subscriber("q")
    async def slow(number: int) -> None:
        began.append(number)
        await go.wait()

    async with App(slow, name="default", broker=broker).running() as app:
        await app.publish_unique("q", 1, "key")
        await eventually(lambda: began == [1])
        assert not await app.cancel("q", unique_key="key")
        assert (await app.publish_unique("q", 2, "key")).how == "new", "what has changed meanwhile is not lost"
        go.set()
        await eventually(lambda: began == [1, 2])


async def test_in_the_callers_transaction(broker: PostgresBroker, database: Postgres) -> None:
    app = App(broker=broker)
    connection: Any = await asyncpg.connect(database.dsn)
    try:
        transaction = connection.transaction()
        await transaction.start()
        assert (await app.publish_unique("q", 1, "key", using=connection)).how == "new"
        await transaction.rollback()
        async with connection.transaction():
            assert (await app.publish_unique("q", 2, "key", using=connection)).how == "new"
            assert (await app.publish_unique("q", 3, "key", using=connection)).how == "kept"
    finally:
        await connection.close()


async def test_a_key_that_is_no_text_leaves_the_others_alone(broker: PostgresBroker) -> None:
    async with App(broker=broker).running() as app:
        with pytest.raises(Rejected, match=r"unique_key: .* has a NUL character"):
            await app.publish_unique("q", 1, "a\0b")
        for wrong in ("", None):
            with pytest.raises(ValueError, match="text is needed"):
                await app.publish_unique("q", 1, wrong)  # type: ignore[arg-type]
        with pytest.raises(ValueError, match="Give message_id= or unique_key="):
            await app.cancel("q")


async def test_keys_of_finished_messages_are_removed(
    broker: PostgresBroker, database: Postgres, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unique_keys, "SWEEP_INTERVAL", 0.05)

    @subscriber("q", workers=10)
    async def done(number: int) -> None: ...

    async with App(done, name="default", broker=broker).running() as app:
        for number in range(30):
            await app.publish_unique("q", number, f"key-{number}")
        await eventually(lambda: app.snapshot().subscribers[0].counters["acked"] == 30)
        connection = await database.connect()
        try:
            async with connection.transaction():
                await app.publish_unique("q", 1, "done", using=connection)
                await app.publish_unique("q", 1, "later", delay=3600, using=connection)
                await app.publish_unique("q", 1, "window", window=3600, using=connection)
            await connection.execute(  # more than a page that stays, before the others
                "insert into streamfw.unique_key (queue, key, until) "
                "select 'a', n, 'infinity' from generate_series(1, 1500) n"
            )
            left = "select array_agg(key order by key) = '{later,window}' from streamfw.unique_key where queue = 'q'"
            await eventually(lambda: connection.fetchval(left))
        finally:
            await connection.close()


async def test_without_its_migration_the_start_and_a_callers_transaction_are_refused(database: Postgres) -> None:
    broker = PostgresBroker(database.dsn)
    await migrate(broker)
    connection = await database.connect()
    await connection.execute("drop table streamfw.unique_migration; drop function streamfw.place_unique")
    await connection.execute("drop table streamfw.unique_key")
    await connection.close()
    app = App(broker=broker)
    with pytest.raises(BrokerRefused, match="'unique' of schema 'streamfw' does not exist"):
        async with app.running():
            pass
    connection = await database.connect()
    await connection.execute("begin")
    with pytest.raises(BrokerRefused, match="streamfw postgres migrate"):
        await app.publish_unique("q", 1, "key", using=connection)
    await connection.close()


async def test_a_message_behind_a_retry_does_not_move_its_hold(broker: PostgresBroker, database: Postgres) -> None:
    @subscriber("q", ordered_by="key")
    async def fail(number: int) -> Retry:
        return Retry(after=600)

    sql = await database.connect()
    holds = "select until from streamfw.held_key where until > now()"
    try:
        async with App(fail, name="default", broker=broker).running() as app:
            first, second, third = [await app.publish("q", number, key="a") for number in range(3)]
            await eventually(lambda: sql.fetchval(holds))
        async with App(broker=broker).running() as app:
            await sql.execute("update streamfw.message set attempt = 1")  # as after a kill of their process
            until = await sql.fetchval(holds)
            assert await app.cancel("q", message_id=second) and await app.reschedule("q", 5000, message_id=third)
            assert await sql.fetchval(holds) == until
            assert await app.cancel("q", message_id=first) and await sql.fetchval(holds) is None
    finally:
        await sql.close()

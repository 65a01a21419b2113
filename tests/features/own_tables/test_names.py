"""A service without a route publishes to the name of another service's table."""

import asyncio

import psycopg
import pytest

from streamfw import App, subscriber
from streamfw.administration import Administration
from streamfw.broker import Subscription
from streamfw.errors import BrokerRefused, Unroutable
from streamfw.jobs import Jobs
from streamfw.outcome import ACK
from streamfw.testing.conformance._kit import outgoing
from tests.features.commands.cli_kit import commands_on
from tests.helpers import eventually
from tests.publish_results import results_of

from .kit import handler_of, jobs, without

pytestmark = pytest.mark.slow

ROUTE = r"routes=\{'mail': QueueTable\('job', "
TABLE = jobs(name="mail")


async def start_and_stop_subscriber(db):
    async with db.running(handler_of(TABLE)):
        pass


def web(db, *handlers, **options):
    return App(*handlers, broker=db.broker(), name="web", **options).running()


@pytest.mark.sampled
@pytest.mark.parametrize("was_known", [False, True])
async def test_each_way_to_publish_is_refused(db, was_known):
    async with web(db) as app:
        if was_known:
            await app.publish("mail", 0)
        await start_and_stop_subscriber(db)
        for options in ({}, {"delay": 60}, {"priority": 1}, {"allow_unroutable": True}):
            with pytest.raises(Unroutable, match=ROUTE):
                await app.publish("mail", 1, **options)
        with pytest.raises(Unroutable, match=ROUTE):
            await app.publish_unique("mail", 1, "u")
        assert {type(result) for result in await results_of(app.publish_many("mail", range(12)))} == {Unroutable}
    async with web(db, components=[Jobs("mail")]) as app:
        with pytest.raises(Unroutable, match=ROUTE):
            await app.publish("mail", 1)
    assert await db.count(db.messages) == was_known


async def test_other_messages_of_a_batch_or_a_transaction_are_stored(db):
    await start_and_stop_subscriber(db)
    messages = [outgoing(name, b"1") for name in ("mail", "job", "mail")]  # `job` is only the name of the table
    async with db.broker().connect() as connection:
        results = [await connection.publish(messages)]
        async with connection.transaction() as unit:
            results.append(await unit.publish(messages))
            await unit.finish(ACK)
    assert [[error and type(error) for error in errors] for errors in results] == [[Unroutable, None, Unroutable]] * 2
    assert await db.count(db.messages) == 2


@without("sqlite", "mysql")
async def test_a_callers_transaction_and_the_sql_function_are_refused(db):
    await start_and_stop_subscriber(db)
    async with web(db) as app:
        caller = await db.place.connect()
        async with caller.transaction():
            with pytest.raises(Unroutable, match=ROUTE):
                await app.publish("mail", 1, using=caller)
            await app.publish("plain", 1, using=caller)
        await caller.close()
    with pytest.raises(psycopg.Error, match="reads the table job"):
        await db.sql("select streamfw.publish('mail', '1')")
    job = "select streamfw.publish_job('mail', 'm', null, null, '1', 0, 0, true, 'j', 60, null)"
    assert await db.column(job) == [None]  # Django's backend then publishes as usual, to learn the reason
    assert await db.count(db.messages) == 1


async def test_creating_the_groups_records_the_name_and_forgetting_frees_it(db, tmp_path, monkeypatch):
    await App(handler_of(TABLE), broker=db.broker(), name="shop").create_groups()
    async with web(db) as app:
        with pytest.raises(Unroutable, match="streamfw forget mail"):
            await app.publish("mail", 1)
        connection = app.connection()
        statuses = await Administration.of(connection).queues([Subscription("mail", "shop", source=TABLE)])
        assert [status.group for status in statuses if status.name == "mail"] == ["shop"]
        command = commands_on(db.url, tmp_path, monkeypatch, columns=200, secret=getattr(db.place, "password", ""))
        assert (await asyncio.to_thread(command, "forget", "mail", "--yes"))[0] == 0
        await app.publish("mail", 1)
    assert await db.count(db.messages) == 1


async def test_a_group_of_the_standard_table_still_gets_its_messages(db):
    seen = []

    @subscriber("mail")
    async def handle(number: int) -> None:
        seen.append(number)

    await start_and_stop_subscriber(db)
    async with web(db, handle) as app:
        await app.publish("mail", 1)
        await eventually(lambda: seen == [1])


async def test_a_group_that_moves_to_a_table_must_first_leave_its_queue(db, tmp_path, monkeypatch):
    @subscriber("mail")
    async def handle(number: int) -> None: ...

    await App(handle, broker=db.broker(), name="shop").create_groups()
    moved = App(handler_of(TABLE), broker=db.broker(), name="shop")
    advice = "streamfw forget mail --group shop"
    with pytest.raises(BrokerRefused, match=advice):
        async with moved.running():
            pass
    async with db.broker().connect() as connection:
        with pytest.raises(BrokerRefused, match=advice):
            await connection.check_subscription(Subscription("mail", "shop", source=TABLE))

    command = commands_on(db.url, tmp_path, monkeypatch, columns=200, secret=getattr(db.place, "password", ""))
    assert (await asyncio.to_thread(command, *advice.split()[1:], "--yes"))[0] == 0
    async with moved.running(), web(db) as app:
        with pytest.raises(Unroutable, match=ROUTE):
            await app.publish("mail", 1)

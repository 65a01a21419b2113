"""A transaction that a time limit of the server has ended is a failed attempt, and its error names the limit."""

import asyncio
import time

import pytest

from streamfw import App
from streamfw.administration import Administration
from streamfw.errors import OutcomeUnknown
from streamfw.jobs import Jobs
from streamfw.message import ERROR
from tests.helpers import eventually
from tests.services import mysql as mysql_services

from .sites import KINDS, Site

THEN = ("returns", "writes", "publishes")  # the end is noticed by our commit, the handler's statement, or its publish


async def assert_fails_twice(site, kind, in_store, limit, seconds, **options):
    began = []

    async def work(number, access):
        began.append(number)
        if kind in ("session", "django"):
            time.sleep(seconds)  # noqa: ASYNC251, in a thread
        else:
            await asyncio.sleep(seconds)
        if THEN[number] == "writes":
            await access.execute(f"insert into sale values ({number})")
        elif THEN[number] == "publishes":
            await access.publish(number)

    if in_store:
        brokers, options = {"default": "memory://", "db": site.with_options()}, {"transactional": "db", **options}
    else:
        brokers = {"default": site.with_options()}
    async with site.subscriber(kind, work, attempts=2, workers=3, **options) as (handler, components):
        numbers = [0, 1] if in_store else [0, 1, 2]
        async with App(handler, name="default", brokers=brokers, components=components).running() as app:
            await app.publish_many("orders", numbers)
            dead = await Administration.of(app.connection()).dead_letters("orders.dead")

            async def all_dead():
                return len(await dead.list()) == len(numbers)

            await eventually(all_dead)
            errors = [letter.headers[ERROR] for letter in await dead.list()]
    assert sorted(began) == sorted(2 * numbers)
    assert all(limit in error for error in errors), errors
    assert site.sales() == []


def case(*values, quick=False):
    return pytest.param(*values, marks=() if quick else pytest.mark.repetition)


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("site", ["postgres"], indirect=True)
@pytest.mark.parametrize(
    ("kind", "in_store", "limit"),
    [
        case(kind, in_store, limit, quick=(kind, in_store) in quick)
        for limit, quick in {
            "idle_in_transaction_session_timeout": [("async session", False)],
            "transaction_timeout": [("django", True)],
        }.items()
        for kind in KINDS
        for in_store in (False, True)
    ],
)
async def test_on_postgres(site, kind, in_store, limit):
    site.sql(f"alter database \"{site.server.database}\" set {limit} = '1s'")
    await assert_fails_twice(site, kind, in_store, f"{limit}=1 s", 1.3)


@pytest.mark.sampled
@pytest.mark.parametrize("site", ["postgres"], indirect=True)
@pytest.mark.parametrize("kind", ["async session", "session"])
async def test_a_shutdown_after_that_time_uses_no_attempt(site, kind):
    site.sql(f"alter database \"{site.server.database}\" set idle_in_transaction_session_timeout = '2s'")
    began = []

    async def work(number, access):
        began.append(number)
        if len(began) == 1:
            await access.execute("select pg_sleep(2.1), pg_terminate_backend(pg_backend_pid()), pg_sleep(60)")
        await access.execute(f"insert into sale values ({number})")

    async def ended():
        return site.sales() or await dead.list()

    async with site.subscriber(kind, work, attempts=1) as (handler, components):
        app = App(handler, name="default", broker=site.with_options(), components=components)
        async with app.running():
            await app.publish("orders", 1)
            dead = await Administration.of(app.connection()).dead_letters("orders.dead")
            await eventually(ended)
    assert site.sales() == [1]


@pytest.mark.parametrize("site", ["mysql"], indirect=True)
@pytest.mark.parametrize(
    ("kind", "in_store"), [case("session", False, quick=True), case("session", True), case("async session", False)]
)
async def test_the_wait_timeout_of_an_engine(site, kind, in_store):
    engine = {"connect_args": {"init_command": "set wait_timeout = 1"}, "pool_pre_ping": True}
    await assert_fails_twice(site, kind, in_store, "wait_timeout=1 s", 1.5, engine_options=engine)


@pytest.fixture(scope="module")
def impatient(services_directory):
    """A server that ends idle transactions, and the name of its limit. MySQL has only that for all idle sessions."""
    with mysql_services.own(services_directory) as server:
        is_mariadb = "MariaDB" in server.facts.sql("select version()")[0][0]
        limit = "idle_transaction_timeout" if is_mariadb else "wait_timeout"
        server.facts.sql(f"set global {limit} = 2")
        yield server.facts, limit


@pytest.mark.long
@pytest.mark.mysql
@pytest.mark.repetition
@pytest.mark.parametrize("in_store", [False, True])
@pytest.mark.parametrize("kind", KINDS)
async def test_a_limit_of_a_mysql_server(impatient, kind, in_store):
    server, limit = impatient
    with server.temporary() as database:
        site = Site("mysql", database)
        if kind == "raw" and limit == "wait_timeout":  # our own connections replace it

            async def work(number, access):
                await asyncio.sleep(2.5)
                await access.write(number)

            async with site.subscriber(kind, work, attempts=1) as (handler, _):
                await site.handled(App(handler, name="default", broker=site.with_options()), [1])
            assert site.sales() == [1]
            return
        await assert_fails_twice(site, kind, in_store, f"{limit}=2 s", 2.5, engine_options={"pool_pre_ping": True})


async def publish_with_a_stall(broker, seconds):
    """Publish a job and its record in a transaction of streamfw itself, which stays idle for `seconds`."""

    async def stall(message, call_next):
        answer = await call_next(message)
        await asyncio.sleep(seconds)
        return answer

    app = App(broker=broker, components=[Jobs("orders")], publish_middleware=[stall])
    async with app.running():
        return await app.publish_unique("orders", 1, "key", if_waiting="replace")


@pytest.mark.parametrize("site", ["postgres"], indirect=True)
async def test_a_publish_outlasts_a_short_idle_limit(site):
    site.sql(f"alter database \"{site.server.database}\" set idle_in_transaction_session_timeout = '300ms'")
    placed = await publish_with_a_stall(site.with_options(), 0.6)
    assert placed.how == "new"


@pytest.mark.slow
@pytest.mark.parametrize("site", ["postgres"], indirect=True)
async def test_a_publish_that_postgres_ends_is_not_rejected(site):
    site.sql(f"alter database \"{site.server.database}\" set transaction_timeout = '1s'")
    with pytest.raises(OutcomeUnknown, match="transaction_timeout=1 s"):
        await publish_with_a_stall(site.with_options(), 1.3)


@pytest.mark.mysql
@pytest.mark.slow
async def test_a_publish_that_mariadb_ends_is_not_rejected(impatient):
    server, limit = impatient
    with server.temporary() as database:
        publishing = publish_with_a_stall(Site("mysql", database).with_options(), 2.5)
        if limit == "wait_timeout":  # our own connections replace it
            await publishing
            return
        with pytest.raises(OutcomeUnknown, match=f"{limit}=2 s"):
            await publishing

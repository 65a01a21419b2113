"""A call on a caller's blocking connection creates an event loop only if something in it needs one."""

import asyncio
import sqlite3
from contextlib import ExitStack, closing, contextmanager

import psycopg
import psycopg2
import pymysql
import pytest
from django.db import connections, transaction
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from sqlalchemy.pool import NullPool

from streamfw import App, Publisher, SyncPublisher, subscriber
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Finished, Jobs
from streamfw_sqlite import SqliteBroker
from tests.services.django import alias_of

CALLERS = ["session", "scoped session", "connection", "driver", "django"]
CELLS = [
    *((site, caller) for site in ("sqlite", "postgres", "mysql") for caller in CALLERS),
    ("postgres", "psycopg2"),
    ("postgres", "cursor"),
]


@subscriber("bills")
async def bill(number: int): ...


@subscriber("billed")
async def report(finished: Finished): ...


@pytest.fixture
def loops(monkeypatch):
    """Gets an entry for each new event loop."""
    created = []
    original = asyncio.BaseEventLoop.__init__

    def counted(loop):
        created.append(type(loop))
        original(loop)

    monkeypatch.setattr(asyncio.BaseEventLoop, "__init__", counted)
    return created


def connect(site, caller):
    if site.name == "sqlite":
        return sqlite3.connect(site.server)
    if site.name == "postgresql":
        return (psycopg2 if caller == "psycopg2" else psycopg).connect(site.url)
    server = site.server
    return pymysql.connect(
        host=server.host, port=server.port, user=server.user, password=server.password, database=server.database
    )


@contextmanager
def committed(site, caller):
    """Yield a value for ``using=``, and commit its transaction."""
    engine = create_engine(site.engine_url(blocking=True), poolclass=NullPool)
    with ExitStack() as stack:
        if caller == "django":
            alias = alias_of(site.url)
            stack.callback(connections[alias].close)
            stack.enter_context(transaction.atomic(alias))
            yield connections[alias]
            return
        openers = {"session": lambda: Session(engine), "scoped session": lambda: scoped_session(sessionmaker(engine))}
        opener = (openers | {"connection": engine.connect}).get(caller, lambda: connect(site, caller))
        using = stack.enter_context(closing(opener()))
        yield using.cursor() if caller == "cursor" else using
        using.commit()


def with_tables(app):
    events = SyncApp(app, subscribe=False)
    events.publish("other", 0)
    events.close()
    return events


@pytest.mark.sampled
@pytest.mark.parametrize(("site", "caller"), CELLS, indirect=["site"])
def test_no_way_to_publish_creates_a_loop_after_the_first_use(site, caller, loops):
    orders = Publisher[int]("orders")
    events = with_tables(
        App(bill, report, name="shop", broker=site.url, publishers=[orders], components=[Jobs("bills")])
    )
    blocking = SyncPublisher(orders)
    with committed(site, caller) as using:
        # The first use may ask the broker whether this is its database, and create queues on its own connection.
        for name in ("orders", "bills"):
            events.publish(name, 0, using=using)

    loops.clear()
    with committed(site, caller) as using:
        events.publish("orders", 1, using=using)
        events.publish_many("orders", [2, 3], using=using)
        events.publish_unique("orders", 4, "four", using=using)
        events.call(orders.publish, 5, using=using)
        blocking.publish(6, using=using)
        blocking.publish_many([7, 8], using=using)
        blocking.publish_unique(9, "nine", using=using)
        events.publish_unique("orders", 10, "ten", delay=3600, using=using)
        assert events.reschedule("orders", 60, unique_key="ten", using=using)
        assert events.cancel("orders", unique_key="ten", using=using)
        job_id = events.publish(bill, 1, using=using)
        assert events.jobs.get(job_id, using=using).state == "waiting"
        assert events.jobs.cancel(job_id, using=using)
        events.jobs.publish_all(bill, [2, 3], then=report, using=using)
    assert loops == []
    assert site.waiting("orders") == list(range(10))
    assert site.waiting("bills")[-2:] == [2, 3]


@pytest.mark.parametrize("site", ["sqlite", "postgres", "mysql"], indirect=True)
def test_publish_middleware_may_wait_for_asyncio(site):
    async def pause(message, call_next):
        await asyncio.sleep(0.001)
        await call_next(message)

    orders = Publisher[int]("orders")
    events = with_tables(App(broker=site.url, publishers=[orders], publish_middleware=[pause]))
    with committed(site, "session") as session:
        events.publish("orders", 1, using=session)
        SyncPublisher(orders).publish(2, using=session)
    assert site.waiting("orders") == [1, 2]


@pytest.mark.parametrize("site", ["sqlite"], indirect=True)
def test_a_coroutine_of_the_program_gets_a_loop(site):
    async def publish(number, *, using):
        await asyncio.sleep(0.001)
        await events.app.publish("orders", number, using=using)

    events = SyncApp(App(broker=site.url))
    with committed(site, "session") as session:
        events.call(publish, 1, using=session)
    assert site.waiting("orders") == [1]


@pytest.mark.parametrize("site", ["sqlite"], indirect=True)
def test_a_broker_that_needs_a_loop_gets_one(site, loops):
    class WaitingBroker(SqliteBroker):
        needs_loop = True

    events = SyncApp(App(broker=WaitingBroker(site.url)))
    with committed(site, "session") as session:
        events.publish("orders", 1, using=session)
    assert len(loops) == 1


@pytest.mark.parametrize("site", ["sqlite"], indirect=True)
def test_an_async_session_gets_a_loop(site):
    session = AsyncSession(create_async_engine(site.engine_url(blocking=False), poolclass=NullPool))
    SyncApp(App(broker=site.url)).publish("orders", 1, using=session)
    asyncio.run(session.commit())
    assert site.waiting("orders") == [1]

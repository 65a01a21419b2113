"""Savepoints and repeated calls leave the same behind in production and under the test apps."""

import asyncio
from collections import Counter
from contextlib import ExitStack, asynccontextmanager, contextmanager, nullcontext, suppress
from typing import Annotated
from unittest.mock import MagicMock

import asyncpg
import pytest
from django.db import connections, transaction
from django.test.utils import CaptureQueriesContext
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from streamfw import App, Publisher, subscriber
from streamfw.testing import SyncTestApp, TestApp
from streamfw.unit_of_work import current_unit
from streamfw_postgres import Transaction

from .programs import EFFECTS, Program, allowed, run

on_sqlite = pytest.mark.parametrize("site", ["sqlite"], indirect=True)
ORMS = ["async session", "session", "django"]
WAYS = [
    *((way, kind) for way in ("production", "live", "memory", "blocking") for kind in ORMS),
    *((way, "async session") for way in ("begun session", "new session", "connection")),
    ("within", "django"),
    ("within", "session"),
    ("session within", "session"),
]
ENDED_BY_A_FAILED_FLUSH = ("begun session", "session within")  # the factory's own `with` block refuses to go on


async def repeat(message, call_next):
    with suppress(Exception):
        return await call_next(message)
    return await call_next(message)


def program(number, first, second):
    def effects(offset):
        return [(effect, number * 10 + offset) for effect in reversed(EFFECTS)]

    steps = [
        ("savepoint", [*effects(0), ("savepoint", effects(1), "roll back")], "release"),
        ("savepoint", [("publish", number * 10 + 2)], "roll back"),
        ("savepoint", [("savepoint", effects(3), "release"), *effects(4)], "failing flush"),
        *effects(5),
    ]
    return Program(steps, first, second)


def blocking(app, way, orm, numbers):
    options = {}
    with ExitStack() as stack:
        stack.callback(connections.close_all if orm.session is None else bool)
        if way == "within" and orm.session is None:
            stack.enter_context(transaction.atomic(orm._alias))
        elif "within" in way:
            connection = stack.enter_context(orm._maker.kw["bind"].begin())
            connection.execute(text("insert into sale values (-2)"))
            orm._maker.configure(bind=connection)

        @contextmanager
        def session_within():
            with connection.begin_nested(), Session(connection, join_transaction_mode="rollback_only") as session:
                yield session
                session.flush()

        if way == "session within":
            options["transaction"] = session_within
        with SyncTestApp(app, raise_errors=False, **options) as tb:
            for number in numbers:
                tb.publish("orders", number)
            tb.settle()
    return tb


def factory(way, orm):
    @asynccontextmanager
    async def new_session():
        async with orm._maker() as session:
            yield session
            await session.commit()

    return {
        "begun session": lambda: orm._maker.begin(),
        "new session": new_session,
        "connection": lambda: orm._maker.kw["bind"].begin(),
    }.get(way)


async def published(site, way, handler, orm, numbers):
    app = App(handler, name="default", broker=site.url, components=[orm])
    if way == "production":
        await site.handled(app, numbers)
        return site.waiting("sold")
    if way == "blocking" or "within" in way:
        tb = await asyncio.to_thread(blocking, app, way, orm, numbers)
    else:
        async with TestApp(app, live=way == "live", transaction=factory(way, orm), raise_errors=False) as tb:
            for number in numbers:
                await tb.publish("orders", number)
            await tb.settle()
    return [message.value for message in tb.published("sold")]


@pytest.mark.sampled
@on_sqlite
@pytest.mark.parametrize("repeats", [False, True])
@pytest.mark.parametrize(("way", "kind"), WAYS)
async def test_undone_work_leaves_nothing(site, way, kind, repeats):
    ends = [("return", "return"), ("raise", "raise")]
    if repeats:
        ends.append(("raise", "return"))
    if repeats and way not in ENDED_BY_A_FAILED_FLUSH:
        ends += [("failing flush", "return"), ("failing flush", "raise")]
    programs = [program(number, *end) for number, end in enumerate(ends)]
    calls = Counter()
    steps = []

    def work(number, access):
        calls[number] += 1
        if way == "connection":
            access.write = lambda sale: access.execute(f"insert into sale values ({sale})")
        return run(programs[number], calls[number], access, site.slow, steps)

    async with site.subscriber(kind, work, attempts=1, middleware=[repeat] * repeats) as (handler, [orm]):
        events = await published(site, way, handler, orm, range(len(programs)))

    kept = [effect for one in programs for effect in allowed(one, is_session=True)[0][1]]
    for effect, found in zip(EFFECTS, (site.sales(), events, steps), strict=True):
        assert sorted(found) == [number for name, number in kept if name == effect], effect
    if "within" in way and kind == "session":
        assert site.sql("select id from sale where id = -2"), "the row of the test itself"


@pytest.mark.parametrize("transactional", [True, "default"])
async def test_a_fake_gets_no_sql_and_the_failed_call_is_undone(transactional):
    fake = MagicMock(spec=AsyncSession)
    calls = iter([1, 2])
    effects = []

    @subscriber("orders", transactional=transactional, middleware=[repeat])
    async def sell(_: int, session: AsyncSession, sold: Annotated[Publisher[int], "sold"]):
        call = next(calls)
        await sold.publish(call)
        current_unit().at_commit(lambda: effects.append(call))
        assert call == 2

    async with TestApp(App(sell), transaction=lambda: nullcontext(fake)) as tb:
        await tb.publish("orders", 0)
        await tb.settle()
    assert [message.value for message in tb.published("sold")] == effects == [2]
    assert not fake.mock_calls


@on_sqlite
async def test_handlers_with_middleware_read_and_then_write_at_the_same_time(site):
    both_have_read = asyncio.Barrier(2)

    async def work(number, access):
        await access.execute("select * from sale")
        await both_have_read.wait()
        await access.write(number)

    options = {"attempts": 1, "workers": 2, "middleware": [lambda message, call_next: call_next(message)]}
    async with site.subscriber("async session", work, **options) as (handler, [orm]):
        await published(site, "memory", handler, orm, [1, 2])
    assert site.sales() == [1, 2]


@on_sqlite
async def test_django_does_not_count_the_savepoint_of_a_call(site):
    def queries(app, orm):
        with CaptureQueriesContext(connections[orm._alias]) as captured:
            blocking(app, "blocking", orm, [1])
        return [query["sql"] for query in captured]

    async with site.subscriber("django", lambda n, access: access.write(n), middleware=[repeat]) as (handler, [orm]):
        found = await asyncio.to_thread(queries, App(handler, components=[orm]), orm)
    assert found == ["BEGIN", "insert into sale values (1)", "COMMIT"]


@on_sqlite
@pytest.mark.parametrize("way", ["memory", "within"])
async def test_outer_middleware_undoes_the_call_that_followed_a_failed_flush(site, way):
    sales = iter([-1, 1, 2])

    async def work(_, access):
        sale = next(sales)
        await access.write(sale)
        await access.flush()
        assert sale == 2

    async with site.subscriber("session", work, attempts=1, middleware=[repeat, repeat]) as (handler, [orm]):
        await published(site, way, handler, orm, [0])
    assert site.sales() == [2]


@pytest.mark.postgres
async def test_the_savepoints_of_a_connection_of_asyncpg_are_followed(database):
    calls = []

    @subscriber("orders", transactional=True, middleware=[repeat])
    async def sell(order: int, db: Transaction, sold: Annotated[Publisher[int], "sold"]):
        calls.append(order)
        with suppress(KeyError):
            async with db.transaction():
                await sold.publish(0)
                raise KeyError
        await db.execute("insert into call values ($1)", len(calls))
        await sold.publish(len(calls))
        if len(calls) == 1:
            raise OSError

    @asynccontextmanager
    async def begin():
        async with pool.acquire() as connection, connection.transaction():
            yield connection

    async with asyncpg.create_pool(database.dsn, min_size=1) as pool:
        await pool.execute("create table call (number int)")
        async with TestApp(App(sell, name="default", broker=database.dsn), transaction=begin) as tb:
            await tb.publish("orders", 1)
            await tb.settle()
            assert [entry.value for entry in tb.published("sold")] == [2]
        assert await pool.fetchval("select array_agg(number) from call") == [2]

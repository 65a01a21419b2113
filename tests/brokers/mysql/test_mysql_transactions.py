"""Transactions of handlers, and publishing in those of callers."""

import asyncio
from contextlib import AsyncExitStack
from inspect import isawaitable

import asyncmy
import pymysql
import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session

from streamfw import App, Backoff, Message, subscriber
from streamfw.errors import Unsupported
from streamfw.integrations.sync import SyncApp
from streamfw_mysql import MySqlBroker, Queue, Transaction
from tests.helpers import eventually
from tests.services.django import alias_of

BODIES = "select body from streamfw_message order by id"


@pytest.mark.sampled
@pytest.mark.parametrize("form", ["lease", "rowlock"])
async def test_the_server_refuses_a_handlers_commit_because_the_transaction_is_xa(mysql, url, form):
    mysql.sql("create table effect (number int)")
    refusals = []

    @subscriber(Queue("a", form=form), transactional=True, backoff=Backoff(first=0.01, max=0.01))
    async def handle(number: int, db: Transaction):
        await db.cursor().execute("insert into effect values (%s)", [len(refusals)])
        if not refusals:
            try:
                await db.commit()
            except asyncmy.errors.Error as error:
                refusals.append(error.args[0])
                raise

    async with App(handle, name="default", broker=url).running() as app:
        await app.publish("a", 7)
        await eventually(lambda: not mysql.sql(BODIES))
    assert refusals == [1399]  # XAER_RMFAIL
    assert mysql.sql("select number from effect") == [(1,)]


@pytest.mark.sampled
@pytest.mark.parametrize("form", ["lease", "rowlock"])
@pytest.mark.parametrize("fault", ["raises", "swallows a rollback", "is killed"])
async def test_a_failed_attempt_leaves_nothing(mysql, url, form, fault):
    mysql.sql("create table effect (what varchar(9), zone varchar(9))")
    calls = []

    @subscriber(Queue("a", form=form), transactional=True, backoff=Backoff(first=0.01, max=0.01))
    async def handle(number: int, db: Transaction):
        calls.append(number)
        await db.cursor().execute("insert into effect values ('before', @@time_zone)")
        await app.publish("b", len(calls))
        if len(calls) == 1:
            if fault == "raises":
                raise OSError
            await db.cursor().execute("kill connection_id()" if fault == "is killed" else "rollback")  # as a deadlock
        await db.cursor().execute("insert into effect values ('after', @@time_zone)")

    async with App(handle, name="default", broker=url).running() as app:
        await app.publish("a", 7)
        await eventually(lambda: mysql.sql(BODIES) == [(b"2",)])
    ((zone,),) = mysql.sql("select @@time_zone")
    assert mysql.sql("select * from effect") == [("before", zone), ("after", zone)]


async def test_a_slow_handler_keeps_its_row_beyond_wait_timeout(mysql, url):
    attempts = []

    @subscriber(Queue("a", form="rowlock", lease=1), workers=2, transactional=True)
    async def handle(number: int, message: Message, db: Transaction):
        await (cursor := db.cursor()).execute("select @@wait_timeout")
        attempts.append((message.attempt, *await cursor.fetchone()))
        await asyncio.sleep(1.5)

    async with App(handle, name="default", broker=url).running() as app:
        await app.publish("a", 7)
        await eventually(lambda: not mysql.sql(BODIES))
    assert attempts == [(1, 8 * 3600)]


async def _connection(kind, mysql, stack):
    if kind == "pymysql":
        return stack.enter_context(mysql.connect(autocommit=False, sql_mode="ANSI,NO_BACKSLASH_ESCAPES"))
    if kind == "asyncmy":
        login = {name: getattr(mysql, name) for name in ("host", "port", "user", "password", "database")}
        return await stack.enter_async_context(await asyncmy.connect(**login))
    if kind.startswith("async"):
        engine = create_async_engine(mysql.url.replace("mysql:", "mysql+asyncmy:"))
        stack.push_async_callback(engine.dispose)
        return await stack.enter_async_context(async_sessionmaker(engine)() if "session" in kind else engine.connect())
    engine = create_engine(mysql.url.replace("mysql:", "mysql+pymysql:"))
    stack.callback(engine.dispose)
    return stack.enter_context(Session(engine) if kind == "session" else engine.connect())


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["pymysql", "asyncmy", "session", "connection", "async session", "async connection"])
async def test_using_publishes_with_the_commit(mysql, url, kind):
    async with AsyncExitStack() as stack, App(broker=url).running() as app:
        using = await _connection(kind, mysql, stack)
        for end in ("rollback", "commit"):
            await app.publish("a", end, using=using, key="'\\%s?é")
            assert not mysql.sql(BODIES)
            if isawaitable(result := getattr(using, end)()):
                await result
    assert mysql.sql("select body, message_key from streamfw_message") == [(b'"commit"', "'\\%s?é")]


async def test_using_django(mysql, url):
    from django.db import connections, transaction

    alias = alias_of(mysql.url)

    def view():
        connection, sync = connections[alias], SyncApp(app)
        try:
            with pytest.raises(ValueError, match="no transaction"):
                sync.publish("a", 0, using=connection)
            for number in (1, 2):
                with transaction.atomic(alias):
                    sync.publish("a", number, using=connection)
                    transaction.set_rollback(number == 1, alias)
        finally:
            connection.close()

    async with App(broker=url).running() as app:
        await asyncio.to_thread(view)
    assert mysql.sql(BODIES) == [(b"2",)]


async def test_using_refuses_what_would_not_be_atomic(mysql_server, mysql, url):
    async with App(broker=url).running() as app:
        with mysql.connect() as using, pytest.raises(ValueError, match="no transaction"):
            await app.publish("a", 1, using=using)
        with mysql.connect() as using:
            using.begin()
            with pytest.raises(pymysql.OperationalError):  # it ends the transaction, as a deadlock does
                using.cursor().execute("create table streamfw_format (id int)")
            with pytest.raises(ValueError, match="no transaction"):
                await app.publish("a", 1, using=using)
        with mysql_server.connect(autocommit=False) as using, pytest.raises(ValueError, match="another database"):
            await app.publish("a", 1, using=using)
        with pytest.raises(Unsupported, match="using=object"):
            await app.publish("a", 1, using=object())
    assert not mysql.sql(BODIES)


async def test_work_that_fails_does_not_leave_its_time_zone_to_the_next_handler(mysql, url):
    async def lost(session):
        await session.rows("select 1")
        raise LookupError

    async with MySqlBroker(url).connect() as connection:
        with pytest.raises(LookupError):
            async with connection.transaction() as unit:
                await unit.open.run(lost)
        async with connection.transaction() as unit:
            await (cursor := unit.connection.cursor()).execute("select @@time_zone")
            assert [await cursor.fetchone()] == mysql.sql("select @@time_zone")


@pytest.mark.parametrize("fault", ["deadlock", "commit"])
async def test_an_attempt_counts_although_its_row_lock_has_ended(mysql, url, fault):
    attempts = []

    @subscriber(Queue("a", form="rowlock"), transactional=True, attempts=2, backoff=Backoff(first=0.01, max=0.01))
    async def handle(number: int, message: Message, db: Transaction):
        attempts.append(message.attempt)
        if fault == "commit":
            return await db.commit()
        await db.rollback()
        raise asyncmy.errors.OperationalError(1213, "Deadlock found")

    async with App(handle, name="default", broker=url).running() as app:
        await app.publish("a", 7)
        await eventually((await app.connection().dead_letters("a.dead")).list)
    assert attempts == [1, 2]


async def test_a_publish_does_not_discard_the_rows_of_an_unbuffered_cursor(mysql, url):
    @subscriber("a", transactional=True, attempts=1)
    async def handle(number: int, db: Transaction):
        await (cursor := db.cursor(asyncmy.cursors.SSCursor)).execute("select 1 union select 2")
        while row := await cursor.fetchone():
            await app.publish("b", row[0])

    async with App(handle, name="default", broker=url).running() as app:
        await app.publish("a", 7)
        await eventually((await app.connection().dead_letters("a.dead")).list)
    ((body, headers),) = mysql.sql("select body, headers from streamfw_message")
    assert body == b"7" and b"still under way" in headers

"""Handlers in transactions of a file with one writer, and publishing in the caller's."""

import asyncio
import sqlite3
import threading
import time

import aiosqlite
import django.db
import django.db.transaction
import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from streamfw import App, Backoff, Message, SharedCommit, outside_transaction
from streamfw.broker import Subscription
from streamfw.contracts.store.transactions import Terms
from streamfw.errors import BrokerRefused, StreamError, Unsupported
from streamfw.integrations.sync import SyncApp
from streamfw.orm.django import Database
from streamfw.orm.sqlalchemy import Sessions
from streamfw.outcome import ACK, DeadLetter
from streamfw_sqlite import Transaction
from tests.helpers import eventually
from tests.services.django import alias_of

AT_ONCE = Backoff(first=0.001, max=0.001)


@pytest.fixture
def app(file):
    file.script("create table sale (id integer)")
    return App(name="default", broker=file.broker())


@pytest.fixture
def alias(file):
    return alias_of(file.url)


@pytest.mark.slow
@pytest.mark.parametrize("commit", [None, SharedCommit(4)])
@pytest.mark.parametrize("kind", ["own", "async session", "session", "django"])
async def test_writes_publishes_and_the_settlement_are_one_commit(file, app, alias, kind, commit):
    failed, sql = set(), "insert into sale values ({})"

    def fail_once(number):
        if number % 3 == 0 and number not in failed:
            failed.add(number)
            raise ValueError("not yet")
        return number

    async def own(number: int, tx: Transaction) -> int:
        await tx.execute(sql.format("?"), [number])
        await app.publish("noted", number)
        return fail_once(number)

    async def async_session(number: int, session: AsyncSession) -> int:
        await session.execute(text(sql.format(number)))
        await app.publish("noted", number)
        return fail_once(number)

    def session(number: int, session: Session) -> int:
        session.execute(text(sql.format(number)))
        return fail_once(number)

    def with_django(number: int) -> int:
        with django.db.connections[alias].cursor() as cursor:
            cursor.execute(sql.format(number))
        return fail_once(number)

    if kind == "django":
        app.add_component(Database(alias))
    handler = {"own": own, "async session": async_session, "session": session, "django": with_django}[kind]
    app.subscriber("orders", workers=4, transactional=True, commit=commit, backoff=AT_ONCE, publishes="sold")(handler)
    async with app.running():
        await app.publish_many("orders", range(12))
        await eventually(lambda: len(file.rows("select * from sale")) >= 12)
    assert sorted(file.column("select id from sale")) == list(range(12))
    assert sorted(map(int, file.bodies())) == sorted([*range(12)] * (2 if kind in ("own", "async session") else 1))


@pytest.mark.parametrize("commits", [True, False])
async def test_a_long_transaction_costs_no_other_lease(file, commits):
    async with file.broker(lease=3600).connect() as connection:
        await connection.database.write(lambda session: session.run("create table sale (id)"))
        source = await connection.open(Subscription("orders"))
        async with App(broker=file.broker()).running() as other:
            await other.publish("orders", 1)
        (delivery,) = await source.fetch(1, 1000)
        file.script("update streamfw_message set leased_until = 1")
        async with connection.transaction() as unit:
            await unit.connection.execute("insert into sale values (1)")
            assert await source.reader.table.renew([delivery]) == {delivery.id}, "it does not wait for the transaction"
            if commits:
                await unit.finish(ACK)
        assert file.column("select leased_until > 1 from streamfw_message") == [1]
        assert len(file.rows("select * from sale")) == commits


async def test_a_handler_that_would_wait_for_itself_is_told(file):
    app, errors = App(name="default", broker=file.broker(busy_timeout=3600)), []

    @app.subscriber("orders", transactional=True)
    async def ask(number: int):
        with pytest.raises(StreamError) as refusal:
            await app.request("prices", number, int, timeout=3600)
        errors.append(str(refusal.value))

    @app.subscriber("prices")
    async def price(number: int) -> int:
        return number

    async with app.running():
        for count in (1, 2):  # without and with an open inbox for replies
            await app.publish("orders", 1)
            await eventually(lambda count=count: len(errors) == count)
            assert await app.request("prices", 5, int) == 5
    assert all("only write lock" in error for error in errors)


async def test_another_broker_on_the_file_does_not_wait_for_the_handler(file):
    app, errors = App(name="default", brokers={"default": file.broker(), "db": file.broker(busy_timeout=3600)}), []

    @app.subscriber("orders", transactional=True)
    async def sell(number: int):
        with pytest.raises(StreamError) as refusal, outside_transaction():
            await app.publish("sold", number, broker="db")
        errors.append(str(refusal.value))

    async with app.running():
        await app.publish("orders", 1)
        await eventually(lambda: errors)
    assert "only write lock" in errors[0]


async def test_an_orm_that_locks_at_once_lets_earlier_writes_finish(file, alias):
    django.db.connections.settings[alias]["OPTIONS"] = {"transaction_mode": "IMMEDIATE"}
    orm = Database(alias)
    async with file.broker(busy_timeout=0.1).connect() as connection:
        write_lock, unit = connection.database.write_lock, connection.transaction()
        write_lock.writer.call(lambda: time.sleep(0.3))
        earlier = write_lock.write(lambda session: session.run("create table sale (id)"))
        unit.terms = Terms(lender=orm)
        async with unit:
            assert earlier.exception() is None
    await orm.close()


async def test_the_wait_for_the_write_lock_is_not_part_of_the_timeout(file, app):
    begun = []

    @app.subscriber("orders", transactional=True, workers=4, attempts=1, timeout=0.05)
    async def sell(number: int):
        begun.append(number)
        await asyncio.Event().wait()

    async with app.running():
        await app.publish_many("orders", range(4))
        await eventually(lambda: file.column("select count(*) from streamfw_message where headers not null") == [4])
    assert sorted(begun) == [0, 1, 2, 3]


async def test_a_function_cannot_end_or_stall_the_transaction(file, app):
    insert, errors = "insert into sale values (1)", []

    def in_a_block(db):
        with db:
            db.execute(insert)

    def with_factories(db):
        db.row_factory, db.text_factory = lambda cursor, row: {}, bytes
        return db.execute("select 1").fetchone()

    @app.subscriber("orders", transactional=True)
    async def sell(number: int, tx: Transaction):
        for function in (in_a_block, lambda db: db.executescript(insert), lambda db: next(iter(()))):
            with pytest.raises((BrokerRefused, RuntimeError)) as refusal:
                await tx.call(function)
            errors.append(str(refusal.value))
        assert await tx.call(with_factories) == {}
        assert await tx.call(lambda db: db.execute("select 'a'").fetchone()) == ("a",)
        return DeadLetter("nothing may stay")

    async with app.running():
        await app.publish("orders", 1)
        await eventually((await app.connection().dead_letters("orders.dead")).list)
    assert ["must not use commit()" in error for error in errors] == [True, True, False]
    assert file.rows("select * from sale") == []


async def test_nothing_is_written_after_sqlite_has_rolled_back(file, app):
    file.script("create unique index once on sale (id)")
    attempts = []

    @app.subscriber("orders", transactional=True, attempts=1)
    async def sell(number: int, tx: Transaction, message: Message):
        attempts.append(message.attempt)
        with pytest.raises(sqlite3.IntegrityError):
            await tx.executemany("insert or rollback into sale values (?)", [[1], [1]])
        await tx.execute("insert into sale values (2)")

    async with app.running():
        await app.publish("orders", 1)
        letters = await app.connection().dead_letters("orders.dead")
        await eventually(letters.list)
        assert "has ended" in (await letters.list())[0].headers["streamfw-error"]
    assert (file.rows("select * from sale"), attempts) == ([], [1])


async def test_a_queued_statement_is_refused_after_sqlite_has_rolled_back(file, app):
    file.script("create unique index once on sale (id)")
    url = file.url.replace("sqlite", "sqlite+aiosqlite", 1)
    engine = create_async_engine(url, connect_args={"isolation_level": None})
    app.add_component(Sessions(async_sessionmaker(engine)))

    @app.subscriber("orders", transactional=True, attempts=1)
    async def sell(number: int, session: AsyncSession):
        await session.execute(text("insert into sale values (1)"))
        statements = "insert or rollback into sale values (1)", "insert into sale values (2)"
        await asyncio.gather(*[session.execute(text(sql)) for sql in statements], return_exceptions=True)

    async with app.running():
        await app.publish("orders", 1)
        await eventually((await app.connection().dead_letters("orders.dead")).list)
    await engine.dispose()
    assert file.rows("select * from sale") == []


@pytest.mark.parametrize("kind", ["own", "async session", "stream"])
async def test_a_publish_beside_a_statement_does_not_freeze_the_process(file, app, kind):
    """The statement holds the connection's mutex, and needs the GIL to go on."""
    entered, released, sql = threading.Event(), threading.Event(), "insert into sale values (held())"

    def held():
        entered.set()
        return released.wait(60)

    async def publish_beside(statement):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(statement)
            await eventually(entered.is_set)
            tasks.create_task(app.publish("noted", 1))
            await asyncio.sleep(0.1)
            released.set()

    async def own(number: int, tx: Transaction):
        await tx.call(lambda db: db.create_function("held", 0, held))
        await publish_beside(tx.execute(sql))

    async def async_session(number: int, session: AsyncSession):
        pooled = await (await session.connection()).get_raw_connection()
        await pooled.driver_connection.create_function("held", 0, held)
        await publish_beside(session.execute(text(sql)))

    async def stream(number: int, session: AsyncSession):
        pooled = await (await session.connection()).get_raw_connection()
        await pooled.driver_connection.create_function("held", 0, held)
        rows = await session.stream(text("values (1), (2), (3), (held())"))
        await publish_beside(rows.all())
        await session.execute(text(sql))

    app.subscriber("orders", transactional=True)({"own": own, "async session": async_session, "stream": stream}[kind])
    async with app.running():
        await app.publish("orders", 7)
        await eventually(lambda: file.column("select id from sale") == [1])
    assert file.bodies() == [b"1"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["own", "async session", "stream"])
async def test_a_timeout_interrupts_an_endless_statement(file, app, kind):
    sql = "with recursive n (x) as (select 1 union all select x + 1 from n) select x from n where x < 4"

    async def own(number: int, tx: Transaction):
        await tx.fetch(sql)

    async def async_session(number: int, session: AsyncSession):
        await session.execute(text(sql))

    async def stream(number: int, session: AsyncSession):
        await (await session.stream(text(sql))).all()

    handler = {"own": own, "async session": async_session, "stream": stream}[kind]
    app.subscriber("orders", transactional=True, attempts=1, timeout=0.5)(handler)
    async with app.running():
        await app.publish("orders", 1)
        await eventually((await app.connection().dead_letters("orders.dead")).list)


async def test_an_orm_on_another_file_ends_the_start(app, tmp_path):
    engine = create_engine(f"sqlite:///{tmp_path}/other.db")
    app.add_component(Sessions(sessionmaker(engine)))

    @app.subscriber("orders", transactional=True)
    def sell(number: int, session: Session): ...

    with pytest.raises(BrokerRefused, match="another database"):
        async with app.running():
            pass
    engine.dispose()


def test_blocking_callers_publish_with_their_commit(file, app, alias):
    publish, engine = SyncApp(app).publish, create_engine(file.url)
    with file.connect() as plain, Session(engine) as session, engine.connect() as connection:
        plain.row_factory = lambda cursor, row: {}
        for number, using in enumerate((plain, session, connection)):
            publish("orders", -1, using=using)
            using.rollback()
            publish("orders", number, using=using)
            using.commit()
    engine.dispose()
    for number in (3, -1):
        with django.db.transaction.atomic(alias):
            publish("orders", number, using=django.db.connections[alias])
            django.db.transaction.set_rollback(number < 0, alias)
    with pytest.raises(ValueError, match="atomic"):
        publish("orders", -1, using=django.db.connections[alias])
    django.db.connections[alias].close()
    assert file.bodies() == [b"0", b"1", b"2", b"3"]


async def test_async_callers_publish_with_their_commit(file, app):
    engine = create_async_engine(file.url.replace("sqlite", "sqlite+aiosqlite", 1))
    async with (
        app.running(),
        aiosqlite.connect(file.path) as plain,
        AsyncSession(engine) as session,
        engine.connect() as connection,
    ):
        for number, using in enumerate((plain, session, connection)):
            await app.publish("orders", -1, using=using)
            await using.rollback()
            await app.publish("orders", number, using=using)
            await using.commit()
    await engine.dispose()
    assert await asyncio.to_thread(file.bodies) == [b"0", b"1", b"2"]


def test_a_caller_without_a_transaction_on_the_file_is_refused(file, app):
    publish = SyncApp(app).publish
    with file.connect(isolation_level=None) as db, pytest.raises(ValueError, match="no transaction is open"):
        publish("orders", 1, using=db)
    wrong = "in another database, but the message belongs in SQLite"
    with type(file)(file.path.with_name("other.db")).connect() as db, pytest.raises(ValueError, match=wrong):
        publish("orders", 1, using=db)
    with pytest.raises(Unsupported, match="a connection of sqlite3"):
        publish("orders", 1, using=object())

"""A publish that leaves its transaction is refused or gets one warning. Both name the line.

The lines with a warning end in ``# escapes``. The refusals of writes are in `test_refused_writes`.
"""

import asyncio
import inspect
import re
import sys
from contextlib import closing, contextmanager, nullcontext
from types import SimpleNamespace

import pytest
from django.db import IntegrityError as DjangoIntegrityError
from django.db import connections, transaction
from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.exc import IntegrityError
from sqlalchemy.orm import Session

from streamfw import App, outside_transaction, subscriber
from streamfw.errors import BrokerRefused
from streamfw.integrations.sync import SyncApp
from tests.services.django import alias_of

from .layered import maker_of
from .sites import Sale
from .test_joined_sessions import INSERT, on

on_purpose = pytest.mark.parametrize("block", [nullcontext, outside_transaction])


@pytest.fixture(autouse=True)
def nothing_said_yet(monkeypatch):
    monkeypatch.setattr("streamfw.orm.escapes._warned", set())


def assert_warned(caplog, function, block=nullcontext):
    lines, first = inspect.getsourcelines(function)
    marked = [f"{__file__}:{number}" for number, line in enumerate(lines, first) if line.endswith("# escapes\n")]
    places = [re.split(": ", said)[0] for said in caplog.messages if "outside_transaction()" in said]
    assert places == (marked if block is nullcontext else [])


@contextmanager
def refused_unless_meant(block, remedy="pass using="):
    refusal = pytest.raises(BrokerRefused, match=rf"^{re.escape(__file__)}:\d+: .*{remedy}.*outside_transaction\(\)")
    with refusal if block is nullcontext else nullcontext():
        yield


@on("sqlite")
@on_purpose
async def test_a_handler_publishes_to_another_broker(site, block):
    @subscriber("orders", transactional=True, attempts=1)
    async def handler(n: int):
        await app.publish("kept", n)
        with block():
            with refused_unless_meant(block, "store="):
                await asyncio.gather(app.publish_many("sold", [n], broker="other"))
            with refused_unless_meant(block, "store="):
                await app.cancel("deadlines", unique_key="a", broker="other")
        ended.append(n)

    ended = []
    app = App(handler, name="default", brokers={"default": site.with_options(), "other": "memory://"})
    await site.handled(app, [1, 2])
    assert ended == [1, 2]
    assert site.waiting("kept") == ([] if block is nullcontext else [1, 2])


@pytest.mark.sampled
@on("postgres")
@on_purpose
@pytest.mark.parametrize("caller", ["request", "plain handler"])
async def test_in_a_transaction_of_sqlalchemy(site, block, caller, caplog):
    async def request(n: int):
        async with maker() as session:
            await session.get(Sale, -1)
            await app.publish("sold", 0)
            await session.commit()
            session.add(Sale(id=n))
            await app.publish("sold", 0, using=session)
            await session.commit()
            await app.publish("sold", 0)
        with block():
            async with maker() as session:
                session.add(Sale(id=0))
                with refused_unless_meant(block):
                    await app.publish("sold", 1)
                await session.flush()
                await asyncio.gather(app.publish_unique("sold", 1, str(n)))  # escapes
                with refused_unless_meant(block):
                    await app.cancel("deadlines", unique_key="a")
            async with maker() as session:
                await asyncio.create_task(session.get(Sale, -1))  # as a dependency of FastAPI, in a copy of the context
                session.add(Sale(id=0))
                with refused_unless_meant(block):
                    await app.publish("sold", 1)
            async with maker.kw["bind"].begin() as connection:
                await connection.execute(INSERT, {"n": n + 10})
                with refused_unless_meant(block):
                    await app.publish("sold", 1)
            with Session(create_engine("sqlite://", poolclass=NullPool)) as elsewhere:
                elsewhere.add(Sale(id=0))
                await app.publish("sold", 1)  # escapes
        await app.publish("sold", 0)

    app = App(subscriber("orders")(request), name="default", broker=site.with_options())
    async with maker_of(site) as maker:
        if caller == "request":
            async with app.running():
                await request(1)
                await request(2)
        else:
            await site.handled(app, [1, 2])
    assert_warned(caplog, request, block)
    assert site.waiting("sold") == [0] * 8 + [1] * (4 if block is nullcontext else 10)
    assert "context variable" not in caplog.text


@on("postgres")
@on_purpose
async def test_in_blocking_views(site, block, caplog):
    alias = alias_of(site.url)

    def view():
        with closing(SyncApp(App(broker=site.url))) as events, closing(connections[alias]):
            with block(), maker() as session:
                session.execute(INSERT, {"n": 1})
                with refused_unless_meant(block):
                    events.publish("sold", 1)
            with block(), transaction.atomic(alias):
                connections[alias].cursor().execute("insert into sale values (2)")
                with refused_unless_meant(block):
                    events.publish("sold", 2)
                events.publish("sold", 3, using=connections[alias])
                transaction.on_commit(lambda: events.publish("sold", 4), alias)
            with transaction.atomic(alias):
                connections[alias].cursor().execute("select * from sale")
                events.publish("sold", 5)

    async with maker_of(site, blocking=True) as maker:
        await asyncio.to_thread(view)
    assert_warned(caplog, view, block)
    assert site.waiting("sold") == ([3, 4, 5] if block is nullcontext else [1, 2, 3, 4, 5])


@on("sqlite")
@pytest.mark.slow
async def test_sqlite_names_the_callers_own_lock(site):
    app = App(broker=site.with_options(busy_timeout=1))
    async with app.running(), maker_of(site) as maker, maker() as session:
        await session.execute(INSERT, {"n": 1})
        with outside_transaction(), pytest.raises(Exception, match="pass it as using="):
            await asyncio.gather(app.publish("sold", 1))  # Another task waits, because the lock may be released.


@on("sqlite")
@on_purpose
async def test_a_publish_does_not_wait_for_its_callers_lock(site, block):
    alias = alias_of(site.url)

    def refused():
        return pytest.raises(BrokerRefused, match=r"(?m)one write lock.*pass using=.*after the commit$")

    def view():
        with closing(SyncApp(App(broker=site.with_options(busy_timeout=1)))) as events, closing(connections[alias]):
            events.publish("sold", 1)
            with maker() as session:
                session.execute(INSERT, {"n": 1})
                with block(), refused():
                    events.publish("sold", 2)
                session.commit()
                with pytest.raises(IntegrityError):
                    session.execute(INSERT, {"n": 1})
                with block(), refused():
                    events.publish("sold", 2)
            with maker() as session, outside_transaction():
                with session.begin_nested():  # The driver commits at its end.
                    session.execute(INSERT, {"n": 3})
                events.publish("sold", 3)
            with transaction.atomic(alias):
                connections[alias].cursor().execute("insert into sale values (2)")
                with block(), refused():
                    events.publish("sold", 2)

    async with maker_of(site, blocking=True) as maker:
        await asyncio.to_thread(view)
    assert site.waiting("sold") == [1, 3]


@on("sqlite")
async def test_the_lock_of_the_store_does_not_hinder_a_publish_to_the_broker(site):
    app = App(brokers={"default": "memory://", "db": site.url}, store="db")
    async with app.running(), maker_of(site) as maker, maker() as session:
        await session.execute(INSERT, {"n": 1})
        with outside_transaction():
            await app.publish("sold", 1)


@on("postgres")
async def test_a_write_that_has_failed_or_changes_nothing_does_not_count(site, caplog):
    alias = alias_of(site.url)

    def view():
        with closing(SyncApp(App(broker=site.url))) as events, closing(connections[alias]):
            with maker.begin() as session:
                session.add(Sale(id=1))
            with maker() as session:
                sale = session.get(Sale, 1)
                sale.id = sale.id
                events.publish("sold", 1)
                with session.begin_nested() as savepoint:
                    session.execute(INSERT, {"n": 2})
                    savepoint.rollback()
                events.publish("sold", 2)
                with pytest.raises(IntegrityError):
                    session.execute(INSERT, {"n": 1})
                events.publish("sold", 3)
            with maker() as session:
                session.execute(INSERT, {"n": 2})
                with pytest.raises(IntegrityError), session.begin_nested():
                    session.execute(INSERT, {"n": 1})
                with refused_unless_meant(nullcontext):
                    events.publish("sold", 0)
                with pytest.raises(IntegrityError):
                    session.execute(INSERT, {"n": 1})
                events.publish("sold", 4)  # escapes
            with transaction.atomic(alias):
                with pytest.raises(DjangoIntegrityError):
                    connections[alias].cursor().execute("insert into sale values (1)")
                events.publish("sold", 5)
            with transaction.atomic(alias):
                connections[alias].cursor().execute("insert into sale values (2)")
                with pytest.raises(DjangoIntegrityError):
                    connections[alias].cursor().execute("insert into sale values (1)")
                events.publish("sold", 6)  # escapes

    async with maker_of(site, blocking=True) as maker:
        await asyncio.to_thread(view)
    assert_warned(caplog, view)
    assert site.waiting("sold") == [1, 2, 3, 4, 5, 6]


@on("postgres")
async def test_a_session_does_not_hide_the_writes_of_its_connection(site, caplog):
    async def request():
        async with maker.kw["bind"].begin() as connection:
            await connection.execute(INSERT, {"n": 1})
            async with maker(bind=connection) as session:
                await session.get(Sale, 1)
            await app.publish("sold", 1)  # escapes
            await connection.execute(INSERT, {"n": 2})
            with refused_unless_meant(nullcontext):
                await app.publish("sold", 2)

    async with App(broker=site.url).running() as app, maker_of(site) as maker:
        await request()
    assert_warned(caplog, request)


@on("postgres")
async def test_the_close_of_a_session_that_controls_its_connection(site):
    async with App(broker=site.url).running() as app, maker_of(site) as maker, maker.kw["bind"].connect() as connection:
        session = maker(bind=connection)
        await session.commit()
        await app.publish("sold", 1, using=session)
        with pytest.raises(BrokerRefused, match="closed without commit"):
            await session.close()
        await session.commit()
        await app.publish("sold", 2, using=session)
        await connection.commit()
        await session.close()
    assert site.waiting("sold") == [2]


@on("postgres")
async def test_a_close_under_autocommit_discards_nothing(site, caplog):
    async with App(broker=site.url).running() as app, maker_of(site) as maker:
        engine = maker.kw["bind"].execution_options(isolation_level="AUTOCOMMIT")
        for scope in (maker(bind=engine), engine.connect()):
            async with scope as caller:
                with pytest.raises(ValueError, match="no transaction is open"):
                    await app.publish("sold", 1, using=caller)
    assert caplog.messages == []


@on("sqlite")
async def test_a_close_keeps_the_error_that_pyramid_has_handled(site, monkeypatch, caplog):
    request = SimpleNamespace(exception=LookupError())
    monkeypatch.setitem(sys.modules, "pyramid.threadlocal", SimpleNamespace(get_current_request=lambda: request))
    async with App(broker=site.url).running() as app, maker_of(site) as maker, maker() as session:
        await session.commit()
        await app.publish("sold", 1, using=session)
    assert "closed without commit" in caplog.text


@on("postgres")
async def test_the_listeners_pass_over_a_statement_that_is_no_text(site):
    App().build()
    async with maker_of(site, blocking=True) as maker:
        with maker.kw["bind"].connect() as connection:
            assert connection.exec_driver_sql(b"select 1").scalar() == 1


@on("sqlite")
async def test_a_loop_may_commit_each_row_and_then_publish_its_id(site, caplog):
    async with App(broker="memory://").running() as app, maker_of(site, blocking=True) as maker:
        with maker() as session:
            for n in range(3):
                session.add(sale := Sale(id=n))
                session.commit()
                await app.publish("sold", sale.id)  # reading the id begins the next transaction
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(app.publish("sold", sale.id))
                session.add(Sale(id=3))
    assert caplog.messages == []


@on("postgres", "mysql")
async def test_a_handlers_other_connection_gets_only_its_own_statements(site):
    sent = []

    @subscriber("orders", transactional=True, attempts=1)
    async def handler(n: int):
        with maker() as session:
            driver = session.connection().connection.driver_connection
            make_cursor = driver.cursor
            driver.cursor = lambda: sent.append("cursor") or make_cursor()
            sent.append(session.scalar(text("select abs(0)")))

    async with maker_of(site, blocking=True) as maker:
        await site.handled(App(handler, name="default", broker=site.with_options()), [1])
    assert sent == ["cursor", 0]


@on("sqlite")
async def test_a_session_may_leave_the_commit_to_the_owner_of_its_connection(site, caplog):
    async with App(broker=site.url).running() as app, maker_of(site) as maker, maker.kw["bind"].begin() as connection:
        async with maker(bind=connection) as session:
            await app.publish("sold", 1, using=session)
        assert caplog.messages == []
    assert site.waiting("sold") == [1]

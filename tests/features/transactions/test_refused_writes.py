"""A write to the handler's database that goes past its transaction is refused, and fails the attempt."""

import asyncio
from contextlib import closing, suppress
from typing import Annotated

import pytest
from asgiref.sync import async_to_sync, sync_to_async
from django.db import connections, transaction
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session, sessionmaker
from sqlalchemy.pool import StaticPool

from streamfw import App, SharedCommit, current_transaction, outside_transaction, subscriber
from streamfw.errors import BrokerRefused
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs
from streamfw.orm.databases import keys_of_address
from streamfw.orm.django import Database
from streamfw.orm.escapes import is_write_or_call
from streamfw.orm.sqlalchemy import Sessions
from streamfw.orm.sqlalchemy_escapes import keys_of_engine
from streamfw.outcome import Drop
from streamfw.testing import TestApp
from streamfw.unit_of_work import after_commit
from tests.services.django import alias_of

from .layered import maker_of
from .sites import Sale, Site
from .test_joined_sessions import INSERT, on

ONCE = {"transactional": True, "attempts": 1}
everywhere = on("sqlite", "postgres", "mysql")


@pytest.fixture(autouse=True)
def without_warnings(monkeypatch):
    monkeypatch.setattr("streamfw.orm.escapes.Warnings.are_on", True)  # for the next test
    monkeypatch.setenv("STREAMFW_TRANSACTION_WARNINGS", "false")
    monkeypatch.setenv("STREAMFW_NAME", "default")


class Caught(list):
    """Swallows refusals like a careless handler, and keeps their texts."""

    def __enter__(self):
        pass

    def __exit__(self, kind, error, traceback):
        if isinstance(error, BrokerRefused):
            self.append(str(error))
        return isinstance(error, BrokerRefused)

    def assert_refused(self, count):
        assert len(self) == count
        for said in self:
            assert said.startswith(f"{__file__}:")
            assert "outside_transaction()" in said
            is_for_django = "For Django" in said or "atomic()" in said
            assert ("join=True" in said and "using=" in said) != is_for_django


def django_write(alias, number):
    with closing(connections[alias]) as connection, connection.cursor() as cursor:
        cursor.execute(f"insert into sale values ({number})")


@pytest.mark.sampled
@everywhere
@pytest.mark.parametrize("kind", ["raw", "async session", "session", "django"])
async def test_a_session_of_the_service_may_only_read(site, kind):
    caught, counts = Caught(), []

    async def work(n, access):
        await access.write(n)
        with maker() as session:
            counts.append(session.scalar(text("select count(*) from sale")))
        with caught, maker.begin() as session:
            session.add(Sale(id=10))

    async with maker_of(site, blocking=True) as maker, site.subscriber(kind, work, **ONCE) as (handler, components):
        await site.handled(App(handler, broker=site.with_options(), components=components), [1])
    caught.assert_refused(1)
    assert (counts, site.sales(), site.waiting("orders.dead")) == ([1], [], [1])


@on("sqlite")
async def test_a_session_from_a_provider(site):
    from fast_depends import Depends

    async def new_session():
        async with maker() as session:
            yield session

    @subscriber("orders", **ONCE)
    async def handler(n: int, session: Annotated[AsyncSession, Depends(new_session, cast=False)]):
        if n == 1:
            await session.get(Sale, -1)
            return
        with suppress(BrokerRefused):
            await session.execute(INSERT, {"n": n})
            await session.commit()
        raise Drop

    async with maker_of(site) as maker:
        app = App(handler, broker=site.with_options())
        assert app.build().warnings == []
        await site.handled(app, [1, 2])
    assert (site.sales(), site.waiting("orders.dead")) == ([], [2])


@on("postgres", "mysql")
async def test_a_procedure(site):
    body = (
        "language sql as 'insert into sale values (5)'" if site.name == "postgresql" else "insert into sale values (5)"
    )
    site.sql(f"create procedure book() {body}")

    @subscriber("orders", **ONCE)
    async def handler(n: int):
        async with maker.begin() as session:
            await session.execute(text("call book()"))

    async with maker_of(site) as maker:
        await site.handled(App(handler, broker=site.with_options()), [1])
    assert (site.sales(), site.waiting("orders.dead")) == ([], [1])


@everywhere
async def test_publishes_and_cancellations(site):
    caught, jobs, second = Caught(), Jobs("reports"), App(broker=site.with_options())

    @subscriber("orders", **ONCE)
    async def handler(n: int, own: AsyncSession):
        await app.publish("kept", n)
        await app.publish("kept", n, using=own)
        await second.publish("kept", n, using=current_transaction())
        await second.cancel("deadlines", unique_key="a", using=current_transaction())
        await jobs.cancel("a", using=own)
        if n == 1:
            return
        async with maker() as session:
            for call in (
                lambda: app.publish("sold", n, using=session),
                lambda: second.publish("sold", n),
                lambda: second.publish_many("sold", [n]),
                lambda: second.publish_unique("sold", n, "a"),
                lambda: second.cancel("deadlines", unique_key="a"),
                lambda: app.reschedule("deadlines", 1, unique_key="a"),
                lambda: jobs.cancel("b", using=session),
            ):
                await session.get(Sale, -1)
                with caught:
                    await call()

    async with maker_of(site) as maker, second.running():
        app = App(handler, broker=site.with_options(), components=[Sessions(maker), jobs])
        await site.handled(app, [1, 2])
    caught.assert_refused(7)
    assert (site.waiting("kept"), site.waiting("sold"), site.waiting("orders.dead")) == ([1, 1, 1], [], [2])


@on("sqlite")
async def test_a_second_app_is_refused_as_a_write_only_where_its_message_would_wait_in_the_database(site):
    caught, second = Caught(), App(broker="memory://", brokers={"db": site.url}, store="db")

    @subscriber("orders", **ONCE)
    async def handler(n: int):
        with pytest.raises(BrokerRefused, match="even if the handler fails") if n == 1 else caught:
            await second.publish("sold", n, delay=0 if n == 1 else 3600)
        ended.append(n)

    ended = []
    async with second.running():
        await site.handled(App(handler, broker=site.with_options()), [1, 2])
    caught.assert_refused(1)
    assert ended == site.waiting("orders.dead") == [1, 2]


@everywhere
async def test_another_database_is_free(site, tmp_path):
    other = Site("sqlite", tmp_path / "other.db")
    alias, second = alias_of(other.url), App(broker=other.url)

    @subscriber("orders", **ONCE)
    async def handler(n: int):
        async with maker.begin() as session:
            session.add(Sale(id=1))
            await session.flush()
            await second.publish("sold", 1, using=session)
        with outside_transaction():
            await second.publish("sold", 2)
        await sync_to_async(django_write)(alias, 2)

    async with maker_of(other) as maker, second.running():
        await site.handled(App(handler, broker=site.with_options()), [1])
    assert (other.sales(), other.waiting("sold"), site.waiting("orders.dead")) == ([1, 2], [1, 2], [])


@pytest.mark.sampled
@on("postgres", "mysql")
@pytest.mark.parametrize("commit", [None, SharedCommit(10, within=60)])
async def test_steps_and_tasks_that_outlive_their_handler_are_free(site, commit):
    tasks, second_has_begun = [], asyncio.Event()

    async def write(number):
        async with maker.begin() as session:
            session.add(Sale(id=number))

    async def write_later(number):
        await second_has_begun.wait()
        await write(number)

    @subscriber("orders", **ONCE, commit=commit)
    async def handler(n: int):
        if not tasks:
            tasks.append(asyncio.create_task(write_later(10)))
            await after_commit(lambda: write(11))
        else:
            second_has_begun.set()
            await tasks[0]

    async with maker_of(site) as maker:
        await site.handled(App(handler, broker=site.with_options()), [1, 2])
    assert (site.sales(), site.waiting("orders.dead")) == ([10, 11], [])


@everywhere
async def test_django_in_an_async_handler(site):
    caught, alias = Caught(), alias_of(site.url)

    @subscriber("orders", **ONCE)
    async def handler(n: int):
        with caught:
            await sync_to_async(django_write)(alias, n)  # as `acreate` does

    await site.handled(App(handler, broker=site.with_options()), [1])
    caught.assert_refused(1)
    assert "write a `def` handler" in caught[0]
    assert (site.sales(), site.waiting("orders.dead")) == ([], [1])


@everywhere
async def test_a_second_alias_of_django(site):
    caught, own, other = Caught(), alias_of(site.url), alias_of(site.url)

    @subscriber("orders", **ONCE)
    def handler(n: int):
        with caught:
            django_write(other, n)
        with caught, closing(connections[other]), transaction.atomic(other):
            SyncApp(app).publish("sold", n, using=connections[other])

    app = App(handler, broker=site.with_options(), components=[Database(own)])
    await site.handled(app, [1])
    caught.assert_refused(2)
    assert all(f"covers only the alias {own!r}" in said for said in caught)
    assert (site.sales(), site.waiting("sold"), site.waiting("orders.dead")) == ([], [], [1])


@everywhere
async def test_an_audit_row_of_django_survives_the_rollback(site):
    caught, alias, used = Caught(), alias_of(site.url), []

    def write(number):
        with connections[alias].cursor() as cursor:
            cursor.execute(f"insert into sale values ({number})")

    @subscriber("orders", **ONCE)
    def handler(n: int):
        write(n)
        with caught, outside_transaction(), outside_transaction():
            used.append(connections[alias])
            write(n + 10)
        write(n + 20)
        if n == 1:
            raise LookupError

    await site.handled(App(handler, broker=site.with_options(), components=[Database(alias)]), [1, 2])
    assert [connection.connection for connection in used] == [None, None]
    if site.name == "sqlite":
        assert ["SQLite has one write lock" in said for said in caught] == [True, True]
    assert site.sales() == ([2, 22] if site.name == "sqlite" else [2, 11, 12, 22])


@pytest.mark.sampled
@on("postgres")
@pytest.mark.parametrize("way", ["kept connection", "async code"])
async def test_django_cannot_commit_apart_on_the_connection_of_the_handler(site, way):
    caught, alias = Caught(), alias_of(site.url)

    def write(connection):
        connection.cursor().execute("insert into sale values (1)")

    async def audit():
        with outside_transaction():
            await sync_to_async(lambda: write(connections[alias]))()

    @subscriber("orders", **ONCE)
    def handler(n: int):
        connection = connections[alias]
        with caught:
            if way == "async code":
                async_to_sync(audit)()
            else:
                with outside_transaction():
                    write(connection)

    await site.handled(App(handler, broker=site.with_options(), components=[Database(alias)]), [1])
    assert ["take the connection or cursor inside the block" in said for said in caught] == [True]
    assert (site.sales(), site.waiting("orders.dead")) == ([], [1])


@on("sqlite")
@pytest.mark.parametrize("known_by", ["engine", "url"])
async def test_in_a_test_app(site, known_by):
    caught = Caught()
    engine = create_engine(
        site.url if known_by == "url" else "sqlite://", poolclass=StaticPool, connect_args={"check_same_thread": False}
    )
    maker = sessionmaker(engine)

    def service(n: int):
        with caught, maker.begin() as session:
            session.execute(INSERT, {"n": n})

    def with_session(n: int, own: Session):
        service(n)

    async def without_session(n: int):
        await asyncio.to_thread(service, n)

    if known_by == "url":
        app = App(
            subscriber("orders", **ONCE)(without_session), broker="memory://", brokers={"db": site.url}, store="db"
        )
    else:
        app = App(subscriber("orders", **ONCE)(with_session), broker=site.url, components=[Sessions(maker)])
    async with TestApp(app) as test:
        await test.publish("orders", 1)
        with pytest.raises(BrokerRefused):
            await test.settle()
    engine.dispose()
    caught.assert_refused(1)


@pytest.mark.parametrize(
    ("url", "is_same"),
    [
        ("postgresql+psycopg://other:secret@LOCALHOST/shop", True),
        ("postgresql+asyncpg://127.0.0.1:5432/shop", True),
        ("postgresql+psycopg://[::1]/shop", True),
        ("postgresql+psycopg:///shop?host=/var/run/postgresql", True),
        ("postgresql+psycopg:///shop?host=standby:5432&host=db:5433", True),
        ("postgresql+psycopg://db/shop", False),
        ("postgresql+psycopg://localhost:5433/shop", False),
        ("postgresql+psycopg://localhost/audit", False),
        ("postgresql+psycopg:///shop?service=audit", False),
        ("postgresql+psycopg://", False),
        ("mysql+pymysql://localhost:5432/shop", False),
    ],
)
def test_the_same_database_has_the_same_host_port_and_name(url, is_same, monkeypatch):
    for name in "PGHOST", "PGPORT":
        monkeypatch.delenv(name, raising=False)
    handlers = keys_of_address("postgres://db:5433,localhost:5432/shop?schema=streamfw")
    assert bool(handlers & keys_of_engine(create_engine(url))) is is_same


def test_the_same_file_may_have_several_names(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "link.db").symlink_to("shop.db")
    handlers = keys_of_address(f"sqlite:///{tmp_path}/shop.db")
    same = ["shop.db", "link.db", "file:shop.db?uri=true"]
    names = [*same, "other.db", ":memory:", "file:shop.db?mode=memory&uri=true"]
    engines = {name: create_engine(f"sqlite:///{name}", poolclass=StaticPool) for name in names}
    assert [name for name in names if handlers & keys_of_engine(engines[name])] == same


def test_which_statements_are_refused():
    long_list = "(1), " * 10_000
    writes = [
        "/* x */ CALL book()",
        "set x = 1; delete from a",
        f"with b as (values {long_list}) insert into a table b",
    ]
    reads = ["select 1;", "select 'a; delete from b'", "explain delete from a;", "with b as (select 1) table b"]
    reads += ["select * from a for update;", "select caller from a"]
    assert [sql for sql in writes + reads if is_write_or_call(sql)] == writes

"""Chained commits through each ORM, for a message in the database's own queue and for one of another broker."""

import asyncio
import inspect
from contextlib import asynccontextmanager, suppress

import asyncpg
import psycopg
import pytest
from django.db import connections
from django.db import transaction as django_transaction
from sqlalchemy import URL, NullPool, create_engine, event, text
from sqlalchemy.exc import DBAPIError, ResourceClosedError
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from streamfw import App, subscriber
from streamfw.inbox import Inbox
from streamfw.orm.base import Orm
from streamfw.orm.django import Database
from streamfw.orm.joining.hooks import install_hooks
from streamfw.orm.sqlalchemy import Sessions
from streamfw_postgres import Transaction
from streamfw_postgres.store import transaction
from streamfw_postgres.store.psycopg import PsycopgLink
from tests.helpers import PATIENCE, eventually, pumps_of
from tests.services.django import alias_of

from .conftest import AT_ONCE

pytestmark = pytest.mark.usefixtures("endless_chains")

SESSIONS = ["asyncpg", "async psycopg", "psycopg"]
ORMS = [*SESSIONS, "django"]
SOURCES = ["own queue", "other broker"]
ENGINE_EVENTS = ["checkout", "checkin", "reset", "engine_connect", "begin", "commit"]
COUNT = 12


class Service:
    """A subscriber whose handler inserts its number, and then runs the statements that `plan` returns for it."""

    def __init__(self, shop, orm, source="own queue", plan=lambda n: [], **engine_options):
        self.shop = shop
        self.orm = orm
        self.broker = "default" if source == "own queue" else "other"
        self.plan = plan
        self.calls = []
        self.values = []  # the first value of each statement that has rows
        self.engine = None
        self.components = []
        server = shop.database
        login = server.user, server.password, server.host, server.port, server.database
        url = URL.create(f"postgresql+{orm.removeprefix('async ')}", *login)
        if orm == "django":
            self.alias = alias_of(shop.database.dsn)
            self.components.append(Database(self.alias))
        elif orm == "psycopg":
            self.engine = self.sync_engine = create_engine(url, **engine_options)
            self.maker = self.session_class = sessionmaker(self.engine)
        elif orm != "plain":
            self.engine = create_async_engine(url, **engine_options)
            self.sync_engine = self.engine.sync_engine
            self.session_class = type("OwnSession", (Session,), {})
            self.maker = async_sessionmaker(self.engine, sync_session_class=self.session_class)
        if self.engine is not None:
            self.components.append(Sessions(self.maker))

    def statements(self, n):
        self.calls.append(n)
        return [f"insert into sale (n) values ({n})", *self.plan(n)]

    def in_session(self, session, n):
        for statement in self.statements(n):
            if callable(statement):
                statement(session)
            elif (result := session.execute(text(statement))).returns_rows:
                self.values.append(result.scalar())

    def handler(self):
        async def plain(n: int, db: Transaction):
            for statement in self.statements(n):
                await db.execute(statement)

        async def with_async_session(n: int, session: AsyncSession):
            await session.run_sync(self.in_session, n)

        def with_session(n: int, session: Session):
            self.in_session(session, n)

        def with_django(n: int):
            with connections[self.alias].cursor() as cursor:
                for statement in self.statements(n):
                    if callable(statement):
                        statement(None)
                        continue
                    cursor.execute(statement)
                    if cursor.description:
                        self.values.append(cursor.fetchone()[0])

        return {"plain": plain, "psycopg": with_session, "django": with_django}.get(self.orm, with_async_session)

    @asynccontextmanager
    async def running(self, **options):
        """Yield when the subscriber has begun to work off a backlog that it has fetched whole."""
        options = {"attempts": 1, "prefetch": 50, "backoff": AT_ONCE, "middleware": [Inbox()], **options}
        sell = subscriber("orders", broker=self.broker, transactional="default", **options)(self.handler())
        brokers = {"default": self.shop.database.dsn, "other": "memory://"}
        self.app = App(sell, name="default", brokers=brokers, components=self.components)
        try:
            async with self.app.running():
                self.pump = pumps_of(self.app)[0]
                await self.app.publish_many("orders", range(COUNT), broker=self.broker)
                yield
        finally:
            if self.engine is not None and inspect.isawaitable(disposal := self.engine.dispose()):
                await disposal

    async def work_off(self, acked=COUNT, **options):
        async with self.running(**options):
            await eventually(lambda: self.pump.counters.acked == acked)


@pytest.fixture
def loans(monkeypatch):
    """The connections that the ORM was asked for. The first one only checks the database at the start."""
    lent = []
    lend = Orm.lend

    async def counting(self, *args):
        lent.append(await lend(self, *args))
        return lent[-1]

    monkeypatch.setattr(Orm, "lend", counting)
    return lent


@pytest.mark.sampled
@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("orm", ORMS)
async def test_a_backlog_needs_one_loan_and_a_commit_for_each_message(shop, loans, orm, source):
    install_hooks()  # as another engine with `join=True` would
    await Service(shop, orm, source).work_off()
    assert (await shop.sales(), await shop.commits()) == (list(range(COUNT)), [1] * COUNT)
    assert (len(loans), len(await shop.marks())) == (2, COUNT)


@pytest.mark.sampled
@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("orm", ["plain", *ORMS])
async def test_a_failure_in_a_chain_concerns_only_its_message(shop, orm, source):
    await shop.sql.execute("alter table sale add unique (n) deferrable initially deferred")
    mistakes = {
        2: ["insert into sale (n) values (2)"],  # fails at the commit
        5: ["select 1 / 0"],
        8: ["rollback", "insert into sale (n) values (-1)"],
    }
    service = Service(shop, orm, source, lambda n: mistakes.get(n, []))
    await service.work_off(acked=COUNT - len(mistakes))
    assert await shop.sales() == [n for n in range(COUNT) if n not in mistakes]
    assert (service.calls, len(await shop.marks())) == (list(range(COUNT)), COUNT - len(mistakes))


@pytest.mark.sampled
@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("orm", ["plain", *ORMS])
@pytest.mark.parametrize(("place", "repeats"), [(0, 1), (1, 0)], ids=["before the commit", "after it"])
async def test_a_cancel_in_a_chain_fails_only_an_uncommitted_message(shop, monkeypatch, orm, source, place, repeats):
    run_script = transaction.run_script
    cancels = ["select pg_cancel_backend(pg_backend_pid()), pg_sleep(60)"]

    def cancelled_once(link, script, prepared):
        if ";commit;begin" in script[0] and cancels:
            script.insert(place, cancels.pop())
        return run_script(link, script, prepared)

    monkeypatch.setattr(transaction, "run_script", cancelled_once)
    service = Service(shop, orm, source)
    # A commit in doubt counts as a lost connection. If it has removed the message, nothing is left to acknowledge.
    await service.work_off(acked=COUNT - (source == "own queue" and not repeats), attempts=1 + repeats)
    assert (sorted(await shop.sales()), len(service.calls), cancels) == (list(range(COUNT)), COUNT + repeats, [])


@pytest.mark.sampled
@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("orm", ORMS)
async def test_a_transaction_that_no_handler_takes_stores_nothing(shop, monkeypatch, orm, source):
    run_script = transaction.run_script

    def pausing(link, script, prepared):
        if ";commit;begin" in script[0] and service.calls[-1] == 3:
            service.pump.control.hold()
        return run_script(link, script, prepared)

    async def is_open():
        idle = "datname = current_database() and state ^@ 'idle in transaction'"
        return await shop.sql.fetchval(f"select exists (select from pg_stat_activity where {idle})")

    async def has_ended():
        return not await is_open() and (service.engine is None or not service.sync_engine.pool.checkedout())

    monkeypatch.setattr(transaction, "run_script", pausing)
    service = Service(shop, orm, source)
    async with service.running():
        await eventually(lambda: service.pump.counters.acked == 4)
        await eventually(has_ended)
    assert (await shop.sales(), len(await shop.marks())) == ([0, 1, 2, 3], 4)
    if source == "own queue":
        assert await shop.waiting("orders") == list(range(4, COUNT))


@pytest.mark.sampled
@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("orm", ORMS)
async def test_a_handler_has_the_settings_of_its_session(shop, orm, source):
    def plan(n):
        if n == 0:
            return ["set lock_timeout = '7s'", "set local work_mem = '9MB'"]
        return ["select current_setting('lock_timeout') || (current_setting('work_mem') = '9MB')"]

    service = Service(shop, orm, source, plan)
    await service.work_off()
    assert service.values == ["7sfalse"] * (COUNT - 1)


@pytest.mark.sampled
@pytest.mark.parametrize("orm", SESSIONS)
@pytest.mark.parametrize(("level", "loan_count"), [("REPEATABLE READ", 2), ("SERIALIZABLE", 1 + COUNT)])
async def test_each_transaction_has_the_level_of_the_engine(shop, loans, orm, level, loan_count):
    service = Service(shop, orm, plan=lambda n: ["show transaction_isolation"], isolation_level=level)
    await service.work_off()
    assert (service.values, len(loans)) == ([level.lower()] * COUNT, loan_count)


@pytest.mark.sampled
@pytest.mark.parametrize("orm", SESSIONS)
async def test_a_session_that_was_kept_cannot_reach_the_next_transaction(shop, loans, orm):
    sessions = []

    def use_earlier_sessions(session):
        for earlier in sessions:
            assert earlier is not session
            with pytest.raises(ResourceClosedError):
                earlier.execute(text("insert into sale (n) values (-1)"))
        sessions.append(session)

    await Service(shop, orm, plan=lambda n: [use_earlier_sessions]).work_off()
    assert (await shop.sales(), len(loans)) == (list(range(COUNT)), 2)


@pytest.mark.sampled
@pytest.mark.parametrize("orm", ["asyncpg", "psycopg"])
@pytest.mark.parametrize("name", [*ENGINE_EVENTS, "after_commit", "after_transaction_end"])
async def test_a_listener_of_the_program_hears_of_each_message(shop, loans, orm, name):
    heard = set()
    service = Service(shop, orm)
    target = service.session_class if name.startswith("after") else service.sync_engine
    event.listen(target, name, lambda *_: heard.add(len(service.calls)))
    await service.work_off()
    assert len(loans) == 1 + COUNT
    assert heard >= set(range(1, COUNT))


@pytest.mark.sampled
@pytest.mark.parametrize("options", [{"poolclass": NullPool}, {"pool_size": 1, "max_overflow": 0}])
@pytest.mark.parametrize("orm", ["asyncpg", "psycopg"])
async def test_a_pool_without_a_spare_connection_gets_each_one_back(shop, loans, orm, options):
    await Service(shop, orm, **options).work_off()
    assert len(loans) == 1 + COUNT


@pytest.mark.sampled
@pytest.mark.parametrize("orm", ["plain", *ORMS])
async def test_a_chain_ends_in_time(shop, monkeypatch, orm):
    """Postgres counts a session's writes, and so starts autovacuum, only when that is idle."""
    monkeypatch.setattr(transaction, "MAX_CHAIN_SECONDS", 0)
    monkeypatch.setattr(transaction, "offer_chained", None)
    await Service(shop, orm).work_off()
    assert await shop.sales() == list(range(COUNT))


@pytest.mark.sampled
@pytest.mark.parametrize("fails", [True, False])
async def test_a_cursor_of_django_that_is_closed_late_harms_no_other_message(shop, fails):
    open_cursors = []

    def leave_a_cursor_open(_):
        while open_cursors:
            open_cursors.pop().close()  # as the garbage collector does for a half-read `iterator()`
        if service.calls[-1] % 3 == 0:
            open_cursors.append(connections[service.alias].chunked_cursor())
            open_cursors[-1].execute("select 1")
            assert not fails

    service = Service(shop, "django", plan=lambda n: [leave_a_cursor_open])
    good = [n for n in range(COUNT) if n % 3 or not fails]
    await service.work_off(acked=len(good))
    assert await shop.sales() == good


async def test_a_finalizer_in_the_event_loop_may_take_the_lock_of_psycopg(shop):
    with psycopg.connect(shop.database.dsn) as driver:
        await shop.sql.execute("select pg_advisory_lock(1)")
        script = asyncio.create_task(PsycopgLink(driver).execute("select pg_advisory_lock(1)"))
        await eventually(lambda: shop.sql.fetchval("select pg_blocking_pids($1)", driver.info.backend_pid))
        with psycopg.connect(shop.database.dsn) as other:  # from here on, the event loop gets no turn
            other.execute("select pg_cancel_backend(%s)", [driver.info.backend_pid])
        assert driver.lock.acquire(timeout=PATIENCE)
        driver.lock.release()
        with pytest.raises(asyncpg.QueryCanceledError):
            await script


@pytest.mark.sampled
@pytest.mark.parametrize("form", ["lease", "rowlock", "advisory"])
async def test_a_connection_that_asyncpg_has_aborted_frees_its_slot(shop, form):
    """asyncpg skips its cleanup if the server's last error and the end of the socket arrive together."""
    aborted = set()

    @subscriber("orders", transactional=True, backoff=AT_ONCE)
    async def sell(n: int, db: Transaction):
        if n not in aborted:
            aborted.add(n)
            db._con._protocol.abort()
        await db.execute("insert into sale (n) values ($1)", n)

    await shop.load(range(4))
    await shop.drain(shop.app(sell, options={"form": form, "pool_size": 2}))
    assert sorted(await shop.sales()) == list(range(4))


async def test_a_stream_of_sqlalchemy_that_is_closed_late_harms_no_other_message(shop):
    streams = []

    def leave_a_stream_open(session):
        while streams:
            streams.pop().close()  # as the garbage collector does for a half-read `yield_per()`
        if service.calls[-1] % 3 == 0:
            streams.append(session.execute(text("select generate_series(1, 9)").execution_options(yield_per=2)))

    service = Service(shop, "psycopg", plan=lambda n: [leave_a_stream_open])
    await service.work_off()
    assert await shop.sales() == list(range(COUNT))


async def test_a_hook_of_django_runs_before_the_next_transaction(shop):
    seen = []

    def count_sales():
        with connections[service.alias].cursor() as cursor:
            cursor.execute("select count(*), pg_current_xact_id_if_assigned() from sale")
            seen.append(cursor.fetchone())

    def plan(n):
        return [lambda _: django_transaction.on_commit(count_sales, service.alias)] if n in (3, 7) else []

    service = Service(shop, "django", plan=plan)
    await service.work_off()
    assert seen == [(4, None), (8, None)]


@pytest.mark.sampled
@pytest.mark.parametrize("orm", ["async psycopg", "psycopg"])
async def test_our_statements_are_prepared_again_after_psycopg_has_dropped_them(shop, loans, caplog, orm):
    def roll_a_savepoint_back(session):
        with suppress(DBAPIError), session.begin_nested():
            session.execute(text("select 1 / 0"))

    def plan(n):
        ours = "select count(*) from pg_prepared_statements where name ^@ 'streamfw'"
        return [ours, roll_a_savepoint_back] if n % 3 == 2 else []

    service = Service(shop, orm, plan=plan, connect_args={"prepare_threshold": 0})
    await service.work_off()
    assert len(service.values) == 4
    assert all(service.values)
    assert (len(loans), caplog.records) == (2, [])

"""The connections of handlers go silent or read-only, whoever has lent them. No attempt is used for that."""

import asyncio
import threading
from contextlib import ExitStack, asynccontextmanager

import pytest
from django.db import connections, transaction
from sqlalchemy import event

from streamfw import App, SharedCommit, subscriber
from streamfw.orm.sqlalchemy import Sessions
from streamfw_postgres import Pool
from tests.helpers import PATIENCE, eventually
from tests.services.pgbouncer import pgbouncer
from tests.services.proxy import Proxy

from .sites import KINDS, by_way_of
from .test_one_owner import on
from .test_silent_sessions import send_order

pytestmark = pytest.mark.slow
PINGING = {"engine_options": {"pool_pre_ping": True}}


@asynccontextmanager
async def proxied(site):
    async with Proxy.to_tcp("127.0.0.1", site.server.port) as proxy:
        yield proxy, by_way_of(site, site.server.at(proxy.host, proxy.port))


@asynccontextmanager
async def running(site, handler, components, proxy):
    broker = site.with_options(command_timeout=2, lease=6)
    async with App(handler, name="default", broker=broker, components=components).running() as app:
        try:
            yield app
        finally:
            proxy.resume()
            proxy.cut()  # frees a worker that hangs


def write(n, access):
    return access.execute(f"insert into sale values ({n})")


def engine_of(components):
    engine = components[0]._maker.kw["bind"]
    return getattr(engine, "sync_engine", engine)


@pytest.mark.sampled
@on("postgres", "mysql")
@pytest.mark.parametrize("kind", [*KINDS[1:], "joined"])
async def test_an_idle_connection_of_an_orm_is_half_open(site, kind):
    async with (
        proxied(site) as (proxy, far),
        far.subscriber(kind.replace("joined", "async session"), write, attempts=1, **PINGING) as (handler, components),
    ):
        orms = [Sessions(components[0]._maker, join=True)] if kind == "joined" else components
        async with running(site, handler, orms, proxy) as app:
            proxy.forget()
            await send_order(site)
            await eventually(lambda: site.sales() == [1] and app.health().ok)


@pytest.mark.repetition
@pytest.mark.parametrize(
    ("site", "kind"),
    [("postgres", "pool"), *((name, kind) for name in ("postgres", "mysql") for kind in KINDS)],
    indirect=["site"],
)
@pytest.mark.cases("repetition", kind=["async session"])
async def test_one_silent_connection_is_enough_to_replace_the_idle_ones(site, kind, request):
    in_tasks, in_threads = asyncio.Barrier(4), threading.Barrier(4)
    tried = set()

    async def work(n, access):
        if n > 1 and kind in ("session", "django"):
            in_threads.wait(PATIENCE)
        elif n > 1:
            await in_tasks.wait()
        await write(n, access)

    @subscriber("orders", workers=4, attempts=2)
    async def borrow(n: int, pool: Pool):
        async with pool.acquire() as db:
            await work(n, db)

    class Losing(Proxy):
        """Counts the handlers' connections that are used after `stale` was filled, and answers none of them."""

        async def _pass_on(self, reader, writer, look):
            while data := await reader.read(65536):
                if b"into sale" in data:
                    of_handlers.add(writer)
                if writer not in stale:
                    writer.write(data)
                elif len(data) > 5:  # more than a farewell
                    tried.add(writer)
            writer.close()

    of_handlers, stale = set(), set()
    async with Losing.to_tcp("127.0.0.1", site.server.port) as proxy:
        far = by_way_of(site, site.server.at(proxy.host, proxy.port))
        plain = {}
        if site.name == "mysql":
            far.url += "?ssl_mode=disabled"
            plain = {"connect_args": {"ssl_disabled": True}} if kind == "session" else {}
        async with far.subscriber(kind.replace("pool", "raw"), work, engine_options=plain, workers=4) as (
            handler,
            orms,
        ):
            if (site.name, kind) == ("mysql", "django"):
                connections.settings[orms[0]._alias]["OPTIONS"]["ssl_disabled"] = True
            elif kind == "django":
                connections.settings[orms[0]._alias]["OPTIONS"]["pool"] = True
                request.addfinalizer(connections[orms[0]._alias].close_pool)
            async with (
                running(far, borrow if kind == "pool" else handler, orms, proxy) as app,
                App(broker=site.with_options()).running() as sender,
            ):
                await sender.publish_many("orders", range(2, 6))
                await eventually(lambda: app.snapshot().subscribers[0].counters["acked"] == 4)
                stale |= of_handlers
                await sender.publish("orders", 1)
                await eventually(lambda: 1 in site.sales())
    assert (len(stale) >= 4, len(tried)) == (True, 1)


@on("postgres")
async def test_the_health_check_of_djangos_pool_is_half_open(site):
    async with proxied(site) as (proxy, far), far.subscriber("django", write, attempts=1) as (handler, components):
        alias = components[0]._alias
        connections.settings[alias] |= {"CONN_HEALTH_CHECKS": True, "OPTIONS": {"pool": {"min_size": 1}}}
        try:
            async with running(site, handler, components, proxy):
                proxy.forget()
                await send_order(site)
                await eventually(site.sales)
        finally:
            await asyncio.to_thread(connections[alias].close_pool)


@pytest.mark.long
@on("postgres")
@pytest.mark.parametrize("kind", ["async session", pytest.param("session", marks=pytest.mark.repetition)])
async def test_a_listener_is_ended_if_it_is_silent_and_not_if_it_is_long(site, kind):
    statements = ["select 'silence'", "select pg_sleep(4.5)"]
    answered = []

    def listener(connection, *_):
        if statements:
            sql = statements.pop(0)
            connection.cursor().execute(sql)
            connection.rollback()
            answered.append(sql)

    async with (
        proxied(site) as (proxy, far),
        far.subscriber(kind, write, attempts=1) as (handler, components),
        running(site, handler, components, proxy),
    ):
        event.listen(engine_of(components), "checkout", listener)
        proxy.forget(at=b"silence")
        await send_order(site)
        await eventually(site.sales)
    assert answered == ["select pg_sleep(4.5)"]


@pytest.mark.sampled
@on("mysql")
@pytest.mark.parametrize("kind", ["async session", "session"])
async def test_a_connection_goes_silent_on_its_way_back_to_the_pool(site, kind):
    async with (
        proxied(site) as (proxy, far),
        far.subscriber(kind, write, attempts=1, workers=1) as (handler, components),
        running(site, handler, components, proxy),
        App(broker=site.with_options()).running() as sender,
    ):
        event.listen(engine_of(components), "commit", lambda _: proxy.forget(), once=True)
        await sender.publish_many("orders", [1, 2])
        await eventually(lambda: site.sales() == [1, 2])
    assert proxy.has_forgotten


@on("postgres")
async def test_a_hook_of_django_is_ended_if_it_is_silent_and_not_if_it_is_long(site):
    answered = []

    async def work(n, access):
        def hook():
            access.db.cursor().execute("select 'silence'" if n == 1 else "select pg_sleep(4.5)")
            answered.append(n)

        transaction.on_commit(hook, access.db.alias)

    async with (
        proxied(site) as (proxy, far),
        far.subscriber("django", work, workers=1) as (handler, components),
        running(site, handler, components, proxy),
        App(broker=site.with_options()).running() as sender,
    ):
        proxy.forget(at=b"silence")
        await sender.publish_many("orders", [1, 2])
        await eventually(lambda: answered == [2])


@pytest.mark.sampled
@on("postgres", "mysql")
@pytest.mark.parametrize("kind", ["session", "django"])
@pytest.mark.cases("repetition", site="mysql")
async def test_health_fails_while_a_thread_hangs_in_connecting(site, kind):
    async with (
        proxied(site) as (proxy, far),
        far.subscriber(kind, write, attempts=1, **PINGING) as (handler, components),
        running(site, handler, components, proxy) as app,
    ):
        proxy.hang()
        proxy.cut()
        await send_order(site)
        await eventually(lambda: "cannot be freed" in str(app.health()) and not app.health().ok)
        proxy.resume()
        proxy.cut_hanging()
        await eventually(lambda: site.sales() and app.health().ok)


@on("postgres")
async def test_a_start_leaves_a_thread_alone_that_is_connecting(site):
    is_inside = threading.Event()
    has_handled = threading.Event()

    def fetch_token(*_):
        if not is_inside.is_set():
            is_inside.set()
            has_handled.wait(PATIENCE)

    def request():
        with engine.connect() as connection:
            return connection.exec_driver_sql("select 1").scalar()

    async with site.subscriber("session", write) as (handler, components):
        engine = engine_of(components)
        event.listen(engine, "do_connect", fetch_token)
        answer = asyncio.create_task(asyncio.to_thread(request))
        await eventually(is_inside.is_set)
        await site.handled(App(handler, name="default", broker=site.with_options(), components=components), [1])
        has_handled.set()
        assert await answer == 1


@on("postgres")
async def test_the_wait_for_a_full_pool_is_as_long_as_the_engine_says(site, caplog):
    options = {"pool_size": 1, "max_overflow": 0, "pool_timeout": 600, "pool_pre_ping": True}
    async with (
        site.subscriber("async session", write, engine_options=options) as (handler, components),
        App(handler, name="default", broker=site.with_options(command_timeout=1), components=components).running(),
    ):
        async with components[0]._maker.kw["bind"].connect():
            await send_order(site)
            await asyncio.sleep(3)
        await eventually(site.sales)
    assert "ORM" not in caplog.text


@pytest.mark.long
@on("postgres")
@pytest.mark.pgbouncer
@pytest.mark.parametrize(
    ("kind", "mode", "lost"),
    [
        ("raw", "transaction", b"silence"),
        ("session", "transaction", b"close streamfw_guard"),
        pytest.param("raw", "session", b"silence", marks=pytest.mark.repetition),
        pytest.param("django", "transaction", b"silence", marks=pytest.mark.repetition),
    ],
)
async def test_behind_a_pooler_a_silent_connection_is_ended_and_a_long_statement_is_not(site, kind, mode, lost):
    calls = []

    async def work(n, access):
        calls.append(n)
        await write(n, access)
        await access.execute("select 'silence'" if len(calls) == 1 else "select pg_sleep(4.5)")

    with pgbouncer(site.server, mode) as pooler:
        async with (
            proxied(by_way_of(site, pooler)) as (proxy, far),
            far.subscriber(kind, work, attempts=3) as (handler, components),
            running(far if kind == "raw" else site, handler, components, proxy),
        ):
            proxy.forget(at=lost)
            await send_order(site)
            await eventually(site.sales)
    assert calls == [1, 1]


@pytest.mark.long
@on("postgres")
@pytest.mark.parametrize("pooled", [False, pytest.param(True, marks=pytest.mark.pgbouncer)])
async def test_under_another_role_a_vanished_session_is_left_and_a_long_statement_is_not(site, pooled):
    calls = []

    async def work(n, access):
        calls.append(n)
        await write(n, access)
        vanish = "select pg_terminate_backend(pid) from pg_locks where relation = 'sale'::regclass and pid = {}"
        if len(calls) == 1:
            pid = access.db.connection().exec_driver_sql("select pg_backend_pid()").scalar()
            proxy.forget()
            admin.sql(vanish.format(pid))
        await access.execute("select pg_sleep(4.5)")

    admin = by_way_of(site, site.server.as_superuser())
    with ExitStack() as stack:
        server = stack.enter_context(pgbouncer(admin.server, "transaction")) if pooled else admin.server
        async with (
            proxied(by_way_of(site, server)) as (proxy, far),
            far.subscriber("session", work, attempts=3, **PINGING) as (handler, components),
            running(site, handler, components, proxy),
        ):
            await send_order(site)
            await eventually(site.sales)
    assert calls == [1, 1]


@pytest.mark.sampled
@on("postgres")
@pytest.mark.parametrize("fault", ["select 'silence'", "set default_transaction_read_only = on"])
async def test_a_handler_that_has_borrowed_the_pool_gets_another_connection(site, fault):
    faults = [fault]

    @subscriber("orders")
    async def handle(n: int, pool: Pool):
        if faults:
            await pool.execute(faults.pop())
        await pool.execute("insert into sale values ($1)", n)

    async with proxied(site) as (proxy, far), running(far, handle, [], proxy):
        proxy.forget(at=b"silence")
        await send_order(site)
        await eventually(site.sales)


@pytest.mark.sampled
@on("postgres")
@pytest.mark.parametrize(
    ("kind", "way"),
    [*((kind, way) for kind in KINDS for way in ("lease", "store")), ("raw", "rowlock"), ("raw", "shared")],
)
async def test_handlers_leave_a_connection_that_has_become_read_only(site, kind, way):
    """As on a former primary, whose address leads to the new one."""

    async def work(n, access):
        await write(n, access)
        if n == 1:
            await access.execute("set default_transaction_read_only = on")

    options = {"store": {"transactional": "db"}, "shared": {"commit": SharedCommit(4, 0.01)}}.get(way, {})
    url = site.with_options(form="rowlock" if way == "rowlock" else "lease")
    brokers = {"default": "memory://", "db": url} if way == "store" else {"default": url}
    async with (
        site.subscriber(kind, work, attempts=1, workers=1, **options) as (handler, components),
        App(handler, name="default", brokers=brokers, components=components).running() as app,
    ):
        await app.publish("orders", 1)
        await eventually(site.sales)
        await app.publish("orders", 2)
        await eventually(lambda: site.sales() == [1, 2])


@on("postgres")
async def test_a_handler_that_makes_its_own_transaction_read_only_fails(site):
    async def work(n, access):
        await access.execute("set transaction read only")
        await write(n, access)

    async with site.subscriber("raw", work, attempts=1) as (handler, _):
        await site.handled(App(handler, name="default", broker=site.with_options()), [1])
    assert site.sales() == []

"""Closing a socket is no rollback: the server keeps the locks of a session whose network has fallen silent."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine

from streamfw import App, subscriber
from streamfw.orm.sqlalchemy import Sessions
from streamfw_mysql.link import Link
from tests.helpers import eventually, worked_off
from tests.services.proxy import Proxy

from .test_one_owner import on

pytestmark = pytest.mark.slow
WAYS = [("raw", "lease"), ("raw", "rowlock"), ("async session", "lease"), ("session", "lease")]


@asynccontextmanager
async def far(site, options):
    """Yield a proxy, and the URL that leads through it."""
    async with Proxy.to_tcp("127.0.0.1", site.server.port) as proxy:
        server = site.server.at(proxy.host, proxy.port)
        url = f"{server.url}?ssl_mode=disabled" if site.name == "mysql" else server.dsn
        yield proxy, f"{url}{'&' if '?' in url else '?'}poll=0.05&{options}"


async def send_order(site):
    """Publish from another app, because a short `command_timeout` would also limit the publish."""
    async with App(broker=site.with_options()).running() as sender:
        await sender.publish("orders", 1)


@pytest.mark.sampled
@on("postgres", "mysql")
@pytest.mark.parametrize(("kind", "form"), WAYS)
@pytest.mark.cases("repetition", kind=["async session"])
async def test_an_abandoned_transaction_is_ended_on_the_server(site, kind, form):
    async def work(n, access):
        await access.execute(f"insert into sale values ({n})")
        if not proxy.has_forgotten:
            proxy.forget()

    async with (
        far(site, f"command_timeout=1&lease=3&form={form}") as (proxy, url),
        site.subscriber(kind, work, own_engine=False) as (handler, _),
    ):
        await site.handled(App(handler, name="default", broker=url), range(3))
    assert site.sales() == [0, 1, 2]


@on("postgres", "mysql")
async def test_it_is_also_ended_if_the_server_is_away_at_first(site, caplog):
    async def work(n, access):
        await access.write(n)
        if not proxy.has_forgotten:
            proxy.forget()
            await proxy.refuse()

    async with (
        far(site, "command_timeout=1&lease=3") as (proxy, url),
        site.subscriber("raw", work) as (handler, _),
        App(handler, name="default", broker=url).running(),
    ):
        await send_order(site)
        await eventually(lambda: "broke" in caplog.text)
        await asyncio.sleep(0.5)
        await proxy.listen()
        await eventually(site.sales)


@on("mysql")
@pytest.mark.parametrize(("kind", "form"), WAYS[:3])
@pytest.mark.cases("repetition", form=["rowlock"])
@pytest.mark.cases("long")
async def test_a_long_handler_goes_on_until_its_machine_vanishes(site, kind, form, caplog):
    """Postgres finds such a machine by TCP keepalive, which a proxy answers."""
    calls, gate = [], asyncio.Event()

    async def work(n, access):
        await access.execute(f"insert into sale values ({n})")
        calls.append(n)
        if len(calls) == 1:
            await gate.wait()

    async with (
        far(site, f"lease=3&form={form}") as (proxy, url),
        site.subscriber(kind, work, own_engine=False) as (handler, _),
        App(handler, name="default", broker=url).running() as vanishing,
    ):
        await vanishing.publish("orders", 1)
        await eventually(lambda: calls)
        try:
            async with App(handler, name="default", broker=site.with_options(lease=3, form=form)).running():
                await asyncio.sleep(6)
                assert calls == [1]
                proxy.forget()
                await proxy.refuse()
                await eventually(site.sales)
        finally:
            proxy.cut()
            await proxy.listen()
            gate.set()
    assert (calls, site.sales()) == ([1, 1], [1])
    assert "has not renewed its lease for 4 s" in caplog.text


@pytest.mark.sampled
@on("mysql")
@pytest.mark.parametrize("statement", [b"delete streamfw_message", b"set leased_until"], ids=["settlement", "renewal"])
async def test_a_silent_transaction_of_ours_repeats_no_message(site, statement, caplog):
    """On Postgres, these are single statements."""
    calls, sent = [], bytearray()

    def is_its_commit(piece):
        sent.extend(piece.replace(b"`", b""))
        return statement in sent and piece.endswith(b"commit")

    @subscriber("orders", ordered_by="key")
    async def handle(n: int):
        calls.append(n)
        if len(calls) == 1:
            proxy.forget(at=is_its_commit)
            await asyncio.sleep(5 if b"leased" in statement else 0)

    async with far(site, "lease=3") as (proxy, url), App(handle, name="default", broker=url).running() as app:
        await app.publish("orders", 1, key="a")
        await eventually(lambda: proxy.has_forgotten)
        async with App(handle, name="default", broker=site.with_options(lease=3)).running():
            await eventually(lambda: not site.waiting("orders"))
    assert calls == [1]
    assert "in work has ended" not in caplog.text


@pytest.mark.sampled
@on("mysql")
@pytest.mark.parametrize("lacking", ["right", "proof"])
async def test_health_names_a_session_that_cannot_be_ended(site, mysql_server, monkeypatch, lacking):
    async def work(n, access):
        await access.execute(f"insert into sale values ({n})")
        if not proxy.has_forgotten:
            proxy.forget()

    def reason():
        return app.snapshot().brokers[0].health.detail

    async with far(site, "") as (proxy, _), site.subscriber("async session", work, own_engine=False) as (handler, _):
        url = site.engine_url(blocking=False).set(port=proxy.port)
        if lacking == "right":
            url = url.set(username=mysql_server.user, password=mysql_server.password)
        else:  # as on some clusters
            run = Link.run
            monkeypatch.setattr(
                Link, "run", lambda link, sql, *more: run(link, sql.replace("do get_lock", "do no_lock"), *more)
            )
        engine = create_async_engine(url)
        app = App(
            handler,
            name="default",
            broker=site.with_options(command_timeout=1),
            components=[Sessions(async_sessionmaker(engine))],
        )
        try:
            async with app.running():
                await send_order(site)
                await eventually(lambda: "`kill " in reason())
                assert not site.sales()
                mysql_server.sql(reason().split("`")[1])
                await eventually(lambda: site.sales() and app.snapshot().brokers[0].health.ok)
        finally:
            await engine.dispose()


@pytest.mark.long
@on("postgres", "mysql")
@pytest.mark.parametrize("order", [None, "key"])
@pytest.mark.parametrize("transactional", [True, False])
async def test_a_backlog_outlasts_two_silent_seconds_with_the_default_options(site, order, transactional):
    calls = []

    async def work(n, access=None):
        calls.append(n)
        if transactional:
            await access.write(n)
        await asyncio.sleep(0.01)

    @subscriber("orders", ordered_by=order, workers=4)
    async def plain(n: int):
        await work(n)

    async with (
        far(site, "form=lease") as (proxy, url),
        site.subscriber("raw", work, ordered_by=order, workers=4) as (handler, _),
        App(handler if transactional else plain, name="default", broker=url).running() as app,
    ):
        await app.publish_many("orders", range(120), key_of=lambda n: str(n % 4))
        await eventually(lambda: len(calls) >= 20)
        proxy.black_hole()
        await asyncio.sleep(2)
        proxy.forget()
        proxy.resume()
        await worked_off(lambda: len(site.waiting("orders")), patience=120)
        proxy.cut()  # or the stop would wait for connections that have not been used since
    assert (site.sales() if transactional else sorted(calls)) == list(range(120))


@on("mysql")
async def test_a_refused_search_for_abandoned_sessions_is_logged(site, monkeypatch, caplog):
    monkeypatch.setattr("streamfw_mysql.reaper._SELECT_UNLEASED", "select 1 from mysql.user")
    async with (
        site.subscriber("raw", lambda n, access: access.write(n)) as (handler, _),
        App(handler, name="default", broker=site.with_options()).running() as app,
    ):
        await app.publish("orders", 1)
        await eventually(site.sales)
        await eventually(lambda: "ending abandoned sessions failed" in caplog.text)


@on("postgres", "mysql")
async def test_an_unexpected_error_in_a_check_for_silence_fails_health(site, monkeypatch, caplog):
    async def probe(*_):
        raise KeyError("planted")

    async def work(n, access):
        await access.execute("select sleep(600)" if site.name == "mysql" else "select pg_sleep(600)")

    monkeypatch.setattr("streamfw_mysql.transaction.HandlerTransaction._abort_if_unresponsive", probe)
    monkeypatch.setattr("streamfw_postgres.sessions.pool.HandlerPool.probe", probe)
    async with (
        site.subscriber("raw", work) as (handler, _),
        App(handler, name="default", broker=site.with_options(command_timeout=1), drain_timeout=0.1).running() as app,
    ):
        await send_order(site)
        await eventually(lambda: "planted" in app.snapshot().brokers[0].health.detail)
    assert "checking a silent connection failed" in caplog.text


@pytest.mark.sampled
@on("postgres", "mysql")
@pytest.mark.parametrize("in_group", [False, True])
async def test_a_killed_session_uses_no_attempt(site, in_group):
    kill = "select pg_terminate_backend(pg_backend_pid())"
    if site.name == "mysql":  # as MariaDB answers
        kill = "signal sqlstate '70100' set mysql_errno = 1927"
    calls = []

    async def work(n, access):
        calls.append(n)
        if len(calls) > 1:
            await access.write(n)
        elif in_group:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(access.execute(kill))
        else:
            await access.execute(kill)

    async with site.subscriber("raw", work, attempts=1) as (handler, _):
        await site.handled(App(handler, name="default", broker=site.with_options()), [1])
    assert site.sales() == [1]

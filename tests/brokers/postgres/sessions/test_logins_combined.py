"""Certificates, secrets and failovers, together with ORMs and a direct URL."""

import asyncio
import shutil
from dataclasses import replace

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session, sessionmaker

from streamfw import App, subscriber
from streamfw.errors import BrokerRefused, BrokerUnavailable, PublishError
from streamfw.orm.sqlalchemy import Sessions
from streamfw_postgres import PostgresBroker
from streamfw_postgres.settings import parse_settings
from tests.helpers import eventually
from tests.services._certificates import make_certificates
from tests.services.postgres import NEWEST, OLDEST, own
from tests.services.proxy import Proxy

CUT = """select pg_terminate_backend(pid, 60000) from pg_stat_activity
    where datname = current_database() and pid <> pg_backend_pid()"""


@pytest.mark.sampled
@pytest.mark.postgres15
@pytest.mark.cases("repetition", subscribes=True)
@pytest.mark.parametrize("subscribes", [False, True])
@pytest.mark.parametrize("fault", ["certificate verify failed", "password_file"])
async def test_an_app_outlasts_a_wrong_file(database15, tmp_path, subscribes, fault):
    make_certificates(tmp_path)
    ca, password, seen = tmp_path / "trusted", tmp_path / "password", []
    shutil.copy(database15.tls, ca)
    password.write_text(database15.password)
    file, wrong = (password, "") if fault == "password_file" else (ca, (tmp_path / "ca.crt").read_text())

    @subscriber("orders", attempts=1)
    async def handle(number: int):
        seen.append(number)

    async def named():
        with pytest.raises(PublishError):
            await app.publish("orders", 0)
        return fault in app.health().brokers["default"].detail

    url = replace(database15, tls=ca, host="127.0.0.1").dsn
    broker = PostgresBroker(url, password_file=str(password), auto_migrate=True)
    async with App(*[handle][:subscribes], name="shop", broker=broker).running() as app:
        right = file.read_text()
        await app.publish("orders", 1)
        await eventually(lambda: len(seen) == subscribes)
        file.write_text(wrong)
        await database15.administer(CUT)
        await eventually(named, 60)
        assert not app.health().ok
        file.write_text(right)
        await eventually(lambda: app.health().ok, 60)
        await app.publish("orders", 2)
        await eventually(lambda: (2 in seen) == subscribes, 60)


@pytest.mark.long
@pytest.mark.postgres15
async def test_a_refused_client_certificate_is_named(services_directory, tmp_path):
    make_certificates(tmp_path)
    with own(OLDEST, services_directory, settings={"ssl_ca_file": "../ca.crt"}) as server:
        url = f"{server.facts.dsn}&sslcert={tmp_path}/server.crt&sslkey={tmp_path}/server.key"

        async def refused():  # a reset may overtake the server's alert
            with pytest.raises((BrokerRefused, BrokerUnavailable)) as raised:
                await parse_settings(url).database().connect("test", {})
            return not raised.value.transient and "check sslcert" in str(raised.value)

        await eventually(refused)


async def test_the_direct_url_may_have_its_own_login(database):
    role = replace(database, user=database.database, password="another")
    await database.administer(f"create role {role.user} login password 'another'")
    stale = replace(database, password="stale")
    for direct in (role, stale):
        way = parse_settings(stale.dsn, password=database.password, direct_url=direct.dsn).database()
        session = await way.connect_direct("test", {})
        assert await session.fetchval("select current_user") == direct.user
        await session.close()


@pytest.mark.sampled
@pytest.mark.postgres15
@pytest.mark.parametrize(
    ("query", "mode"),
    [
        ("sslmode=require&sslrootcert=system&keepalives_idle=17", "verify-full"),
        ("service=shop", "verify-full"),
        ("sslrootcert={ca}&keepalives_idle=17", "verify-ca"),
    ],
)
async def test_a_blocking_session_verifies_like_the_broker(database15, tmp_path, monkeypatch, query, mode):
    query = query.format(ca=database15.tls)
    (tmp_path / "services").write_text(f"[shop]\nsslmode=verify-full\nsslrootcert={database15.tls}\nkeepalives_idle=17")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    monkeypatch.setenv("SSL_CERT_FILE", str(database15.tls))
    seen = {}

    @subscriber("orders", transactional=True)
    def handle(number: int, session: Session):
        seen.update(session.connection().connection.driver_connection.info.get_parameters())

    async with App(
        handle, name="default", broker=f"{database15.dsn.partition('?')[0]}?{query}&auto_migrate=true"
    ).running() as app:
        await app.publish("orders", 1)
        await eventually(lambda: seen, 60)
    assert (seen["sslmode"], seen["keepalives_idle"]) == (mode, "17")


@pytest.fixture(scope="module")
def pair(services_directory):
    with own(NEWEST, services_directory) as primary, primary.standby() as standby:
        yield primary.facts, standby.facts


@pytest.mark.long
@pytest.mark.cases("repetition", driver=["psycopg", "psycopg_async"])  # another driver or path
@pytest.mark.parametrize("driver", ["asyncpg", "psycopg", "psycopg_async"])
async def test_an_own_engine_leaves_a_standby(pair, driver):
    (primary, standby), seen, blocking = pair, [], driver == "psycopg"

    def write(number: int, session: Session):
        seen.append(session.scalar(text("select pg_is_in_recovery()")))

    async def write_async(number: int, session: AsyncSession):
        await session.run_sync(lambda plain: write(number, plain))

    handler = subscriber(driver, transactional=True, attempts=1)(write if blocking else write_async)
    port = primary.port
    async with Proxy(lambda: asyncio.open_connection("127.0.0.1", port), None) as proxy:
        url = primary.at(proxy.host, proxy.port).dsn.replace("://", f"+{driver}://")
        engine = (create_engine if blocking else create_async_engine)(url)
        sessions = Sessions((sessionmaker if blocking else async_sessionmaker)(engine))
        broker = PostgresBroker(primary.dsn, auto_migrate=True)
        async with App(handler, name="default", broker=broker, components=[sessions]).running() as app:
            port = standby.port
            proxy.cut()
            await app.publish(driver, 1)
            await eventually(lambda: seen or "read-only standby" in str(app.health()), 60)
            port = primary.port  # open connections stay where they are
            await eventually(lambda: seen, 60)
        await (asyncio.to_thread(engine.dispose) if blocking else engine.dispose())
    assert seen == [False]

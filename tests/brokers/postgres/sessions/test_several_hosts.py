"""A URL names several hosts, and one of them takes connections and never answers."""

import asyncio

import pytest

from streamfw import App, subscriber
from streamfw.errors import BrokerRefused, BrokerUnavailable
from streamfw_postgres import PostgresBroker, Wal
from streamfw_postgres.offsets import PostgresOffsets
from streamfw_postgres.sessions.database import Database
from streamfw_postgres.sessions.hosts import Hosts
from tests.helpers import PATIENCE, eventually
from tests.services.proxy import Proxy

PRIMARY = "target_session_attrs=read-write"


@pytest.fixture(autouse=True)
def no_host_has_failed(monkeypatch):
    monkeypatch.setattr("streamfw.brokerkit.hosts._failed_at", {})


@pytest.fixture
async def hosts(database):
    async with Proxy.to_tcp("127.0.0.1", database.port) as first, Proxy.to_tcp("127.0.0.1", database.port) as second:
        yield first, second


def url_of(database, hosts, query="", password=None):
    login = f"{database.user}:{database.password if password is None else password}"
    return f"postgres://{login}@{','.join(f'127.0.0.1:{host.port}' for host in hosts)}/{database.database}?{query}"


@pytest.mark.virtual_time
@pytest.mark.parametrize(
    ("dsn", "again"),
    [
        (f"postgres://me@a,b,c/shop?{PRIMARY}", "c"),
        ("postgres://me@/shop?host=a,b,c&target_session_attrs=primary", "c"),
        ("postgres://me@a,b,c/shop", "abc"),
        ("postgres://me@a,b,c/shop?target_session_attrs=prefer-standby", "abc"),
    ],
)
async def test_each_host_has_the_whole_time_and_only_a_primary_is_remembered(dsn, again):
    tried = []

    async def attempt(place):
        tried.append(place["host"])
        await asyncio.sleep(9.9 if place["host"] == "c" else 10.1)

    listed = Hosts(dsn, 10)
    for _ in range(2):
        await listed.try_each("connecting", attempt, {})
    assert "".join(tried) == f"abc{again}"


@pytest.mark.slow
async def test_queues_and_the_log_follow_from_one_silent_host_to_the_other(database, hosts):
    handled = set()

    @subscriber("orders", transactional=True)
    @subscriber(Wal("item"))
    async def handle(row: dict[str, int]):
        handled.add(row["id"])

    await database.administer(f"create table item (id int primary key); alter table item owner to {database.user}")
    broker = PostgresBroker(url_of(database, hosts, PRIMARY), auto_migrate=True, connect_timeout=2, poll=0.1)
    hosts[0].hang()
    async with App(handle, name="default", broker=broker).running(), App(broker=database.dsn).running() as sender:
        hosts[0].resume()
        hosts[1].hang()
        hosts[1].cut()
        await database.administer("insert into item values (1)")
        await sender.publish("orders", {"id": 2})
        await eventually(lambda: handled == {1, 2})


@pytest.mark.slow
async def test_offsets_pass_a_silent_host(database, hosts, monkeypatch):
    monkeypatch.setattr("streamfw_postgres.offsets._CONNECT_TIMEOUT_SECONDS", 3)
    hosts[0].hang()
    await (await PostgresOffsets(url_of(database, hosts)).connect()).close()
    assert hosts[1].received


async def test_a_host_that_one_caller_has_given_up_comes_last_for_the_next(database, hosts, monkeypatch):
    """The dashboard waits no longer than ``connect_timeout``."""
    monkeypatch.setattr("streamfw.brokerkit.hosts.UNRESPONSIVE_SECONDS", 0)
    url = url_of(database, hosts, PRIMARY)
    hosts[0].hang()
    connecting = asyncio.create_task(Database(url, PATIENCE).connect("testing", {}))
    await eventually(lambda: hosts[0].accepted)
    connecting.cancel()
    await asyncio.wait([connecting])
    await (await Database(url, PATIENCE).connect("testing", {})).close()
    assert hosts[0].accepted == 1


async def test_the_error_names_each_host(database, hosts):
    for host in hosts:
        host.hang()
    faults = "; ".join(f"127.0.0.1:{host.port}: no answer for 0.1 s" for host in hosts)
    with pytest.raises(BrokerUnavailable, match=faults):
        await Database(url_of(database, hosts), 0.1).connect("testing", {})

    hosts[0].resume()
    await hosts[1].refuse()
    with pytest.raises(BrokerUnavailable, match=f"{hosts[0].port}: does not match .*=standby; .*:{hosts[1].port}: "):
        await Database(url_of(database, hosts, "target_session_attrs=standby"), PATIENCE).connect("testing", {})


async def test_a_wrong_password_is_not_sent_to_the_next_host(database, hosts):
    with pytest.raises(BrokerRefused, match="credentials"):
        await Database(url_of(database, hosts, password="wrong"), PATIENCE).connect("testing", {})
    assert not hosts[1].accepted


async def test_a_password_file_need_only_name_one_host(database, hosts, tmp_path):
    file = tmp_path / "pgpass"
    file.write_text(f"127.0.0.1:{hosts[0].port}:*:*:{database.password}\n")
    file.chmod(0o600)
    await hosts[0].refuse()
    url = url_of(database, hosts, f"passfile={file}&target_session_attrs=prefer-standby", password="")
    await (await Database(url, PATIENCE).connect("testing", {})).close()
    assert hosts[1].received

"""URLs, logins, the schema, and the limits of the server."""

import asyncio
import socket
import ssl
from dataclasses import replace
from types import SimpleNamespace

import pytest

from streamfw import App, subscriber
from streamfw.broker import Subscription
from streamfw.brokerkit import ended
from streamfw.errors import BrokerRefused, BrokerUnavailable, TooLarge, Unavailable
from streamfw.message import Outgoing
from streamfw_mysql import MySqlBroker, Queue, QueueTable, migrate
from streamfw_mysql.foreign_connections import LentLink
from streamfw_mysql.login import Login
from streamfw_mysql.settings import parse_settings
from tests.helpers import eventually
from tests.services import mysql as servers
from tests.services.proxy import Proxy

NOWHERE = "mysql://u:secret@127.0.0.1:1/shop"


@pytest.mark.parametrize("scheme", ["mysql", "MariaDB", "mysql+asyncmy", "mysql+pymysql", "mariadb+mariadbconnector"])
def test_spellings_of_one_database(scheme):
    broker = App(broker=f"{scheme}://u:secret@127.0.0.1:1/shop?charset=utf8mb4").build().brokers["default"]
    assert broker.address() == "mysql://localhost:1/shop"
    assert "secret" not in f"{broker!r} {broker._settings!r}".replace("secret=Secret", "")


def test_a_unix_socket_needs_no_host():
    settings = parse_settings("mysql+pymysql://u:secret@/shop?unix_socket=/cloudsql/a:b:c")
    assert (settings.unix_socket, settings.database, settings.tls) == ("/cloudsql/a:b:c", "shop", "disabled")


def test_modes_of_tls():
    modes = {"": "preferred", "ssl-mode=REQUIRED": "required", "ssl=true": "verify_identity", "ssl=0": "disabled"}
    assert {query: parse_settings(f"{NOWHERE}?{query}").tls for query in modes} == modes
    assert not parse_settings("mysql://root@127.0.0.1:1/shop").secret


@pytest.mark.parametrize(
    ("url", "words"),
    [
        ("mysql://u:secret@h", "no database"),
        ("mysql://h/shop", "no user"),
        ("mysql://u:sec/ret@h/shop", "percent-encoded"),
        ("mysql://u:secret@a,b/shop", "one host"),
        (f"{NOWHERE}?leese=1", "did you mean 'lease'"),
        (f"{NOWHERE}?lease=0", "lease=0"),
        (f"{NOWHERE}?form=advisory", "one of lease, rowlock"),
        (f"{NOWHERE}?ssl_ca=/missing", "cannot be read"),
        (f"{NOWHERE}?ssl_ca=/missing&ssl_mode=disabled", "need TLS"),
        (f"{NOWHERE}?tls=skip-verify", "ssl_mode="),
    ],
)
def test_a_wrong_url_is_explained_without_its_password(url, words):
    with pytest.raises(ValueError, match=words) as error:
        MySqlBroker(url)
    assert "secret" not in str(error.value)


@pytest.mark.parametrize(
    ("source", "options", "words"),
    [
        (QueueTable("t", id="id", form="advisory"), {}, "choose form='lease' or form='rowlock'"),
        (Queue("a", form="rowlock"), {"ordered_by": "key"}, "needs form='lease'"),
        (Queue("a", lease=0), {}, "lease=0"),
        ("a" * 381, {}, "more than 380 bytes"),
        ("a", {"transactional": True, "workers": 11}, "pool_size=11"),
    ],
    ids=range(5),
)
def test_build_refuses(source, options, words):
    async def handle(row: dict): ...

    with pytest.raises(ExceptionGroup) as errors:
        App(subscriber(source, **options)(handle), name="default", broker=NOWHERE).build()
    assert any(words in str(error) for error in errors.value.exceptions), errors.value.exceptions


@pytest.mark.long
async def test_tls_and_the_packet_size(services_directory):
    async def cipher(url, **options):
        async with MySqlBroker(url, **options).connect() as connection:
            return (await connection.database.rows("show status like 'Ssl_cipher'"))[0][1]

    with servers.own(services_directory, "--max-allowed-packet=1M", "--wait-timeout=1") as server:
        database = server.facts.create()
        assert await cipher(database.url) and await cipher(database.url, ca=database.ca)
        assert await cipher(database.url, ca=database.ca, ssl_mode="verify_ca")
        assert not await cipher(database.url, ssl_mode="disabled")
        with pytest.raises(BrokerRefused, match="check ssl_mode and ca"):
            await cipher(database.url, ssl_mode="verify_identity")

        async with MySqlBroker(database.url).connect() as connection:
            sizes = [500_000, 600_000, *[100_000] * 20]
            messages = [Outgoing(name="a", body=b"\0" * size, message_id="m") for size in sizes]
            first, second, *others = await connection.publish(messages)
            assert (await connection.database.rows("select @@wait_timeout"))[0][0] == 41
        assert isinstance(second, TooLarge) and "max_allowed_packet" in str(second) and not any([first, *others])
        assert database.sql("select count(*) from streamfw_message") == [(21,)]

        server.facts.sql(f"set global max_allowed_packet = {2**26}")
        async with MySqlBroker(database.url, ssl_mode="disabled", command_timeout=120).connect() as connection:
            assert await connection.database.rows("select length(?)", [bytes(2**24)]) == ((2**24,),)  # three packets


async def test_a_rotated_password_is_read_again(mysql_server, mysql, tmp_path):
    (file := tmp_path / "password").write_text(mysql.password)
    url = mysql.url.replace(f":{mysql.password}", "")
    async with MySqlBroker(url, password_file=file).connect() as connection:
        mysql.kill_sessions()
        mysql_server.sql(f"alter user {mysql.user} identified by 'new one'")
        await eventually(lambda: _refused(connection))
        assert mysql.password not in connection.locked_out()
        file.write_text("new one")
        assert (await connection.check()).ok and connection.locked_out() is None


async def _refused(connection):
    return not (await connection.check()).ok and connection.locked_out()


async def test_keepalive_reaches_the_socket(url):
    link = await Login(parse_settings(url)).connect("autocommit = 1")
    own = link.driver._transport.get_extra_info("socket")
    enabled = own.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    link.abort()
    assert enabled


async def test_a_lent_connection_has_hung_up_after_a_reset(mysql):
    """asyncio closes the socket after a reset, but aiomysql still calls its connection open."""
    async with Proxy.to_tcp("127.0.0.1", mysql.port) as proxy:
        reader, writer = await asyncio.open_connection(proxy.host, proxy.port)
        await reader.read(1)
        link = LentLink(SimpleNamespace(_writer=writer, closed=False), timeout=1)
        assert not link.has_hung_up()
        proxy.cut()
        with pytest.raises(ConnectionResetError):
            await writer.wait_closed()
        assert link.has_hung_up()


async def test_a_silent_server_ends_a_statement(mysql):
    async with Proxy.to_tcp(mysql.host, mysql.port) as proxy:
        async with MySqlBroker(mysql.at(proxy.host, proxy.port).url, connect_timeout=60).connect() as connection:
            link = await connection.database.shared_pool.acquire()
            proxy.black_hole()
            with pytest.raises(BrokerUnavailable, match=r"no answer within 0\.1 s"):
                await link.run("do 0", timeout=0.1)
            connection.database.shared_pool.release(link)
            proxy.resume()
            assert (await connection.check()).ok
        proxy.cut()


async def test_the_server_frees_the_rows_of_a_renewal_whose_connection_has_fallen_silent(mysql):
    """Otherwise the next renewals would skip these rows until their leases have ended."""
    has_locked, lock = asyncio.Event(), "select version from streamfw_format for update skip locked"

    async def lock_and_fall_silent(session):
        assert await session.rows(lock)
        has_locked.set()
        await asyncio.Event().wait()

    async with MySqlBroker(mysql.url, lease=3600, command_timeout=60).connect() as connection:
        database = connection.database
        await database.renew(lambda session: session.rows(lock), None)  # opens a session before the term is known
        database.add_lease_term(10)
        renewal = asyncio.create_task(database.renew(lock_and_fall_silent, None))
        await eventually(has_locked.is_set)
        await eventually(lambda: database.write(lambda session: session.rows(lock)))
        await ended([renewal])


async def test_the_tables_are_created_once_and_have_a_format(mysql, url):
    async def connect(**options):
        async with MySqlBroker(url, **options).connect():
            pass

    with pytest.raises(BrokerRefused, match="streamfw mysql migrate"):
        await connect(auto_migrate=False)
    mysql.sql(*(await migrate(MySqlBroker(url), plan=True))[:-3])  # an interrupted start
    assert sum(map(bool, await asyncio.gather(*(migrate(MySqlBroker(url)) for _ in range(3))))) == 1
    await connect(auto_migrate=False)
    mysql.sql("update streamfw_format set version = 3, compatible = 2")
    with pytest.raises(BrokerRefused, match="upgrade streamfw"):
        await connect()
    mysql.sql("alter table streamfw_turn engine=MyISAM")
    with pytest.raises(BrokerRefused, match="streamfw_turn has no transactions"):
        await connect()
    with pytest.raises(BrokerRefused, match=r"1044|1049"):
        async with MySqlBroker(replace(mysql, database="missing").url).connect():
            pass


async def test_names_and_ids_are_compared_as_bytes(url):
    names = ["a", "A", "a ", "á"]
    async with MySqlBroker(url).connect() as connection:
        assert not any(await connection.publish([Outgoing(name=one, body=b"", message_id=one) for one in names]))
        for name in names:
            source = await connection.open(Subscription(name, "g"))
            assert [one.message_id for one in await source.fetch(10, 1000)] == [name]
            assert await connection.marks().add("g", [name]) == [name]


async def test_work_is_repeated_after_a_deadlock(mysql, url):
    mysql.sql("create table t (id int primary key, n int)", "insert into t values (1, 0), (2, 0)")
    both, calls = asyncio.Barrier(2), []

    def work(first, second):
        async def crossing(session):
            calls.append(first)
            await session.run("update t set n = n + 1 where id = ?", [first])
            if calls.count(first) == 1:
                await both.wait()
            await session.run("update t set n = n + 1 where id = ?", [second])

        return connection.database.write(crossing)

    async with MySqlBroker(url).connect() as connection:
        await asyncio.gather(work(1, 2), work(2, 1))
    assert len(calls) >= 3 and mysql.sql("select n from t") == [(2,), (2,)]


async def test_a_connection_to_a_former_primary_is_replaced(url):
    message = Outgoing(name="a", body=b"", message_id="m")
    async with MySqlBroker(url).connect() as connection:
        await connection.database.rows("set session transaction read only")
        (answer,) = await connection.publish([message])
        assert isinstance(answer, Unavailable)
        assert await connection.publish([message]) == [None]


async def test_the_rights_that_an_error_names_are_enough(mysql_server, mysql, url):
    mysql_server.sql(f"revoke create, index on {mysql.database}.* from {mysql.user}")
    with pytest.raises(BrokerRefused, match="also grant create, index and alter"):
        await migrate(MySqlBroker(url))
    mysql_server.sql(
        f"revoke all on {mysql.database}.* from {mysql.user}",
        f"grant select, insert, update, delete, create, index on {mysql.database}.* to {mysql.user}",
    )
    assert await migrate(MySqlBroker(url))


def test_verify_ca_accepts_certificates_that_the_strict_checks_of_python_refuse(monkeypatch):
    context = ssl.create_default_context()
    context.verify_flags |= ssl.VERIFY_X509_STRICT  # Python's default
    monkeypatch.setattr(ssl, "create_default_context", lambda cafile: context)
    tls = Login(parse_settings(f"{NOWHERE}?ssl_mode=verify_ca"))._tls_context()
    assert tls.verify_mode == ssl.CERT_REQUIRED and not tls.verify_flags & ssl.VERIFY_X509_STRICT


async def test_clusters_get_a_warning(url, monkeypatch, caplog):
    async with MySqlBroker(url).connect() as connection:
        assert not caplog.text
        database, rows = connection.database, connection.database.rows
        database.login.version = "8.0.40-Vitess"
        monkeypatch.setattr(database, "rows", lambda *_: rows("select 'wsrep_on', 'ON'"))
        await database.check_cluster()
    assert "Galera is not supported" in caplog.text and "Vitess is not supported" in caplog.text


@pytest.mark.parametrize("plugin", [b"mysql_clear_password", b"caching_sha2_password"])
async def test_an_unverified_server_does_not_get_the_password(plugin):
    greeting = b"\x0a8.4.0\0" + bytes(4) + b"12345678\0\xff\xf7\xff\x02\0\x0f\0\x15" + bytes(10) + b"123456789012\0"
    packets = [greeting + b"mysql_native_password\0", b"\xfe" + plugin + b"\0" + b"1" * 20 + b"\0", b"\x01\x04"]
    received, ended = [], asyncio.Event()

    async def serve(reader, writer):
        for number, packet in enumerate(packets):
            writer.write(len(packet).to_bytes(3, "little") + bytes([2 * number]) + packet)
            received.append(await reader.read(1000))
            if not received[-1]:
                break
        writer.close()
        ended.set()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        url = f"mysql://u:secret@127.0.0.1:{server.sockets[0].getsockname()[1]}/shop?ssl_mode=disabled"
        with pytest.raises(BrokerRefused, match=r"2059|2061"):
            await Login(parse_settings(url)).connect("")
        await ended.wait()
    assert b"secret" not in b"".join(received)

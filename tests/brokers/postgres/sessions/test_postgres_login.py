"""TLS, channel binding and changing secrets, judged by a server that accepts only TLS."""

import asyncio
import os
import secrets
import shutil
import socket
import ssl
import struct
from contextlib import asynccontextmanager
from unittest import mock

import asyncpg
import pytest

from streamfw import App, subscriber
from streamfw.brokerkit.secrets import Secret, SecretUnavailable
from streamfw.errors import BrokerRefused, BrokerUnavailable
from streamfw_postgres import Change, Transaction, Wal
from streamfw_postgres.sessions.login import Login
from streamfw_postgres.urls import split_url
from tests.helpers import eventually
from tests.services._certificates import make_certificates

BOUND = "sslmode=require&channel_binding=require"


class Role:
    def __init__(self, database):
        self.database, self.name = database, f"login_{secrets.token_hex(4)}"

    def url(self, query="", password=":p@ss w[ö]rd", host=None):
        host = host or f"localhost:{self.database.port}"
        return f"postgresql://{self.name}{password}@{host}/{self.database.database}?{query}"

    async def change(self, password):
        await self.database.administer(f"alter role {self.name} password '{password}'")


@pytest.fixture
async def role(database15):
    made = Role(database15)
    await database15.administer(
        f"create role {made.name} login replication password 'p@ss w[ö]rd' in role {database15.user}"
    )
    yield made
    await database15.administer(f"drop owned by {made.name} cascade; drop role {made.name}")


@pytest.fixture(scope="module")
def other(tmp_path_factory):
    """Certificates of another authority."""
    folder = tmp_path_factory.mktemp("certificates")
    make_certificates(folder)
    return folder


async def encrypted(login):
    login = Login(split_url(login)[0]) if isinstance(login, str) else login
    connection = await login.hosts.try_each("connecting", lambda place: login.connect(**place), {})
    try:
        return await connection.fetchval("select ssl from pg_stat_ssl where pid = pg_backend_pid()")
    finally:
        await connection.close()


@pytest.mark.sampled
@pytest.mark.postgres15
@pytest.mark.parametrize(
    "query", ["", "ssl=require", "ssl=True", "sslmode=REQUIRE&gssencmode=disable&", "channel_binding=prefer", BOUND]
)
async def test_pasted_urls_connect(role, query):
    assert await encrypted(f' "{role.url(query).replace("postgresql", "PostgreSQL+asyncpg")}"\r\n')


@pytest.mark.postgres15
@pytest.mark.parametrize(("query", "interval"), [("keepalives=1&keepalives_interval=17", 17), ("", 10)])
async def test_keepalives_reach_the_socket(role, query, interval):
    connection = await Login(split_url(role.url(query))[0]).connect()
    own = connection._transport.get_extra_info("socket")
    assert own.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
    assert own.getsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL) == interval
    await connection.close()


@pytest.mark.sampled
@pytest.mark.postgres15
@pytest.mark.parametrize("more", ["", "sslmode=verify-full", BOUND])
async def test_the_certificates_of_the_system(role, other, monkeypatch, more):
    query = f"sslrootcert=system&{more}"
    monkeypatch.setenv("SSL_CERT_FILE", str(role.database.tls))
    assert await encrypted(role.url(query))
    with pytest.raises(ssl.SSLCertVerificationError, match="mismatch"):
        await encrypted(role.url(query, host=f"127.1:{role.database.port}"))
    monkeypatch.setenv("SSL_CERT_FILE", str(other / "ca.crt"))
    with pytest.raises(ssl.SSLCertVerificationError):
        await encrypted(role.url(query, host=f"127.0.0.1:{role.database.port}"))


@pytest.mark.postgres15
@pytest.mark.parametrize("place", ["url", "bound", "environment", "service"])
async def test_an_authority_without_a_mode_is_verified(role, other, tmp_path, monkeypatch, place):
    ca = tmp_path / "ca"
    (tmp_path / "services").write_text(f"[shop]\nsslrootcert={ca}")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    if place == "environment":
        monkeypatch.setenv("PGSSLROOTCERT", str(ca))
    queries = {"url": f"sslrootcert={ca}", "bound": f"sslrootcert={ca}&channel_binding=require"}
    query = (queries | {"environment": "", "service": "service=shop"})[place]
    url = role.url(query, host=f"127.1:{role.database.port}")  # the certificate lacks this name
    with pytest.raises(BrokerRefused, match=r"sslrootcert=.*No such file"):
        await encrypted(url)
    shutil.copy(role.database.tls, ca)
    assert await encrypted(url)
    shutil.copy(other / "ca.crt", ca)
    with pytest.raises(ssl.SSLCertVerificationError):
        await encrypted(url)


@pytest.mark.postgres
async def test_an_authority_needs_tls_except_on_a_socket_or_with_a_stated_mode(database, other, monkeypatch):
    ca = f"sslrootcert={other / 'ca.crt'}"
    without_tls = f"{database.over_tcp().dsn}?{ca}"
    with pytest.raises(ConnectionError, match="rejected SSL upgrade"):
        await encrypted(without_tls)
    assert not await encrypted(f"{database.over_socket().dsn}&sslrootcert={other / 'missing'}")
    assert not await encrypted(f"{without_tls}&sslmode=prefer")
    monkeypatch.setenv("PGSSLMODE", "disable")
    assert not await encrypted(without_tls)


@pytest.mark.postgres15
@pytest.mark.parametrize("option", ["sslrootcert", "sslcert", "sslcrl"])
async def test_a_wrong_file_is_no_outage(role, tmp_path, option):
    url = role.url(f"sslmode=require&{option}={tmp_path}/file")
    with pytest.raises(BrokerRefused, match=f"{option}=.*No such file"):
        await encrypted(url)
    (tmp_path / "file").write_text("<html>")
    with pytest.raises(BrokerRefused, match=f"{option}=.*in PEM"):
        await encrypted(url)


@pytest.mark.postgres15
async def test_files_are_read_for_each_connection(role, other, tmp_path):
    ca, password = tmp_path / "ca", tmp_path / "password"
    shutil.copy(other / "ca.crt", ca)
    password.write_text("old")
    url = role.url(f"sslmode=verify-full&sslrootcert={ca}", "", f"127.0.0.1:{role.database.port}")
    login = Login(url, Secret(file=password))
    with pytest.raises(ssl.SSLCertVerificationError):
        await encrypted(login)
    shutil.copy(role.database.tls, ca)
    for word in ("first", "second"):
        await role.change(word)
        password.write_text(f"{word}\n")
        assert await encrypted(login)
    ca.unlink()
    with pytest.raises(SecretUnavailable, match="sslrootcert"):
        await encrypted(login)


@asynccontextmanager
async def tls_endpoint(certificates, serve):
    """Yield the host of a server that answers Postgres's request for TLS with its own certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates / "server.crt", certificates / "server.key")

    async def accept(reader, writer):
        try:
            request = await reader.readexactly(8)
            writer.write(b"S")
            await writer.start_tls(context)
            await serve(reader, writer, request)
        except OSError:
            pass
        finally:
            writer.transport.abort()

    async with asyncio.TaskGroup() as tasks:
        server = await asyncio.start_server(lambda *ends: tasks.create_task(accept(*ends)), "127.0.0.1", 0)
        async with server:
            yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


@pytest.mark.postgres15
async def test_the_server_notices_a_proxy_that_ends_tls(role, other, monkeypatch):
    async def copy(reader, writer):
        try:
            while data := await reader.read(65536):
                writer.write(data)
        finally:
            writer.transport.abort()

    async def relay(reader, writer, request):
        answers, server = await asyncio.open_connection("127.0.0.1", role.database.port)
        server.write(request)
        await answers.readexactly(1)
        await server.start_tls(ssl.create_default_context(cafile=role.database.tls), server_hostname="localhost")
        await asyncio.gather(copy(reader, server), copy(answers, writer), return_exceptions=True)

    async with tls_endpoint(other, relay) as host:
        assert await encrypted(role.url("sslmode=require", host=host))
        with pytest.raises(asyncpg.PostgresError, match="channel binding check failed"):
            await encrypted(role.url(BOUND, host=host))
        monkeypatch.setenv("PGCHANNELBINDING", "require")
        with pytest.raises(asyncpg.PostgresError, match="channel binding check failed"):
            await encrypted(role.url(host=host))


def request(step, content=b""):
    return b"R" + struct.pack("!ii", 8 + len(content), step) + content


@pytest.mark.sampled
@pytest.mark.tools
@pytest.mark.parametrize(
    "answer", [request(0), request(3), request(5, b"salt"), request(10, b"SCRAM-SHA-256\0\0"), b"Z\0\0\0\5I"]
)
async def test_a_weaker_login_gets_no_answer(other, answer):
    sent = []

    async def serve(reader, writer, _):
        await reader.readexactly(int.from_bytes(await reader.readexactly(4)) - 4)
        writer.write(answer)
        sent.extend(await reader.read(1000))

    async with tls_endpoint(other, serve) as host:
        with pytest.raises(BrokerRefused, match="does not offer SCRAM-SHA-256-PLUS"):
            await encrypted(f"postgres://me:word@{host}/shop?{BOUND}")
    assert not sent


@pytest.mark.tools
@pytest.mark.parametrize("final", [b"", request(12, b"v=" + b"A" * 43 + b"=")])
async def test_the_server_must_know_the_password(other, final):
    async def serve(reader, writer, _):
        await reader.read(1000)
        writer.write(request(10, b"SCRAM-SHA-256-PLUS\0\0"))
        nonce = (await reader.read(1000)).rpartition(b",r=")[2]
        writer.write(request(11, b"r=%sx,s=%s,i=4096" % (nonce, b"A" * 24)))
        assert b",p=" in await reader.read(1000)
        writer.write(final + request(0) + b"Z\0\0\0\5I")
        await reader.read()

    async with tls_endpoint(other, serve) as host:
        with pytest.raises(BrokerRefused, match="channel_binding=require"):
            await encrypted(f"postgres://me:word@{host}/shop?{BOUND}")


@pytest.mark.postgres15
async def test_a_bound_login_fails_like_any_other(role):
    with pytest.raises(asyncpg.InvalidPasswordError):
        await encrypted(role.url(BOUND, ":wrong"))
    with pytest.raises(BrokerRefused, match="needs TLS"):
        await encrypted(role.url("sslmode=disable&channel_binding=require"))
    with pytest.raises(BrokerUnavailable, match="does not match target_session_attrs=standby"):
        await encrypted(role.url(f"{BOUND}&target_session_attrs=standby"))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        hosts = f"127.0.0.1:{closed.getsockname()[1]}, localhost:{role.database.port}"
        assert await encrypted(role.url(f"{BOUND}&target_session_attrs=prefer-standby", host=hosts))


@pytest.mark.sampled
@pytest.mark.postgres15
@pytest.mark.parametrize("option", ["password_file", "password_function"])
async def test_a_configured_app_outlives_its_password(role, tmp_path, monkeypatch, option):
    """Queues, the handlers' pool and the log each log in again, with channel binding."""
    file, seen = tmp_path / "password", set()

    async def password():
        return file.read_text()

    async def rotate(word):
        await role.change(word)
        file.write_text(word)
        await role.database.administer(
            f"select pg_terminate_backend(pid, 60000) from pg_stat_activity where usename = '{role.name}'"
        )

    @subscriber("orders", transactional=True)
    async def store(number: int, transaction: Transaction) -> None:
        await transaction.execute("insert into orders values ($1) on conflict do nothing", number)

    @subscriber(Wal("orders", slot=role.name), group="log")
    async def follow(change: Change[dict]) -> None:
        seen.add(change.after["id"])

    await rotate("first")
    await role.database.administer(f"set role {role.name}; create table orders (id int primary key)")
    monkeypatch.setitem(globals(), "current_password", password)
    secret = str(file) if option == "password_file" else f"{__name__}:current_password"
    for name, value in {"url": role.url(f"{BOUND}&auto_migrate=yes", ""), option: secret}.items():
        monkeypatch.setenv(f"STREAMFW_BROKERS__DEFAULT__{name.upper()}", value)
    async with App(store, follow, name="default").running():
        for number in (1, 2):
            async with (publisher := App()).running():
                await publisher.publish("orders", number)
            await eventually(lambda number=number: number in seen, 60)
            if number == 1:
                await rotate("second")


@pytest.mark.postgres15
@pytest.mark.parametrize(
    ("variables", "query", "text"),
    [
        ({"PGCHANNELBINDING": "yes"}, "", "channel_binding='yes': write one of"),
        ({"PGSSLROOTCERT": "system"}, "sslmode=disable", "sslrootcert=system needs TLS"),
        ({"PGSSLMINPROTOCOLVERSION": "1.2"}, "sslrootcert=system", "write TLSv1.2 or TLSv1.3"),
        ({}, "sslmode=require&keepalives_count=1000", "keepalives_count=1000: the system refuses it"),
    ],
)
async def test_a_wrong_option_of_libpq_is_no_outage(role, variables, query, text):
    with mock.patch.dict(os.environ, variables), pytest.raises(BrokerRefused, match=text):
        await encrypted(role.url(query))

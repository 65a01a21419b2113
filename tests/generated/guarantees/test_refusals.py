"""Once an app has connected, a server that refuses new connections is an outage, whatever its reason."""

import re
import secrets
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import NamedTuple

import asyncpg
import pymysql
import pytest

from streamfw import App, subscriber
from streamfw.errors import BrokerRefused, OutcomeUnknown, Unavailable
from streamfw.outbox import Outbox
from tests.features.store.store_kit import Bare
from tests.helpers import eventually
from tests.services.pgbouncer import pgbouncer

from .cell import CELLS, cells
from .forms import FORMS, LONG_SECONDS, TABLES, Site

WITH_LOGINS = [name for name in CELLS if re.match(r"(postgres|shared_log|mysql|redis).*-none|\w+_lease-key", name)]
WITH_LOGINS.remove("sqlite_lease-key")


class Refusal(NamedTuple):
    """`cause`: words of the server. `begin` and `end` are commands of its administrator."""

    cause: str
    begin: str
    end: str


class Server(NamedTuple):
    """`cut` is the command that ends the app's connections."""

    url: str
    administer: Callable[[str], Awaitable[None]]
    cut: str
    refusals: list[Refusal]


async def postgres(database):
    name, admin = database.database, database.named("postgres").administer
    await admin(f"create role {name} login replication password '{database.password}' in role {database.user}")
    sql = await database.connect()
    await sql.execute(";".join(TABLES["postgres"]))
    await sql.close()
    cut = f"select pg_terminate_backend(pid, 60000) from pg_stat_activity where usename = '{name}'"
    role, base = f"alter role {name}", f"alter database {name}"
    closed = Refusal("not currently accepting", f"{base} allow_connections false", f"{base} allow_connections true")
    rename = f"{closed.begin}\n{cut}\n{base} rename to {name}_away"
    rights = f"connect on database {name}", f"public, {database.user}"
    read_only = "default_transaction_read_only"
    refusals = [
        closed,
        Refusal("permission denied", "revoke {} from {}".format(*rights), "grant {} to {}".format(*rights)),
        Refusal("does not exist", rename, f"{base}_away rename to {name}\n{closed.end}"),
        Refusal("not permitted to log in", f"{role} nologin", f"{role} login"),
        Refusal("authentication failed", f"{role} password 'other'", f"{role} password '{database.password}'"),
        Refusal("too many connections", f"{role} connection limit 0", f"{role} connection limit -1"),
        Refusal("read-only", f"{role} set {read_only} = on", f"{role} reset {read_only}"),
    ]
    return replace(database.over_tcp(), user=name), admin, cut, refusals


def mysql(database, root):
    name = database.database
    database.sql(*TABLES["mysql"])

    async def administer(command):
        if command != "cut":
            root.sql(command)
            return
        for (session,) in root.sql(f"select id from information_schema.processlist where user = '{name}'"):
            with suppress(pymysql.OperationalError):  # it has ended meanwhile
                root.sql(f"kill {session}")

    user = f"alter user {name}"
    refusals = [
        Refusal("error 1044", f"revoke all on {name}.* from {name}", f"grant all on {name}.* to {name}"),
        Refusal("locked", f"{user} account lock", f"{user} account unlock"),
        Refusal("error 1045", f"{user} identified by 'other'", f"{user} identified by '{database.password}'"),
        Refusal("password", f"{user} password expire", f"{user} identified by '{database.password}'"),
    ]
    return Server(database.url, administer, "cut", refusals)


def redis(server, stack):
    client = stack.enter_context(server.client())
    client.execute_command("ACL SETUSER shop on >secret ~* &* +@all")

    async def administer(command):
        client.execute_command(*command.split())

    refusals = [
        Refusal("refuses the login", "ACL SETUSER shop off", "ACL SETUSER shop on"),
        Refusal("max number of clients", "CONFIG SET maxclients 1", "CONFIG SET maxclients 1000"),
        Refusal("NOREPLICAS", "CONFIG SET min-replicas-to-write 1", "CONFIG SET min-replicas-to-write 0"),
    ]
    return Server(f"redis://shop:secret@127.0.0.1:{server.port}", administer, "CLIENT KILL USER shop", refusals)


@pytest.fixture
def pooled():
    return False


@pytest.fixture
def backing(cell_name, request, migrated):
    """Fixtures are requested outside of the event loop."""
    names = {"postgres": ["database"], "mysql": ["mysql", "mysql_server"], "redis": ["own_redis"]}
    return [request.getfixturevalue(name) for name in names[FORMS[cell_name.partition("-")[0]].server]]


@pytest.fixture
async def server(cell_name, backing, pooled):
    with ExitStack() as stack:
        if cell_name.startswith("mysql"):
            yield mysql(*backing)
        elif cell_name.startswith("redis"):
            yield redis(*backing, stack)
        else:
            database, *rest = await postgres(*backing)
            if pooled:
                database = stack.enter_context(
                    pgbouncer(database, "transaction", server_login_retry=0.2, query_wait_timeout=1)
                )
            yield Server(database.dsn, *rest)
            await rest[0](rest[1])


async def administer(server, *commands):
    for command in "\n".join(commands).splitlines():
        await server.administer(command)


async def is_sent(send, number):
    try:
        await send(number)
    except Unavailable, OutcomeUnknown:
        return False
    return True


async def assert_outlasts(refusal, server, app, send, handled, caplog, logged=None):
    async with app.running():
        await send(0)
        await eventually(lambda: 0 in handled)
        await administer(server, refusal.begin, server.cut)
        try:
            await eventually(lambda: refusal.cause in repr(app.health()) and not app.health().ok)
            await eventually(lambda: (logged or refusal.cause) in caplog.text)
        finally:
            await administer(server, refusal.end)
        await eventually(lambda: is_sent(send, 1))
        await eventually(lambda: 1 in handled and app.health().ok)
    caplog.clear()


def shop(cell_name, server, directory):
    """Return an app, a function that sends it a number, and the numbers that it has handled."""
    name, _, order = cell_name.partition("-")
    site = Site(f"g{secrets.token_hex(5)}", directory, server.url)
    handled = set()

    @subscriber(
        FORMS[name].source(site, "main", LONG_SECONDS), group=site.name, ordered_by="key" if order == "key" else None
    )
    async def handle(item: dict) -> None:
        handled.add(int(item.get("after", item)["number"]))

    app = App(handle, name=site.name, brokers=FORMS[name].brokers(site))

    async def send(number):
        if name != "postgres_wal":
            await app.publish(site.name, {"number": number}, key="key")
            return
        sql = await asyncpg.connect(server.url)
        await sql.execute(f"insert into item values ('{site.name}{number}', {number})")
        await sql.close()

    return app, send, handled


@cells("postgres_lease-key mysql_lease-none", WITH_LOGINS)
async def test_a_closed_database_is_an_outage(cell_name, server, tmp_path, caplog):
    await assert_outlasts(server.refusals[0], server, *shop(cell_name, server, tmp_path), caplog)


@cells("", WITH_LOGINS)
async def test_so_is_every_other_refusal(cell_name, server, tmp_path, caplog):
    writes_when_idle = not re.search("wal|own_advisory|shared", cell_name)
    for refusal in server.refusals[1:]:
        if writes_when_idle or refusal.cause != "read-only":
            await assert_outlasts(refusal, server, *shop(cell_name, server, tmp_path), caplog)


@pytest.mark.pgbouncer
@cells("", ["postgres_lease-key", "postgres_rowlock-none"])
@pytest.mark.parametrize("pooled", [True])
async def test_also_behind_a_pooler(cell_name, server, tmp_path, caplog):
    """PgBouncer keeps the reason of its server to itself, and gives one of its own.

    The log has only the first error of the outage, which may be that of the cut connection.
    """
    for refusal in server.refusals[:-1]:
        await assert_outlasts(
            refusal._replace(cause="was closed: "),
            server,
            *shop(cell_name, server, tmp_path),
            caplog,
            logged="fetching: Postgres: ",
        )


def shop_with_outbox(server):
    handled, name = set(), f"g{secrets.token_hex(5)}"

    @subscriber("orders")
    async def handle(number: int) -> None:
        handled.add(number)

    brokers = {"default": Bare(f"memory://{name}"), "db": server.url}
    app = App(handle, name=name, brokers=brokers, store="db", outbox=Outbox(always=True))
    return app, partial(app.publish, "orders"), handled


@cells("", ["postgres_lease-key", "mysql_lease-key"])
async def test_also_for_a_store_and_its_relay(cell_name, server, caplog):
    for refusal in server.refusals:
        await assert_outlasts(refusal, server, *shop_with_outbox(server), caplog)


@cells("postgres_lease-none", ["postgres_lease-none", "mysql_lease-none", "redis-none"])
async def test_a_refusal_at_the_start_ends_the_app(cell_name, server, tmp_path):
    app, *_ = shop(cell_name, server, tmp_path)
    refusal = server.refusals[0]
    await administer(server, refusal.begin)
    with pytest.raises(BrokerRefused, match=refusal.cause):
        async with app.running():
            pass
    await administer(server, refusal.end)

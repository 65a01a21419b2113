"""The shared servers, and the part of them that one case owns."""

import asyncio
import json
import secrets
import sqlite3
from collections import Counter
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, closing, contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from urllib.parse import urlsplit

import asyncpg
from aiokafka.admin import AIOKafkaAdminClient

from streamfw_postgres import PostgresBroker, migrate
from tests.brokers.kafka.kafka_kit import login_url
from tests.services import kafka, mysql, nats, postgres, rabbit, redis
from tests.services.pgbouncer import pgbouncer
from tests.services.proxy import Proxy

from . import logins
from .cases import HALF_BROKEN
from .economy import know_array_types, read_array_types
from .ledger import BACK, MAIN_GROUP, NEW, OTHER_GROUP, TIMEOUT
from .levers import Levers

_SETTINGS = {
    "max_connections": "900",
    "max_wal_senders": "150",
    "max_replication_slots": "150",
    "scram_iterations": "1",  # a login would be the largest cost of a case
    "max_locks_per_transaction": "16",
    "autovacuum": "off",
    "jit": "off",
}
_OF_ONE_CASE = _SETTINGS | {"max_connections": "200", "max_wal_senders": "4", "shared_buffers": "16MB"}
_POOLER = {"server_round_robin": 1, "default_pool_size": 100, "max_client_conn": 300, "server_login_retry": 0.2}
_TABLES = """
create table effect (place serial, item text);
create table item (key text primary key, number int, app text, act text);
create table job (
  id bigserial primary key, queue text not null, attempts int not null default 0,
  due timestamptz not null default now(), key text, headers jsonb, payload bytea, message_id text,
  leased_until timestamptz);
create index on job (queue, due, id); create index on job (queue, key, id);
create table cut ();  -- a row in it ends the connection when its transaction is about to commit
create function cut() returns trigger language plpgsql as
  'begin perform pg_terminate_backend(pg_backend_pid()), pg_sleep(60); return null; end';
create constraint trigger cut after insert on cut initially deferred for each row execute function cut();
"""
_SQLITE_TABLES = """
create table effect (place integer primary key, item text);
create table cut (place default -1 references effect deferrable initially deferred);  -- a row in it fails the commit
"""
# Apps may only read and write streamfw's rows, and every table is published.
_MANAGED = """
grant usage on schema streamfw to service, neighbour;
grant select, insert, update, delete on all tables in schema streamfw to service, neighbour;
grant select on all sequences in schema streamfw to service, neighbour;
alter default privileges in schema streamfw grant select on tables to service;  -- `rows_in` reads new partitions
create publication everything for all tables;
grant create on schema public to service;
set role service;
"""


@dataclass
class Servers:
    directory: Path
    postgres: postgres.Postgres
    array_types: dict
    kafka: kafka.Kafka | None
    rabbit: rabbit.Rabbit | None
    impatient_rabbit: rabbit.Rabbit | None  # its consumer_timeout is scaled down
    redis: str | None
    mysql: mysql.MySql | None


@contextmanager
def servers(directory, cases=None):
    """Provide the servers for these cases, or all. Postgres is the suite's own, because it needs many connections."""
    sources, impatient = {"kafka", "rabbit", "redis", "mysql"}, True
    if cases is not None:
        sources = {kind for case in cases for kind in (case.source, case.target)}
        impatient = any(map(needs_impatient_rabbit, cases))
    with ExitStack() as stack:
        server = stack.enter_context(postgres.own(postgres.NEWEST, directory, settings=_SETTINGS)).facts
        asyncio.run(_make_template(server))
        yield Servers(
            directory,
            server,
            asyncio.run(read_array_types(server.dsn)),
            stack.enter_context(kafka.shared(kafka.ONE, directory)) if "kafka" in sources else None,
            stack.enter_context(rabbit.shared(directory)) if {"rabbit", "stream"} & sources else None,
            stack.enter_context(_impatient_rabbit(directory)) if impatient else None,
            stack.enter_context(redis.own(directory, **redis.DURABLE)).url if "redis" in sources else None,
            stack.enter_context(mysql.shared(directory)) if "mysql" in sources else None,
        )


def needs_impatient_rabbit(case):
    return case.source == "rabbit" and case.has("timeout")


@contextmanager
def _impatient_rabbit(directory):
    """Before 3.12, the timeout can be set only for a whole node."""
    with rabbit.own(directory, settings={"consumer_timeout": str(round(TIMEOUT * 1000))}) as node:
        node.facts.evaluate("application:set_env(rabbit, channel_tick_interval, 500)")
        yield node.facts


async def _make_template(server):
    async with asyncpg.create_pool(server.dsn, min_size=1) as sql:
        await sql.execute(f"alter role current_user password '{server.password}'")
        for role in ("service", "neighbour", "web in role service"):
            await sql.execute(f"create role {role} login replication password '{server.password}'")
        await sql.execute("create database prepared")
    await migrate(PostgresBroker(server.named("prepared").dsn))
    async with asyncpg.create_pool(server.named("prepared").dsn, min_size=1) as sql:
        await sql.execute(_MANAGED + _TABLES)


def databases_of(case):
    """Return the names of the case's brokers on Postgres. Each has a database."""
    if case.change == "move":
        return ["db"] * case.on_postgres + ["target"] * (case.target == "postgres")
    apart = case.transaction == "store" or case.outbox != "none" or case.neighbours == "login"
    stores = case.inbox != "none" or case.neighbours == "app" or case.source == "stream" or case.limit == "rate"
    stores = stores or case.queue == "shared" or case.records_apart
    needed = {"default": case.on_postgres, "db": apart or (stores and not case.on_postgres)}
    return [name for name, yes in {**needed, "marks": case.marks == "other"}.items() if yes]


@dataclass
class Site:
    """Addresses by broker. Apps use `urls_of`. `direct` leads to the same databases, without outages and timeouts."""

    name: str
    ledger: Path
    urls: dict[str, str] = field(default_factory=dict)
    past_pooler: dict[str, str] = field(default_factory=dict)
    direct: dict[str, postgres.Postgres] = field(default_factory=dict)
    neighbour: dict[str, str] = field(default_factory=dict)  # the URLs with the other app's own logins
    foreign: str = ""  # the default broker, for other clients
    target: str = ""  # of a move
    mysql: mysql.MySql | None = None
    array_types: dict = field(default_factory=dict)

    def urls_of(self, role, case, config):
        urls = self.urls | self.neighbour if role == OTHER_GROUP else dict(self.urls)
        if (case.change, config) == ("move", NEW):
            urls["default"] = self.target
        elif (case.change, config) == ("url", NEW):
            urls["default"] = _respelled(urls["default"])
        return urls

    def aliases(self, case, config):
        """Return a configuration file with the former URL, as store.md and to-another-broker.md advise, or None."""
        if config == BACK:
            former = self.target
        elif (case.change, config) == ("url", NEW) and case.relayed:
            former = self.urls["default"]
        else:
            return None
        path = self.ledger.with_suffix(f".{secrets.token_hex(4)}.toml")
        path.write_text(f"outbox_aliases = [{json.dumps(former)}]")
        return path


def _respelled(url):
    """Return another URL of the same broker."""
    other = url.replace("127.0.0.1", "localhost").replace("postgresql:", "postgres:").replace("mysql:", "mariadb:")
    return other.replace("/queues.db", "/./queues.db")


@dataclass
class Proxies:
    """The proxies before the databases on Postgres, and before MySQL, Redis or NATS, if the case cuts them."""

    postgres: Proxy | None = None
    broker: Proxy | None = None


@asynccontextmanager
async def site_of(case, servers, admin, ledger):
    """Yield a new site, its proxies, and the levers of its servers."""
    site, proxies = Site(f"c{secrets.token_hex(5)}", ledger, array_types=servers.array_types), Proxies()
    know_array_types(case, site.array_types)
    levers = Levers(case, site, admin, servers.mysql)
    async with AsyncExitStack() as stack:
        servers = await _with_own_servers(case, servers, levers, stack)
        await _add_databases(case, servers, levers, site, proxies, stack)
        if not case.on_postgres and case.source != "memory":
            site.foreign = site.urls["default"] = await _add_broker(case.source, case, servers, site, levers, stack)
        if case.sessions == "expiring":  # this listener wants a new login every 2 s
            site.urls["default"] = login_url(servers.kafka.expiring, servers.kafka.logins["SCRAM-SHA-256"])
        if case.has("blip") and case.broker_fails_over:
            port = urlsplit(site.foreign).port
            proxies.broker = await stack.enter_async_context(Proxy.to_tcp("127.0.0.1", port))
            for urls in (site.urls, site.neighbour):
                if "default" in urls:
                    urls["default"] = urls["default"].replace(f":{port}", f":{proxies.broker.port}")
        if case.change == "move":
            site.urls["default"] = site.urls["db"] = site.urls["db" if case.on_postgres else "default"]
            site.target = site.urls.pop("target", "") or await _add_broker(
                case.target, case, servers, site, levers, stack
            )
        yield site, proxies, levers


async def _in_thread(stack, context):
    entered = await asyncio.to_thread(context.__enter__)
    stack.push_async_callback(asyncio.to_thread, context.__exit__, None, None, None)
    return entered


async def _with_own_servers(case, servers, levers, stack):
    """Return the servers of a case. A fault of a whole server needs one that no other case uses."""
    if case.source == "redis" and case.has("failover", "refusal"):
        levers.redis = await _in_thread(stack, redis.own(servers.directory, **redis.DURABLE))
        return replace(servers, redis=levers.redis.url)
    if case.broker_fails_over or not case.has("failover"):
        return servers
    # In a copy of a database on the same server, the numbers of transactions would not go back.
    levers.postgres = await _in_thread(stack, postgres.own(postgres.NEWEST, servers.directory, settings=_OF_ONE_CASE))
    await _make_template(levers.postgres.facts)
    pool = asyncpg.create_pool(levers.postgres.facts.dsn, min_size=1, max_size=1)
    levers.admin = await stack.enter_async_context(pool)
    return replace(servers, postgres=levers.postgres.facts)


async def _add_databases(case, servers, levers, site, proxies, stack):
    admin = levers.admin
    server, direct = replace(servers.postgres, user="service"), replace(servers.postgres, user="web")
    pooled = case.pooler != "none"
    if case.has("outage", "blip"):
        proxy = Proxy.to_tcp("127.0.0.1", server.port) if pooled else Proxy.to_unix(server.sockets, server.port)
        proxies.postgres = await stack.enter_async_context(proxy)
        server = server.at(proxy.host, proxy.port)
    for broker in databases_of(case):
        name = f"{site.name}_{broker}"
        await admin.execute(f"create database {name} owner service template prepared strategy file_copy")
        if not levers.postgres:
            stack.push_async_callback(_drop, admin, name)
        if case.has("timeout"):
            limit = f"idle_in_transaction_session_timeout = '{TIMEOUT}s'"
            await admin.execute(f"alter role service in database {name} set {limit}")
        reached = server
        if broker == "default" and case.has(*HALF_BROKEN) and not pooled:  # so that a replica has a way to it alone
            link = Path(stack.enter_context(TemporaryDirectory())) / "broker"
            link.symlink_to(server.host)
            reached = server.at(str(link), server.port)
        site.urls[broker], site.direct[broker] = reached.named(name).dsn, direct.named(name)
        if case.neighbours == "login":
            await admin.execute(f"grant create on database {name} to neighbour")  # for the publication of its outbox
            site.neighbour[broker] = replace(reached, user="neighbour").named(name).dsn
    if pooled:
        pooler = stack.enter_context(pgbouncer(server, "transaction", **_POOLER))
        site.past_pooler = site.urls if case.pooler == "direct" else {}
        site.urls = {broker: pooler.named(one.database).dsn for broker, one in site.direct.items()}


async def _add_broker(kind, case, servers, site, levers, stack):
    """Make the case's part of a server that is not Postgres, and return its URL."""
    if kind == "kafka":
        stack.push_async_callback(_delete_topics, servers.kafka, site.name)
        return servers.kafka.url
    if kind in ("rabbit", "stream"):
        node = servers.impatient_rabbit if needs_impatient_rabbit(case) else servers.rabbit
        vhosts = rabbit.Vhosts(node, "combinations")
        vhost = await asyncio.to_thread(vhosts.create)
        stack.push_async_callback(asyncio.to_thread, vhosts.drop, vhost)
        levers.vhost = vhost
        if case.neighbours == "login":
            site.neighbour["default"] = await asyncio.to_thread(logins.on_rabbit, vhost, site.name)
        return vhost.url
    if kind == "sqlite":
        path = f"{stack.enter_context(TemporaryDirectory())}/queues.db"
        with closing(sqlite3.connect(path)) as db:
            db.executescript(_SQLITE_TABLES)
        return f"sqlite:///{path}"
    if kind == "mysql":
        site.mysql = await _in_thread(stack, servers.mysql.temporary())
        await asyncio.to_thread(site.mysql.sql, "create table effect (place serial, item text)")
        return site.mysql.url
    if kind == "nats":
        users = logins.on_nats(site.name) if case.neighbours == "login" else {}
        levers.nats = await _in_thread(stack, nats.own(servers.directory, users=users))
        if not users:
            return levers.nats.url
        site.neighbour["default"] = levers.nats.url_as(OTHER_GROUP)
        return levers.nats.url_as(MAIN_GROUP)
    if case.neighbours == "login":
        own, site.neighbour["default"] = await asyncio.to_thread(logins.on_redis, servers.redis, site.name)
        return own
    return servers.redis


def in_file(site):
    """Return a context with a connection to the site's SQLite file."""
    return closing(sqlite3.connect(site.urls["default"].removeprefix("sqlite:///"), timeout=120))


async def _drop(admin, name):
    readers = "select pg_terminate_backend(active_pid, 60000) from pg_replication_slots where database = $1"
    await admin.execute(readers, name)
    await admin.execute(f"drop database {name} with (force)")


async def _delete_topics(server, prefix):
    admin = AIOKafkaAdminClient(bootstrap_servers=server.bootstrap)
    try:
        await admin.start()
        await admin.delete_topics([name for name in await admin.list_topics() if name.startswith(prefix)])
    finally:
        await admin.close()


async def rows_in(connections):
    """Count the rows of all of streamfw's tables, also of those that this suite does not know, and of ``job``."""
    rows = Counter()
    for sql in connections:
        tables = await sql.fetch("select tablename from pg_tables where schemaname = 'streamfw'")
        counts = " union all ".join(f"select '{name}', count(*) from streamfw.{name}" for (name,) in tables)
        rows.update(dict(map(tuple, await sql.fetch(f"{counts} union all select 'own job', count(*) from job"))))
    return +rows

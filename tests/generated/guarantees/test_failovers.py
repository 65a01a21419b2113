"""Another server takes over behind one address. It lacks the last commits, and uses their ids again."""

import asyncio
import re
import secrets
from collections import defaultdict
from contextlib import AsyncExitStack, suppress
from dataclasses import replace

import asyncpg
import pytest

from streamfw import App, subscriber
from streamfw.errors import PublishError
from streamfw_postgres import PostgresBroker, migrate
from streamfw_postgres.sessions.database import Database
from streamfw_postgres.sessions.settings import own_settings
from tests.helpers import eventually, worked_off
from tests.services import mysql, redis
from tests.services.pgbouncer import pgbouncer
from tests.services.postgres_pair import pair
from tests.services.proxy import Proxy

from .cell import CELLS, cells
from .forms import FORMS, LONG_SECONDS, TABLES, Site

pytestmark = pytest.mark.slow

# The write-ahead log has its own tests of failovers.
REPLICATED = [name for name in CELLS if re.match(r"postgres_(?!wal)|shared_log|mysql|redis", name)]
WITH_GROUPS = [name for name in REPLICATED if not re.search("_own_|shared", name)]  # a lost log ends the app
KEYS = 20


def switch(proxy, port):
    """Clients see no error, unless they have a statement under way."""
    proxy.redirect("127.0.0.1", port)
    proxy.cut()


class Postgres:
    """`url` is the address of the apps. `new_url` leads to the standby."""

    async def start(self, stack, directory, pooled):
        self._pair = await stack.enter_async_context(pair())
        primary = self._pair.primary
        await migrate(PostgresBroker(primary.facts.dsn))
        await primary.execute(";".join(TABLES["postgres"]))
        self._proxy = proxy = await stack.enter_async_context(Proxy.to_tcp("127.0.0.1", primary.facts.port))
        behind = primary.facts.at(proxy.host, proxy.port)
        self.url, self.new_url = behind.dsn, self._pair.standby.facts.dsn
        if pooled:
            self.url = stack.enter_context(pgbouncer(behind, "transaction")).dsn

    async def stop_replication(self):
        await self._pair.replayed()
        await self._pair.cut_off()
        assert await self._pair.standby.fetchval("select pg_promote()")

    def switch(self):
        switch(self._proxy, self._pair.standby.facts.port)

    async def switch_while_idle(self):
        """A login at the pooler shows that its event loop has seen the end of its idle connections."""
        self.switch()
        await eventually(lambda: self._proxy.connections == 0)
        await (await asyncpg.connect(self.url)).close()


class MySql:
    """The replica is a copy of the tables on a second server."""

    async def start(self, stack, directory, pooled):
        old, new = [stack.enter_context(mysql.own(directory, f"--server-id={n}")).facts for n in (1, 2)]
        self._old = old.create()
        self._old.sql(*TABLES["mysql"])
        name, password = self._old.database, self._old.password
        new.sql(f"create database {name}", f"create user {name} identified by '{password}'")
        new.sql(f"grant all on {name}.* to {name}")
        self._new = self._old.at(new.host, new.port)
        self._new.sql()
        self._proxy = proxy = await stack.enter_async_context(Proxy.to_tcp("127.0.0.1", old.port))
        self.url, self.new_url = self._old.at(proxy.host, proxy.port).url, self._new.url

    async def stop_replication(self):
        with self._new.connect() as connection, connection.cursor() as cursor:
            for (table,) in self._old.sql("show tables"):
                cursor.execute(self._old.sql(f"show create table {table}")[0][1])
                for row in self._old.sql(f"select * from {table}"):
                    cursor.execute(f"insert into {table} values %s", [row])

    def switch(self):
        switch(self._proxy, self._new.port)


class Redis:
    async def start(self, stack, directory, pooled):
        self._old = old = stack.enter_context(redis.own(directory, repl_diskless_sync_delay=0))
        self._new = new = stack.enter_context(redis.own(directory, masterauth=old.password))
        with new.client() as replica:
            replica.replicaof("127.0.0.1", old.port)
            replica.config_set("requirepass", old.password)
        new.password = old.password
        self._proxy = proxy = await stack.enter_async_context(Proxy.to_tcp("127.0.0.1", old.port))
        self.url, self.new_url = old.url_at(proxy.port), new.url

    async def stop_replication(self):
        with self._old.client() as primary, self._new.client() as replica:
            primary.set("replicated", 1)
            await eventually(lambda: replica.info("replication")["master_link_status"] == "up")
            await eventually(lambda: replica.get("replicated"))
            replica.replicaof("NO", "ONE")

    def switch(self):
        switch(self._proxy, self._new.port)


class Shop:
    """One cell. Its handler holds the messages whose numbers are in `held` until `gate` is set."""

    def __init__(self, cell_name, servers, directory):
        name, _, order = cell_name.partition("-")
        self.servers, self._form, self.is_ordered = servers, FORMS[name], order == "key"
        self._site = Site(f"g{secrets.token_hex(5)}", directory, servers.url)
        self.name = self._site.name
        self.begun, self.held, self.gate = [], set(), asyncio.Event()

    def app(self, url):
        source = self._form.source(self._site, "main", LONG_SECONDS)

        @subscriber(source, group="main", workers=8, ordered_by="key" if self.is_ordered else None)
        async def handle(number: int) -> None:
            self.begun.append(number)
            if number in self.held:
                await self.gate.wait()

        return App(handle, name=self.name, brokers=self._brokers(url), drain_timeout=0.1)

    def _brokers(self, url):
        return self._form.brokers(replace(self._site, url=url))

    async def publish(self, url, numbers, name=None):
        async with App(name=self.name, brokers=self._brokers(url)).running() as sender:
            answers = await sender.publish_many(name or self.name, list(numbers), key_of=lambda n: f"key{n % KEYS}")
        assert not any(isinstance(answer, PublishError) for answer in answers)

    async def until_begun(self, numbers):
        await worked_off(lambda: len(set(numbers).difference(self.begun)))

    def assert_order(self, numbers):
        by_key = defaultdict(list)
        for number in dict.fromkeys(self.begun) if self.is_ordered else ():
            if number in numbers:
                by_key[number % KEYS].append(number)
        assert [begun for begun in by_key.values() if begun != sorted(begun)] == []


@pytest.fixture
def pooled():
    return False


@pytest.fixture
async def shop(cell_name, pooled, services_directory, tmp_path):
    servers = {"postgres": Postgres, "mysql": MySql, "redis": Redis}[FORMS[cell_name.partition("-")[0]].server]()
    async with AsyncExitStack() as stack:
        await servers.start(stack, services_directory, pooled)
        yield Shop(cell_name, servers, tmp_path)


async def assert_new_messages_keep_their_order(shop):
    servers, old, new = shop.servers, range(600), range(1000, 2200)
    async with shop.app(servers.url).running() as app:
        await shop.publish(servers.url, [-1])
        await shop.until_begun([-1])
        await servers.stop_replication()
        await shop.publish(servers.url, old)
        await shop.until_begun(old)
        await shop.publish(servers.new_url, new)
        servers.switch()
        await shop.until_begun(new)
        await eventually(lambda: app.health().ok)
    shop.assert_order(new)


@cells("postgres_lease-key", REPLICATED)
async def test_new_messages_keep_their_order(shop):
    await assert_new_messages_keep_their_order(shop)


@pytest.mark.pgbouncer
@cells("", [name for name in REPLICATED if re.match(r"(postgres_(lease|fair)|shared_log)-key", name)])
@pytest.mark.parametrize("pooled", [True])
async def test_new_messages_keep_their_order_behind_a_pooler_that_keeps_its_clients(shop):
    await assert_new_messages_keep_their_order(shop)


@pytest.mark.pgbouncer
@cells("postgres_lease-none", ["postgres_lease-none"])
@pytest.mark.parametrize("pooled", [True])
@pytest.mark.parametrize("method", ["execute", pytest.param("fetch", marks=pytest.mark.repetition)])
async def test_a_session_that_a_pooler_keeps_reports_the_new_server_before_its_statement(shop, method):
    servers, moves = shop.servers, []
    database = Database(servers.url, 60, pool_mode="transaction")
    database.watch.listeners.append(moves.append)
    session = await database.connect("testing", own_settings(60))
    try:
        await servers.stop_replication()
        await servers.switch_while_idle()
        await getattr(session, method)("insert into public.job (lane) values ('once')")
        assert (moves, await session.fetchval("select count(*) from public.job")) == ([True], 1)
    finally:
        session.terminate()


@cells("postgres_own_rowlock-none", REPLICATED)
async def test_a_message_of_the_old_server_does_not_end_a_new_one_with_its_id(shop):
    servers, old, new = shop.servers, range(60), range(1000, 1200)
    async with shop.app(servers.url).running() as app:
        await servers.stop_replication()
        await shop.publish(servers.url, old)
        await shop.until_begun(old)
        shop.held = {60, 61, 62}
        await shop.publish(servers.url, sorted(shop.held))
        await shop.until_begun(shop.held)
        await shop.publish(servers.new_url, [999])  # so that each id comes back with another key
        await shop.publish(servers.new_url, new)
        servers.switch()
        with suppress(AssertionError, TimeoutError):  # time for claims that must not overtake; they may also wait
            await eventually(lambda: new[-1] in shop.begun, 3)
        shop.gate.set()
        await shop.until_begun(new)
        await eventually(lambda: app.health().ok)
    shop.assert_order(new)


@cells("", WITH_GROUPS)
async def test_a_group_that_the_new_server_lacks_takes_no_messages_of_another(shop):
    servers = shop.servers
    await shop.publish(servers.url, [])  # creates the tables
    await servers.stop_replication()
    async with shop.app(servers.url).running():
        await shop.publish(servers.url, [1])
        await shop.until_begun([1])
        for number in range(3):
            await shop.publish(servers.new_url, [-1], name=f"another{number}")
        await shop.publish(servers.new_url, range(10, 50))
        servers.switch()
        await shop.until_begun(range(10, 50))
    assert -1 not in shop.begun
    shop.assert_order(range(10, 50))

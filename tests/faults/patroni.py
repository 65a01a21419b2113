"""Follows docs/changes/patroni.md on a real Patroni, and then fails over under traffic.

Each order is a row and a message, which commit together. A raw handler and a session with ``pool_pre_ping`` read the
message, and a handler with an inbox reads the row's change. Each of the three must have its effect once for each order.
The app reaches each member through a proxy, which goes silent when that member is killed.
"""

import asyncio
import json
import logging
import random
import re
import shutil
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from itertools import count
from pathlib import Path

import asyncpg
import yaml
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

from streamfw import App, subscriber
from streamfw.errors import BrokerError, PublishError
from streamfw.inbox import Inbox
from streamfw.orm.sqlalchemy import Sessions
from streamfw_postgres import PostgresBroker, Transaction
from streamfw_postgres.errors import DRIVER_ERRORS
from tests.services.proxy import Proxy

log = logging.getLogger("streamfw.soak")
PAGE = Path(__file__).parents[2] / "docs/changes/patroni.md"
READERS = ("raw", "session", "change")
_PATIENCE = 180  # Postgres starts its worker for slots at most once per minute


def blocks(language):
    return re.findall(rf"```{language}\n(.*?)```", PAGE.read_text(), re.DOTALL)


async def values(member, sql, database="shop"):
    connection = await member.facts.named(database).connect()
    try:
        return [row[0] for row in await connection.fetch(sql)]
    finally:
        connection.terminate()


async def until(what, condition):
    """Wait for a condition, while its server may be away."""
    log.info("waiting until %s", what)
    for _ in range(2 * _PATIENCE):
        with suppress(*DRIVER_ERRORS):
            if await condition():
                return
        await asyncio.sleep(0.5)
    raise AssertionError(f"waited in vain until {what}")


class Operator:
    """Does what the page says."""

    def __init__(self, cluster):
        self._cluster = cluster
        self.primary, self.standby = cluster.members

    async def control(self, *words, given=""):
        return await asyncio.to_thread(self._cluster.control, *words, given=given)

    async def until_roles(self, standby="Sync Standby"):
        async def has_roles():
            listed = json.loads(await self.control("list", "--format", "json"))
            roles = {one["Member"]: (one["Role"], one["State"]) for one in listed}
            if sorted(roles.values()) != [("Leader", "running"), (standby, "streaming")]:
                await asyncio.sleep(1)
                return False
            self.primary, self.standby = sorted(self._cluster.members, key=lambda member: roles[member.name])
            return True

        await until(f"there is a leader and a {standby}", has_roles)

    async def until_each(self, sql):
        for member in self._cluster.members:
            await until(f"{member.name} answers {sql}", lambda member=member: values(member, sql, "postgres"))

    async def set_up(self):
        await self.until_each("select 1")
        await self.until_roles("Replica")
        await self.control("edit-config", "--apply", "-", "--force", "--quiet", given=blocks("yaml")[0])
        await self.until_each("select 1 from pg_settings where name = 'wal_level' and pending_restart")
        await self.control("restart", "shop", "--force")
        await self.until_roles()
        await self.await_slot(self.primary, self.standby.name)
        await self.await_slot(self.standby, self.primary.name)
        await values(self.primary, "create database shop", "postgres")
        await values(self.primary, "create table orders (id int primary key)")
        await values(self.primary, "create table effect (reader text, id int)")

    async def await_slot(self, member, slot):
        settings = yaml.safe_load(blocks("yaml")[1].replace("db2", repr(slot)))
        member.config["postgresql"]["parameters"] |= settings["postgresql"]["parameters"]
        member.write()
        await self.control("reload", "shop", member.name, "--force")

    async def until_synced(self):
        async def is_synced():
            await values(self.primary, "select pg_log_standby_snapshot()")  # or it takes 15 s for each step
            return await values(self.standby, blocks("sql")[0])

        await until("the standby has the slot", is_synced)

    async def after_failover(self, former):
        await self.until_roles()
        assert self.standby is former, "the primary has not changed"
        for member in self._cluster.members:
            await values(member, blocks("sql")[1])
        await self.until_synced()

    async def pause_and_resume(self):
        """A slot outside of the page's settings shows when Patroni has cleaned up."""
        await self.control("pause", "--wait")
        for name, database in (("ignored", "shop"), ("unknown", "postgres")):
            await values(self.primary, f"select pg_create_logical_replication_slot('{name}', 'pgoutput')", database)
        await self.control("resume", "--wait")
        is_gone = "select 1 where not exists (select from pg_replication_slots where slot_name = 'unknown')"
        await until("Patroni has dropped the unknown slot", lambda: values(self.primary, is_gone))
        await values(self.primary, "select pg_drop_replication_slot('ignored')")


class Shop:
    """The service, its traffic and its faults. `accepted`: the orders whose commit was answered."""

    def __init__(self, operator, proxies):
        self.operator = operator
        self.accepted = set()
        self._proxies = proxies
        self._numbers = count(1)

    @asynccontextmanager
    async def running(self):
        page = {}
        exec(blocks("python")[0], page)
        hosts = [f"127.0.0.1:{proxy.port}" for proxy in self._proxies.values()]
        login = f"postgres:{self.operator.primary.facts.password}"
        url = page["url"].replace("db1,db2", f"{login}@{','.join(hosts)}")
        query = f"host={hosts[0]}&host={hosts[1]}&target_session_attrs=read-write&connect_timeout=3"
        engine = create_async_engine(f"postgresql+psycopg://{login}@/shop?{query}", pool_pre_ping=True)

        @subscriber("placed", group="raw", transactional=True, workers=3)
        async def raw(number: int, db: Transaction) -> None:
            await db.execute("insert into effect values ('raw', $1)", number)

        @subscriber("placed", group="session", transactional=True, workers=1)
        async def session(number: int, db: AsyncSession) -> None:
            await db.execute(text(f"insert into effect values ('session', {number})"))

        @subscriber(page["orders"], transactional="default", middleware=[Inbox()])
        async def change(row: dict[str, int], db: Transaction) -> None:
            await db.execute("insert into effect values ('change', $1)", row["id"])

        broker = PostgresBroker(url, auto_migrate=True, connect_timeout=3, command_timeout=5)
        app = App(raw, session, change, name="shop", broker=broker, components=[Sessions(async_sessionmaker(engine))])
        async with app.running() as self.app, asyncio.TaskGroup() as tasks:
            selling = tasks.create_task(self._sell())
            yield
            selling.cancel()
            await asyncio.wait([selling])
            await self.until_handled(READERS)
            await until("the app is healthy", lambda: asyncio.sleep(0, app.health().ok))
        await engine.dispose()
        async with broker.connect() as connection:
            assert not await connection.slot_commands.gaps(), "the log has a gap"

    async def _sell(self):
        facts = self.operator.primary.facts.named("shop")
        ports = [member.facts.port for member in self._proxies]
        while True:
            await asyncio.sleep(0.5)
            with suppress(*DRIVER_ERRORS, BrokerError, PublishError):
                sql = await facts.connect(host=[facts.host] * 2, port=ports, target_session_attrs="read-write")
                try:
                    await self._sell_on(sql)
                finally:
                    sql.terminate()

    async def _sell_on(self, sql: asyncpg.Connection):
        for number in self._numbers:
            async with sql.transaction():
                await sql.execute("insert into orders values ($1)", number)
                await self.app.publish("placed", number, using=sql)
            self.accepted.add(number)
            await asyncio.sleep(0.05)

    async def until_handled(self, readers):
        """Wait for the effects of all orders so far."""
        primary = self.operator.primary
        (last,) = await values(primary, "select max(id) from orders")
        for reader in readers:
            left = f"select id from orders where id <= {last} except select id from effect where reader = '{reader}'"
            done = f"select 1 where not exists ({left})"
            await until(f"the {reader} handler has caught up", lambda done=done: values(primary, done))

    async def switch_over(self):
        operator = self.operator
        former = operator.primary
        await operator.control("switchover", "--candidate", operator.standby.name, "--force")
        await operator.after_failover(former)
        await self.until_handled(READERS)

    async def lose_primary(self):
        """All handlers must work again while the machine is still silent."""
        operator = self.operator
        former = operator.primary
        proxy = self._proxies[former]
        proxy.forget()
        proxy.hang()
        await asyncio.to_thread(former.kill)
        operator.primary = operator.standby
        is_new = f"select id from orders where id > {next(self._numbers)}"
        await until("the new primary takes orders", lambda: values(operator.primary, is_new))
        await self.until_handled(("raw", "session"))
        await operator.await_slot(operator.primary, "")
        await self.until_handled(READERS)

        former.start()
        proxy.resume()
        await operator.await_slot(operator.primary, former.name)
        await operator.after_failover(former)


async def _run(cluster, seed):
    operator = Operator(cluster)
    await operator.set_up()
    async with AsyncExitStack() as stack:
        proxies = {}
        for member in (operator.primary, operator.standby):
            proxies[member] = await stack.enter_async_context(Proxy.to_tcp("127.0.0.1", member.facts.port))
        shop = Shop(operator, proxies)
        async with shop.running():
            await operator.until_synced()
            for fault in (shop.switch_over, shop.lose_primary)[:: -1 if seed % 2 else 1]:
                await asyncio.sleep(random.Random(seed).uniform(0, 2))
                await fault()
        await operator.pause_and_resume()
        async with shop.running():
            await asyncio.sleep(2)

    orders = await values(operator.primary, "select id from orders order by id")
    assert shop.accepted <= set(orders), "a failover has lost commits"
    for reader in READERS:
        effects = await values(operator.primary, f"select id from effect where reader = '{reader}' order by id")
        assert effects == orders, f"the {reader} handler has {len(effects)} effects for {len(orders)} orders"
    return len(orders) * len(READERS)


def patroni_round(cluster, directory, seed):
    """Return the counts of a round. The logs stay in `directory`."""
    handler = logging.FileHandler(directory / "apps.log")
    handler.setFormatter(logging.Formatter("%(asctime)s %(message)s"))
    logging.getLogger("streamfw").addHandler(handler)
    log.setLevel(logging.INFO)
    try:
        messages = asyncio.run(_run(cluster, seed))
    finally:
        logging.getLogger("streamfw").removeHandler(handler)
        handler.close()
        for member in cluster.members:
            shutil.copy(member.folder / "log", directory / f"{member.name}.log")
    return {"faults": {"failovers": 2}, "published": messages, "handled": messages, "lost": 0, "duplicates": 0}

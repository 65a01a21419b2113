"""The former primary stays up after a switchover."""

from typing import Annotated

import pytest
from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import Session

from streamfw import App, Publisher, subscriber
from streamfw.outbox import Outbox
from streamfw_postgres import PostgresBroker, Queue, Transaction, Wal
from streamfw_postgres.sessions.database import Database
from tests.helpers import eventually
from tests.services.postgres_pair import pair
from tests.services.proxy import Proxy

pytestmark = [pytest.mark.slow, pytest.mark.timeout(180)]
QUEUES = ("leased", "locked", "advisory", "keyed", "blocking")


@pytest.mark.long
async def test_transactional_handlers_and_the_log_follow_the_address():
    changes = set()

    @subscriber("leased", broker="db", transactional=True, attempts=1)
    @subscriber(Queue("locked", form="rowlock"), broker="db", transactional=True, attempts=1)
    @subscriber(Queue("advisory", form="advisory"), broker="db", transactional=True, attempts=1)
    @subscriber("keyed", broker="db", ordered_by="key", transactional=True, attempts=1)
    @subscriber("forwarded", transactional="db", attempts=1)
    async def raw(number: int, db: Transaction):
        await db.execute("insert into sale values ($1)", number)

    @subscriber("blocking", broker="db", transactional=True, attempts=1)
    def blocking(number: int, db: Session):
        db.execute(text(f"insert into sale values ({number})"))

    @subscriber("outside", transactional="db", attempts=1)
    async def only_publish(number: int, db: AsyncSession, forwarded: Annotated[Publisher[int], "forwarded"]):
        await forwarded.publish(number)

    @subscriber(Wal("sale", failover=True), broker="db")
    async def changed(row: dict[str, int]):
        changes.add(row["id"])

    async def sell(node, number):
        async with App(broker=node.facts.dsn).running() as sender:
            for queue in QUEUES:
                await sender.publish(queue, number, key="a")
        await app.publish("outside", number)
        await eventually(lambda: node.fetchval("select count(*) = 6 from sale where id = $1", number))

    async with pair() as servers, Proxy.to_tcp("127.0.0.1", servers.primary.facts.port) as proxy:
        old, new = servers.primary, servers.standby
        await old.execute("create table sale (id int, serial serial primary key)")
        await servers.configure(sync_slots=True)
        db = PostgresBroker(old.facts.at(proxy.host, proxy.port).dsn, auto_migrate=True, poll=0.1)
        app = App(
            raw,
            blocking,
            only_publish,
            changed,
            name="shop",
            brokers={"default": "memory://", "db": db},
            outbox=Outbox("db"),
        )
        async with app.running():
            await sell(old, 1)
            await servers.slots_synced()
            await eventually(lambda: old.fetchval("select count(*) = 0 from streamfw.message"))
            await old.set(default_transaction_read_only="on")
            await servers.replayed()
            assert await new.fetchval("select pg_promote()")
            proxy.redirect("127.0.0.1", new.facts.port)
            await sell(new, 2)
            await eventually(lambda: changes == {1, 2} and app.health().ok)


async def test_vacuum_full_ends_no_session_that_holds_locks(database):
    sessions = Database(database.dsn, 60)
    locking = await sessions.connect_direct("locking", {})
    try:
        await database.administer("vacuum full pg_class")
        await (await sessions.connect("publishing", {})).close()
        assert await locking.fetchval("select true")
    finally:
        locking.terminate()
        await sessions.stop()


@pytest.mark.long
async def test_the_warning_names_its_own_slot_and_no_setting(caplog):
    @subscriber(Wal("sale", slot="sales", failover=True))
    async def changed(row: dict[str, int]): ...

    async with pair() as servers:
        await servers.primary.execute("create table sale (id int primary key)")
        create = "select pg_create_logical_replication_slot('sales', 'pgoutput', failover => true)"
        await servers.primary.execute(create)
        await servers.promote(planned=True)
        await servers.primary.execute(create)
        former, facts = servers.standby, servers.primary.facts
        (former.own.server.data / "standby.signal").touch()
        (former.own.server.data / "standby.signal").chmod(0o666)
        await former.start()
        await former.set(primary_conninfo=facts.dsn)
        await servers.configure(sync_slots=True, hold_back=True)

        async with App(changed, name="default", broker=PostgresBroker(servers.url, auto_migrate=True)).running():
            assert "has a slot 'sales' of its own" in caplog.text
            assert "sync_replication_slots" not in caplog.text
        async with App(changed, name="default", broker=facts.dsn).running():
            assert "if a standby was the primary before, drop its own failover slots" in caplog.text

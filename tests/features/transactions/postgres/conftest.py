import pytest

from streamfw import App, Backoff
from streamfw_postgres import PostgresBroker
from tests.brokers.postgres.conftest import walks_count_as_quick  # noqa: F401
from tests.helpers import eventually

AT_ONCE = Backoff(first=0.01, factor=1, max=0.01)


class Shop:
    """A database with the table `sale`, which shows the transaction of each row."""

    def __init__(self, database, sql):
        self.database, self.sql = database, sql

    def app(self, *handlers, url=None, options=None, **more):
        return App(
            *handlers,
            broker=PostgresBroker(url or self.database.dsn, poll=0.05, **options or {}),
            **{"name": "default", **more},
        )

    async def load(self, numbers, identity=lambda n: f"m{n}", key=lambda n: None):
        async with self.app().running() as app:
            for n in numbers:
                await app.publish("orders", n, message_id=identity(n), key=key(n))

    async def waiting(self, queue):
        rows = await self.sql.fetch(
            "select body from streamfw.message m join streamfw.consumer c on c.id = consumer where queue = $1", queue
        )
        return sorted(int(row[0]) for row in rows)

    async def drain(self, app):
        async def empty():
            return not await self.waiting("orders")

        async with app.running():
            await eventually(empty, 60)

    async def sales(self):
        return await self.sql.fetchval("select array(select n from sale order by id)")

    async def commits(self):
        return await self.sql.fetchval("select array(select count(*) from sale group by tx order by min(id))")

    async def marks(self):
        return set(await self.sql.fetchval("select array(select message_id from streamfw.inbox)"))


@pytest.fixture
def endless_chains(monkeypatch):
    """A chain of transactions goes on however slow the machine is."""
    monkeypatch.setattr("streamfw_postgres.store.transaction.MAX_CHAIN_SECONDS", float("inf"))


@pytest.fixture
async def shop(migrated, database):
    sql = await database.connect()
    await sql.execute("create table sale (id serial primary key, n int, tx bigint default txid_current())")
    yield Shop(database, sql)
    await sql.close()

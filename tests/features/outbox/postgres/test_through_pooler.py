"""Publishing, wake-ups, the outbox and schedules through PgBouncer in transaction mode."""

from datetime import datetime

import asyncpg
import psycopg
import pytest

from streamfw import App, Limit, every, subscriber
from streamfw.errors import Rejected
from streamfw.outbox import Outbox, Tracked
from streamfw_postgres import PostgresBroker
from streamfw_postgres.publish.notifications import WakeRegistry
from tests.features.outbox.postgres.kit import Target, empty
from tests.features.outbox.postgres.test_commit_wakes import asleep, eventually
from tests.publish_results import results_of
from tests.services.pgbouncer import pgbouncer

pytestmark = [pytest.mark.pgbouncer, pytest.mark.usefixtures("migrated")]

LEFT = """select array(select name from pg_settings where source = 'session'
    and name not in ('application_name', 'client_encoding', 'transaction_isolation')  -- each begin resets that
  union all select name from pg_prepared_statements union all select pg_listening_channels())"""


@pytest.fixture
def pooled(url, database):
    with pgbouncer(database, "transaction", server_round_robin=1, default_pool_size=3) as pooler:
        yield pooler.dsn
        with psycopg.connect(pooler.dsn, autocommit=True, prepare_threshold=None) as other:
            assert [other.execute(LEFT).fetchone()[0] for _ in range(3)] == [[]] * 3


@pytest.mark.sampled
@pytest.mark.parametrize("emit", [False, True])
async def test_commits_wake_the_relay(url, pooled, database, emit):
    def app_of(relay, **options):
        outbox = Outbox("db", always=True, relay=relay, emit=emit, group=database.database)
        return App(brokers={"default": target, "db": PostgresBroker(pooled, poll=60, **options)}, outbox=outbox)

    async def by_asyncpg():
        connection = await asyncpg.connect(pooled, statement_cache_size=0)
        async with connection.transaction():
            await web.publish("sold", 0, key="k", using=connection)
            # To read an array type, the caller's asyncpg turns jit off and on again, which marks it as set.
            assert await connection.fetchval("select setting = reset_val from pg_settings where name = 'jit'")
            await connection.execute("reset jit")
        await connection.close()

    async def by_psycopg():
        async with await psycopg.AsyncConnection.connect(url) as connection:  # the same database by another address
            await web.publish_many("sold", [1], key="k", using=connection)

    target = Target("a")
    async with app_of(True, direct_url=url, auto_migrate=True).running() as worker, app_of(False).running() as web:
        web.connection("db")._wakeups.wakes = WakeRegistry()  # as in another process
        for number, publish in enumerate([by_asyncpg, by_psycopg, lambda: web.publish("sold", 2, key="k")]):
            if not emit:
                await asleep(worker, "db")
            await publish()
            await eventually(lambda number=number: target.numbers == list(range(number + 1)))


@pytest.mark.long
async def test_stored_features_work_without_a_session(pooled, sql):
    fired, seen = [], []

    def replica():
        @every(seconds=1, broker="db")
        async def tick(at: datetime) -> None:
            fired.append(at)

        @subscriber("jobs", broker="db", transactional=True, limit=Limit(100, per=1))
        async def work(number: int) -> None:
            await app.publish("sold", number)

        tracked = Tracked("db", ["sold"])

        @subscriber("sold", middleware=[tracked])
        async def ship(number: int) -> None:
            seen.append(number)

        brokers = {"default": "memory://", "db": PostgresBroker(pooled, poll=0.1)}
        return (
            app := App(tick, work, ship, name="default", brokers=brokers, outbox="db", publish_middleware=[tracked])
        )

    async with replica().running() as app, replica().running():
        await app.publish("sold", 1)
        answers = await results_of(app.publish_many("jobs", [2, 9], key_of={2: "k", 9: "\0"}.get, broker="db"))
        assert isinstance(answers[1], Rejected)
        for number in (9, 3):
            await app.publish_unique("jobs", number, "key", if_waiting="replace", delay=600, broker="db")
        assert await app.reschedule("jobs", 0, unique_key="key", broker="db")
        await eventually(lambda: sorted(seen) == [1, 2, 3] and len(fired) >= 2)
        await eventually(empty(sql, "tracked"))
    assert len(set(fired)) == len(fired)


async def test_a_handler_registers_a_queue_while_the_pooler_is_full(url, database, sql):
    @subscriber("orders", transactional=True, attempts=1)
    async def sell(order: int) -> None:
        async with await psycopg.AsyncConnection.connect(pooler.dsn) as last:
            await last.execute("select")
            await app.publish("new", order)

    with pgbouncer(database, "transaction", default_pool_size=2) as pooler:
        async with App(sell, name="default", broker=pooler.dsn).running() as app:
            await app.publish("orders", 1)
            queue = "select nullif(c.queue, 'orders') from streamfw.message join streamfw.consumer c on c.id = consumer"
            assert await eventually(lambda: sql.fetchval(queue)) == "new"

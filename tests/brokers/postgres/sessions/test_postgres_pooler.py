"""Postgres by way of PgBouncer: it works, and leaves nothing on server processes that others get."""

import asyncio
import itertools

import asyncpg
import pytest

from streamfw import App, subscriber
from streamfw.errors import BrokerError, BrokerRefused
from streamfw_postgres import PostgresBroker, Queue, Transaction, Wal
from streamfw_postgres.sessions import pooler
from streamfw_postgres.sessions.dedicated import DedicatedConnection
from tests.brokers.postgres.postgres_kit import bodies, fetch, kit
from tests.helpers import eventually
from tests.services.pgbouncer import pgbouncer
from tests.services.postgres import Postgres

pytestmark = pytest.mark.pgbouncer

STATE = """select pg_backend_pid(),
  array(select name || '=' || setting from pg_settings where name <> 'application_name' order by 1),
  array(select name from pg_prepared_statements), array(select pg_listening_channels()),
  (select count(*) from pg_locks where locktype = 'advisory' and pid = pg_backend_pid())"""


async def states(pooled, count):
    """Return the state of so many server processes, which stay idle in the pool."""
    clients = [await asyncpg.connect(pooled.dsn, statement_cache_size=0) for _ in range(count)]
    for client in clients:
        await client.execute("begin; do 'begin end'")  # loads the settings of plpgsql
    found = sorted([tuple(await client.fetchrow(STATE)) for client in clients])
    for client in clients:
        await client.execute("rollback")
        await client.close()
    return found


@pytest.mark.sampled
@pytest.mark.parametrize("round_robin", [0, 1])
@pytest.mark.parametrize(("mode", "idle"), [*(("transaction", idle) for idle in (1, 2, 3)), ("session", 2)])
async def test_the_pool_mode_is_detected(database, mode, round_robin, idle):
    with pgbouncer(database, mode, server_round_robin=round_robin, default_pool_size=idle) as pooled:
        await states(pooled, idle)
        session = await PostgresBroker(pooled.dsn).database().connect("testing", {})
        await session.close()
        assert session.pooled == (mode == "transaction")


async def test_a_pool_that_grows_during_the_detection_is_detected(database, monkeypatch):
    """Two clients that take turns on two processes would each keep theirs."""
    asked, runs_in = itertools.count(), pooler._runs_in_process

    async def growing(session, process):
        if next(asked) != 1:
            return await runs_in(session, process)
        async with session.transaction():
            await states(pooled, 1)
            return await runs_in(session, process)

    monkeypatch.setattr(pooler, "_runs_in_process", growing)
    with pgbouncer(database, "transaction", server_round_robin=1, default_pool_size=2) as pooled:
        session = await PostgresBroker(pooled.dsn).database().connect("testing", {})
        await session.close()
        assert session.pooled


async def test_a_cancelled_description_of_a_statement_leaves_no_transaction_open(database, monkeypatch):
    async def cancelled(*args, **options):
        raise asyncio.CancelledError

    with pgbouncer(database, "transaction") as pooled:
        role = DedicatedConnection("testing", PostgresBroker(pooled.dsn).database().connect, 60)
        await role.connect()
        with monkeypatch.context() as patch:
            patch.setattr(asyncpg.Connection, "_get_statement", cancelled)
            with pytest.raises(asyncio.CancelledError):
                await role.value("select 1")
        transactions = {await role.value("select txid_current()") for _ in range(2)}
        await role.close()
        assert len(transactions) == 2


async def test_a_pool_of_statements_is_refused(database):
    with pgbouncer(database, "statement") as pooled, pytest.raises(BrokerRefused, match="pool_mode=transaction"):
        await PostgresBroker(pooled.dsn).database().connect("testing", {})


@pytest.mark.sampled
@pytest.mark.parametrize("server", ["database", "database15"])
def test_an_app_leaves_nothing_on_server_processes(request, server, caplog):
    handled = []

    async def plain(n: int):
        handled.append(n)

    async def writing(n: int, db: Transaction):
        assert await db.fetchval("select current_setting('search_path')") == '"$user", public'
        handled.extend(await (await db.prepare("select array[$1::int]")).fetchval(n))

    subscribers = [
        subscriber("a")(plain),
        subscriber("b", ordered_by="key")(plain),
        subscriber(Queue("c", form="rowlock"), attempts=3)(plain),
        subscriber("d", transactional=True)(writing),
        subscriber(Queue("e", form="rowlock"), transactional=True)(writing),
    ]

    async def main(pooled):
        before = await states(pooled, 6)
        async with App(
            *dict.fromkeys(subscribers), name="default", broker=PostgresBroker(pooled.dsn, auto_migrate=True)
        ).running() as app:
            await asyncio.gather(*(app.publish(name, n) for name in "aaaaaabcde" for n in range(20)))
            await eventually(lambda: len(handled) == 200, 60)
        after = await states(pooled, 6)
        assert {state[0] for state in before} & {state[0] for state in after}
        assert [state[1:] for state in after] == [state[1:] for state in before]

    with pgbouncer(request.getfixturevalue(server), "transaction", server_round_robin=1, default_pool_size=6) as pooled:
        asyncio.run(main(pooled))
    assert "set direct_url" in caplog.text


async def test_a_statement_has_our_settings_in_one_round_trip(database):
    await database.administer(f"alter database {database.database} set default_transaction_isolation = serializable")
    ask = "select current_setting('transaction_isolation'), current_setting('search_path'), 1 / $1::int"
    with pgbouncer(database, "transaction") as pooled:
        async with kit(database, url=pooled.dsn) as on:
            role = on.connection.publishing
            for wrong in ((ask, 0), (ask, "text"), ("select from missing",)):
                with pytest.raises(BrokerError):
                    await role.row(*wrong)
                assert tuple(await role.row(ask, 1)) == ("read committed", "pg_catalog", 1)
            before = role._connection._protocol.queries_count
            await role.row(ask, 1)
            assert role._connection._protocol.queries_count == before + 1
            assert not role._connection.is_in_transaction()


async def test_the_direct_url_brings_notifications(database):
    with pgbouncer(database, "transaction") as pooled:
        async with kit(database, url=pooled.dsn, direct_url=database.dsn, poll=60) as on:
            source = await on.open("q")
            await on.connection._wakeups.listener.listening.wait()
            waiting = asyncio.create_task(fetch(source))
            await on.sql.execute("select streamfw.publish('q', 'x')")
            await on.sql.execute("select pg_notify($1, 'n=q')", on.connection._wakeups.channel)
            assert bodies(await asyncio.wait_for(waiting, 50)) == [b"x"]
            assert database.password not in repr(on.broker._settings)


async def test_a_missing_or_wrong_direct_url_is_named(database):
    @subscriber(Wal("item"))
    async def changed(row: dict): ...

    with pgbouncer(database, "transaction") as pooled:
        other = database.named("postgres").dsn
        for direct, words in (
            (None, "the log needs a session"),
            (pooled.dsn, "needs a session"),
            (other, "another data"),
        ):
            with pytest.raises(BrokerRefused, match=words):
                async with App(
                    changed, name="default", broker=PostgresBroker(pooled.dsn, direct_url=direct, auto_migrate=True)
                ).running():
                    pass


async def test_a_pool_of_sessions_works(database: Postgres) -> None:
    handled: list[int] = []

    @subscriber("orders", transactional=True)
    async def ship(order: int) -> None:
        handled.append(order)

    with pgbouncer(database, "session") as pooled:
        async with App(ship, name="default", broker=PostgresBroker(pooled.dsn, auto_migrate=True)).running() as app:
            await app.publish("orders", 1)
            await eventually(lambda: handled == [1])

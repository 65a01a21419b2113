"""Sources beside a blocked event loop, a time limit of the role, and an outage."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from streamfw import App, Backoff, Message, subscriber
from streamfw.brokerkit.leases.term import term_of
from streamfw.errors import BrokerUnavailable
from streamfw_postgres import PostgresBroker, Queue, Transaction
from streamfw_postgres.rowlock import source as rowlock
from tests.brokers.postgres.postgres_kit import ack, bodies, fetch, kit
from tests.helpers import eventually
from tests.services.proxy import Proxy

pytestmark = pytest.mark.usefixtures("migrated")


async def test_a_blocked_loop_does_not_cost_a_statement_its_connection(database):
    async with kit(database) as on:
        role = on.connection.dedicated("test")
        await role.connect()
        asyncio.get_running_loop().call_soon(time.sleep, 1.4)
        assert await role.value("select $1::int", 7, timeout=1.0) == 7
        await role.close()


async def test_a_connection_that_ends_between_preparing_and_executing_is_an_outage(database):
    async with kit(database) as on:
        role = on.connection.dedicated("test")

        async def work(connection):
            prepare = connection._get_statement

            async def prepare_and_end(*args, **options):
                statement = await prepare(*args, **options)
                connection.terminate()
                return statement

            connection._get_statement = prepare_and_end
            await connection.fetch("select $1::int", 7)

        with pytest.raises(BrokerUnavailable):
            await role.run(work)
        await role.close()


@pytest.mark.repetition
@pytest.mark.parametrize(("form", "ordered_by"), [("lease", None), ("lease", "key"), ("rowlock", None)])
async def test_a_process_does_not_begin_again_what_it_still_handles(database, monkeypatch, form, ordered_by):
    monkeypatch.setattr(rowlock, "MIN_IDLE_TIMEOUT", 1.0)
    runs = []

    @subscriber(Queue("q", form=form, lease=1), ordered_by=ordered_by, workers=4)
    async def handle(message: Message) -> None:
        runs.append(message.body)
        if len(runs) == 1:
            time.sleep(term_of(1) + 0.2)  # noqa: ASYNC251, it has to block the loop
            for other in (b"1", b"2", b"3"):
                await asyncio.sleep(0.1)
                await on.publish("q", other, key="b")
                await eventually(lambda other=other: other in runs)

    async with (
        kit(database) as on,
        App(handle, name="default", broker=PostgresBroker(database.dsn, poll=0.05)).running(),
    ):
        await on.publish("q", b"slow", key="a")
        await eventually(lambda: b"3" in runs)
        await eventually(lambda: on.sql.fetchval("select count(*) = 0 from streamfw.message"))
    assert runs.count(b"slow") == 1


async def test_a_late_success_ends_only_the_version_that_ran(database):
    async with kit(database) as on:
        source = await on.open("q")
        await on.publish("q", b"same", b"requested again")
        ran = await fetch(source)
        await on.sql.execute(
            "update streamfw.message set token = 0, created_at = created_at + (id - 1) * interval '1 us'"
        )
        await ack(source, ran)
        assert [row[0] for row in await on.rows("body")] == [b"requested again"]


async def test_the_time_limit_of_a_role_adds_no_attempt_to_row_locks(database):
    runs = []

    @subscriber(Queue("q", form="rowlock"), transactional=True, attempts=3, backoff=Backoff(first=0.01), workers=2)
    async def handle(message: Message, db: Transaction) -> None:
        runs.append(message.attempt)
        await db.execute("select pg_sleep(30)")

    async with kit(database) as on:
        await on.publish("q", b"x")
        await on.sql.execute(f"alter database \"{database.database}\" set transaction_timeout = '700ms'")
        async with App(handle, name="default", broker=PostgresBroker(database.dsn, poll=0.05)).running():
            dead = (
                "select count(*) from streamfw.message m join streamfw.consumer c on c.id = m.consumer and queue = $1"
            )
            await eventually(lambda: on.sql.fetchval(dead, "q.dead"))
    assert runs == [1, 2, 3]


async def test_a_process_that_is_blocked_while_it_ends_a_claim_loses_its_row_locks(database, monkeypatch):
    monkeypatch.setattr(rowlock, "MIN_IDLE_TIMEOUT", 1.0)

    async def freed():
        other = await database.connect()
        try:
            free = "select count(*) = 10 from (select from streamfw.message for update skip locked) x"
            await eventually(lambda: other.fetchval(free))
        finally:
            await other.close()

    async with kit(database, command_timeout=60) as on:
        source = await on.open("q", source=Queue("q", form="rowlock", lease=1))
        await on.publish("q", *[b"x"] * 10)
        await ack(source, await fetch(source))
        await asyncio.sleep(0)  # the first statement of the claim's end is sent
        with ThreadPoolExecutor() as thread:
            thread.submit(asyncio.run, freed()).result()


async def test_polling_continues_after_a_slow_tick(database):
    async with kit(database, poll=0.05) as on:
        source = await on.open("q")
        asyncio.get_running_loop().call_soon(time.sleep, 0.3)
        await source.reader._scanner.tick_if_due()
        source._timing.resume_ticks()
        assert source._timing.tick_at <= asyncio.get_running_loop().time() + 0.07
        await on.sql.execute("select streamfw.publish('q', 'x')")
        assert bodies(await fetch(source)) == [b"x"]


@pytest.mark.sampled
@pytest.mark.parametrize("ordered_by", [None, "key"])
async def test_health_follows_the_renewals_through_an_outage(database, caplog, ordered_by):
    tcp = database.over_tcp()
    async with Proxy.to_tcp(tcp.host, tcp.port) as proxy, kit(database, url=tcp.at("127.0.0.1", proxy.port).dsn) as on:
        source = await on.open("q", source=Queue("q", lease=1), ordered_by=ordered_by)
        await on.publish("q", b"x", key="a")
        held = await fetch(source)
        caplog.clear()
        await proxy.refuse()
        proxy.cut()
        await eventually(lambda: held[0].lost)
        await asyncio.sleep(0.3)
        await eventually(lambda: not source.health().ok)
        assert caplog.text.count("trying again") <= 3
        await proxy.listen()
        await eventually(lambda: source.health().ok)

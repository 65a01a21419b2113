"""All subscribers of a process share a few sessions, and do not hold each other up."""

import asyncio

import pytest

from streamfw import App, Limit, every, subscriber
from streamfw.broker import Subscription
from streamfw.errors import BrokerUnavailable
from streamfw_postgres import PostgresBroker, Queue
from tests.brokers.postgres.postgres_kit import ack, bodies, fetch, kit
from tests.helpers import eventually

pytestmark = pytest.mark.usefixtures("migrated")

OURS = "select count(*) from pg_stat_activity where datname = current_database() and application_name like 'streamfw%'"
KINDS = (
    subscriber,
    lambda name: subscriber(name, ordered_by="key"),
    lambda name: subscriber(name, limit=Limit(2)),
    lambda name: subscriber(Queue(name, fair=True)),
    lambda name: subscriber(name, limit=Limit(100, per=1)),
    lambda name: every(seconds=1),
)


def handlers(count, handled):
    def one(n):
        async def handle(body: bytes):
            handled.add(n)

        handle.__name__ = handle.__qualname__ = f"q{n}"
        return KINDS[n % len(KINDS)](f"q{n}")(handle)

    return [one(n) for n in range(count)]


async def sessions_are(on, most):
    return await on.sql.fetchval(OURS) <= most


@pytest.mark.parametrize("count", [40, pytest.param(500, marks=pytest.mark.repetition)])
async def test_subscribers_of_every_kind_share_eight_connections(database, count):
    handled, seen, sql = set(), set(), await database.connect()

    async def done():
        seen.add(await sql.fetchval(OURS))
        return len(handled) == count

    async with App(
        *handlers(count, handled), name="default", broker=PostgresBroker(database.dsn, auto_migrate=True)
    ).running() as app:
        await asyncio.gather(*(app.publish(f"q{n}", n) for n in range(count)))
        await eventually(done, 120)
    assert await sql.fetchval("select count(*) from streamfw.member") == 0
    await sql.close()
    assert max(seen) <= 8


async def test_one_statement_polls_all_idle_queues(database):
    async with kit(database, poll=0.05, lease=3600) as on:
        kinds = [{}, {"ordered_by": "key"}, {"source": Queue("q", form="rowlock")}] * 4
        sources = [await on.open(f"q{n}", **kind) for n, kind in enumerate(kinds)]
        waiting = [asyncio.create_task(fetch(source)) for source in sources]
        polls = on.connection.poller._connection

        async def only_polls():
            first, others = polls.statements, on.connection.sent - polls.statements
            await eventually(lambda: polls.statements >= first + 5)
            return on.connection.sent - polls.statements == others

        await eventually(only_polls, 60)
        assert on.connection.sessions.lent_count == 0
        await on.sql.execute(  # without a notification: ready, delayed, and with a lease that ends
            "insert into streamfw.message (consumer, message_id, body, run_at, lease_until) select id, 'm', 'x', "
            "case when id % 4 = 1 then now() + '0.3 s' end, case when id % 4 = 2 then now() + '0.3 s' else now() end "
            "from streamfw.consumer"
        )
        assert [bodies(got) for got in await asyncio.gather(*waiting)] == [[b"x"]] * 12


async def test_locked_rows_hold_up_no_other_subscriber(database, monkeypatch):
    monkeypatch.setattr("streamfw_postgres.consume.group.LOCK_TIMEOUT", 3600)
    async with kit(database, command_timeout=3600, lease=3600) as on:
        sources = [await on.open("q", f"g{n}", ordered_by="key") for n in range(6)]
        await on.publish("q", b"x")
        claimed = [await fetch(source) for source in sources]
        async with on.sql.transaction():
            await on.sql.execute("select from streamfw.message, streamfw.member for update")
            await on.sql.execute("select from streamfw.consumer where id % 2 = 0 for update")
            acks = asyncio.gather(*map(ack, sources, claimed, strict=False))
            on.connection.notify_available("q")  # each renews its keys
            other = await on.open("other", ordered_by="key")
            await on.publish("other", b"y")
            assert await ack(other, await fetch(other)) == ()
            assert not acks.done()
        assert await acks == [()] * 6


async def test_leases_are_renewed_together_while_all_other_sessions_are_busy(database):
    async with kit(database, lease=3600) as on:
        sources = [await on.open("q", f"g{n}") for n in range(5)]
        await on.publish("q", b"x")
        for source in sources:
            (await fetch(source))[0].claim.until -= 1800
        busy = [await on.connection.sessions.acquire(60) for _ in range(3)]
        before = on.connection.sent - on.connection.publishing.statements
        assert all(await asyncio.gather(*(source._renewer.renew() for source in sources)))
        assert on.connection.sent - on.connection.publishing.statements < before + 5
        for session in busy:
            on.connection.sessions.release(session)


async def test_row_locks_borrow_connections_and_use_leases_beyond_them(database, monkeypatch):
    monkeypatch.setattr("streamfw_postgres.rowlock.open_claims.MAX_ROWLOCK_CLAIM_SECONDS", 3600.0)
    async with kit(database, form="rowlock", pool_size=6) as on:
        sources = [await on.open("q", f"g{n}") for n in range(10)]
        await on.publish("q", b"x")
        claimed = await asyncio.gather(*map(fetch, sources))
        assert sum(got[0].claim.leased for got in claimed) == 4
        await asyncio.gather(*map(ack, sources, claimed, strict=False))
        waiting = asyncio.gather(*map(fetch, sources))
        pool = on.connection.sessions
        await eventually(lambda: not pool.lent_count and len(pool.settings_by_session) <= 3)
        assert await on.count() == 0
        await asyncio.gather(*(source.stop() for source in sources), waiting)


@pytest.mark.parametrize("settled", [False, True])
async def test_a_lost_session_is_not_lent_any_more(database, monkeypatch, settled):
    monkeypatch.setattr("streamfw_postgres.rowlock.open_claims.MAX_ROWLOCK_CLAIM_SECONDS", 3600.0)
    async with kit(database, form="rowlock", lease=3600) as on:
        source = await on.open("q")
        await on.publish("q", b"x")
        got = await fetch(source)
        if settled:  # the next transaction has begun
            await ack(source, got)
            await source.reader.locks.open_claims.end_all()
        assert on.connection.sessions.lent_count == 1
        await on.sql.execute("select pg_terminate_backend($1)", got[0].claim.holder.borrowed.pid)
        await eventually(lambda: not on.connection.sessions.lent_count)


async def test_an_app_without_room_releases_its_connections_and_makes_do_with_few(database):
    async with kit(database, poll=0.1) as on:
        await eventually(lambda: sessions_are(on, 1))
        await database.administer(f"alter database {database.database} connection limit 3")  # one is the test's
        with pytest.raises(BrokerUnavailable, match="has released those that it had"):
            await on.connection.expect([Subscription("q")])
        await eventually(lambda: sessions_are(on, 0))
        await database.administer(f"alter database {database.database} connection limit 4")
        await on.connection.expect([Subscription("q")])
        sources = await asyncio.gather(*(on.open("q", f"g{n}") for n in range(10)))
        await on.publish("q", b"x")
        assert all(await asyncio.gather(*map(fetch, sources)))


async def test_a_limit_that_no_new_session_can_meet_grows(database):
    async with kit(database) as on:
        role, failures = on.connection.upkeep.connection, 0
        while True:
            try:
                await role.fetch("select pg_sleep(0.2)", timeout=0.05)
                break
            except BrokerUnavailable:
                failures += 1
                assert failures < 10
        assert failures >= 2

"""Rates over restarts, pauses and replicas, and together with other limits."""

import asyncio
from collections import Counter

import pytest

from streamfw import App, Limit, Message, subscriber
from streamfw.engine.limits.reservations import Reservations
from streamfw.errors import BrokerRefused
from streamfw.memory.broker import MemoryBroker
from streamfw.testing import TestApp
from streamfw_postgres import PostgresBroker, migrate
from streamfw_postgres.rates.store import PostgresRates
from streamfw_sqlite import SqliteBroker
from tests.conformance.synthetic import PositionalBroker
from tests.helpers import eventually, pumps_of

pytestmark = pytest.mark.usefixtures("migrated")


@pytest.fixture
def on_postgres(database):
    return PostgresBroker(database.dsn, auto_migrate=True, poll=0.05)


@pytest.fixture(params=["memory", "postgres", "sqlite"])
def broker(request, tmp_path):
    if request.param == "sqlite":
        return SqliteBroker(f"sqlite:///{tmp_path}/queues.db", lease=6)
    return MemoryBroker() if request.param == "memory" else request.getfixturevalue("on_postgres")


def counting(seen, limit, **options):
    @subscriber("q", limit=limit, **options)
    async def work(message: Message):
        seen.append(message.key)

    return work


async def refused(app):
    """Wait until the store has refused a begin."""
    limiter = pumps_of(app)[0].plan.limiter
    await eventually(
        lambda: any(g.refused_until > 0 for g in limiter._gates + [k.gates[0] for k in limiter._keys.values()])
    )


@pytest.mark.sampled
@pytest.mark.parametrize("by", [None, "key"])
async def test_a_rate_outlives_processes_that_give_nothing_back(broker, by, monkeypatch):
    monkeypatch.setattr(Reservations, "close", lambda *_: asyncio.sleep(0))
    seen = []
    work = counting(seen, Limit(5, per=3600, by=by), workers=4)
    async with App(work, name="default", broker=broker).running() as app:
        await app.publish_many("q", range(3), key="a")
        await eventually(lambda: len(seen) == 3)
    for _ in range(2):
        async with App(work, name="default", broker=broker).running() as app:
            await app.publish_many("q", range(10), key="a")
            await refused(app)
        assert len(seen) == 5


async def test_unused_reservations_are_given_back(broker):
    seen = []
    work = counting(seen, Limit(100, per=3600))
    async with App(work, name="default", broker=broker).running() as app:
        await app.publish_many("q", range(17))
        await eventually(lambda: len(seen) == 17)
    async with App(work, name="default", broker=broker).running() as app:
        await app.publish_many("q", range(100))
        await refused(app)
    assert len(seen) == 100


@pytest.mark.postgres
async def test_keys_take_their_rates_to_another_replica(on_postgres):
    seen, keys = [], [f"key-{n}" for n in range(20)]
    work = counting(seen, Limit(1, per=3600, by="key"), workers=4)
    async with App(work, broker=on_postgres, name="default").running() as first:
        await asyncio.gather(*(first.publish("q", 0, key=key) for key in keys * 2))
        await eventually(lambda: len(seen) == 20)
        async with App(work, broker=on_postgres, name="default").running() as second:
            await first.pause(work)
            await refused(second)
            await first.publish("q", 0, key="new")
            await eventually(lambda: "new" in seen)
    assert Counter(seen) == Counter([*keys, "new"])


@pytest.mark.parametrize("options", [{}, {"by": "key"}, {"each_process": True}], ids=str)
async def test_a_rate_outlives_a_pause(options):
    seen = []
    work = counting(seen, Limit(5, per=3600, **options))
    app = App(work)
    async with TestApp(app) as test:
        await app.publish_many("q", range(10), key="a")
        await test.advance(1)
        await app.pause(work)
        await app.resume(work)
        await test.advance(1)
        assert len(seen) == 5
        await test.advance(3600)
        assert len(seen) == 10


async def test_a_wait_for_one_limit_uses_up_nothing_of_another():
    begun = []

    @subscriber("q", workers=8, limit=[Limit(1), Limit(1, per=2, by="key")])
    async def work(seconds: int):
        begun.append(asyncio.get_running_loop().time())
        await asyncio.sleep(seconds)

    app = App(work)
    async with TestApp(app) as test:
        await app.publish("q", 60, key="slow")
        await app.publish_many("q", [0] * 4, key="a")
        await test.advance(70)
    assert [round(at - begun[1], 2) for at in begun[1:]] == [0, 2, 4, 6]


async def test_one_key_does_not_take_the_turns_of_others(broker):
    seen = []
    work = counting(seen, [Limit(3, per=3600), Limit(1, per=3600, by="key")], workers=4)
    for keys, expected in (("aaaaab", "ab"), ("ac", "abc")):
        async with App(work, name="default", broker=broker).running() as app:
            for key in keys:
                await app.publish("q", 0, key=key)
            await eventually(lambda expected=expected: sorted(seen) == list(expected))


@pytest.mark.sampled
@pytest.mark.postgres
@pytest.mark.parametrize("by", [None, "key"])
async def test_many_begins_share_a_round_trip(on_postgres, by, monkeypatch):
    seen, calls, reserve = [], [], PostgresRates.reserve
    monkeypatch.setattr(PostgresRates, "reserve", lambda *args: calls.append(1) or reserve(*args))
    monkeypatch.setattr("streamfw.engine.limits.reservations._MIN_VALID_SECONDS", 60)
    monkeypatch.setattr("streamfw.engine.limits.limiter._RESERVE_AHEAD_SECONDS", 60)
    async with App(
        counting(seen, Limit(10_000, per=60, by=by), prefetch=500), broker=on_postgres, name="default"
    ).running() as app:
        await asyncio.gather(*(app.publish("q", n, key=str(n)) for n in range(500)))
        await eventually(lambda: len(seen) == 500)
    assert len(calls) < 25


@pytest.mark.postgres
async def test_without_its_table(database):
    seen, broker, sql = [], PostgresBroker(database.dsn), await database.connect()
    await migrate(broker)
    work = counting(seen, Limit(5, per=3600))
    await sql.execute("alter table streamfw.rate rename to away")
    async with App(work, broker=broker, name="default").running() as app:
        await app.publish("q", 0)
        await eventually(lambda: "storing its rate failed" in pumps_of(app)[0].health().detail)
        assert not seen
        await sql.execute("alter table streamfw.away rename to rate")
        await eventually(lambda: seen and pumps_of(app)[0].health().ok)
    await sql.execute("drop table streamfw.rate, streamfw.rates_migration")
    await sql.close()
    with pytest.raises(BrokerRefused, match=r"the part 'rates' .* `streamfw postgres migrate"):
        async with App(work, broker=broker, name="default").running():
            pass


@pytest.mark.postgres
async def test_without_a_right_on_its_table(database):
    seen, url = [], database.dsn
    await migrate(PostgresBroker(url))
    await database.administer(f"revoke update on streamfw.rate from {database.user}")
    work = counting(seen, Limit(5, per=3600))
    with pytest.raises(BrokerRefused, match="each_process=True") as refusal:
        async with App(work, broker=url, name="shop").running():
            pass
    await database.administer(str(refusal.value).split("`")[1])
    async with App(work, broker=url, name="shop").running() as app:
        await app.publish("q", 0)
        await eventually(lambda: seen)


async def test_another_broker_may_store_the_rate():
    seen, store = [], MemoryBroker()
    work = counting(seen, Limit(2, per=3600, store="db"))
    async with App(work, brokers={"default": MemoryBroker(), "db": store}).running() as app:
        await app.publish("q", 0)
        await eventually(lambda: seen)
    async with App(work, brokers={"default": MemoryBroker(), "db": store}).running() as app:
        await app.publish_many("q", range(5))
        await refused(app)
    assert len(seen) == 2
    with pytest.raises(ExceptionGroup, match=r"store= needs the name of a broker .*here: default"):
        App(work, brokers={"default": store, "db": PositionalBroker()}).build()

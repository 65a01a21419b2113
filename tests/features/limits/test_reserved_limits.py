"""Limits on a database that is the subscriber's own broker."""

import asyncio
import shlex
from collections import Counter

import pytest

from streamfw import App, Limit, subscriber
from streamfw.config.command_urls import command_url
from streamfw.engine.limits import reservations
from streamfw.errors import BrokerRefused
from streamfw_postgres.schema import migrations
from streamfw_postgres.schema.queues import QUEUES
from tests.helpers import eventually


@pytest.fixture(params=["sqlite", "postgres", pytest.param("mysql", marks=pytest.mark.repetition)])
def url(request, tmp_path, migrated):
    if request.param == "sqlite":
        return f"sqlite:///{tmp_path}/q.db?synchronous=normal&lease=6000"
    if request.param == "postgres":
        return f"{request.getfixturevalue('database').dsn}&lease=6000"
    return f"{request.getfixturevalue('mysql').url}?poll=0.05&lease=6000"


@pytest.fixture
def claims(monkeypatch):
    """Whether each request for permits was one for a waiting handler."""
    made, exchange = [], reservations.Reservations._exchange_in_broker

    async def noted(self, gate, lease, more):
        await exchange(self, gate, lease, more)
        made.append(more)

    monkeypatch.setattr(reservations.Reservations, "_exchange_in_broker", noted)
    return made


async def test_a_message_costs_no_request_while_permits_are_left(url, claims, monkeypatch):
    monkeypatch.setattr(reservations, "_MAX_RENEW_INTERVAL", 600.0)
    monkeypatch.setattr("streamfw.engine.limits.gate.SPARE_PERMIT_SECONDS", 600.0)
    handled = []

    @subscriber("q", limit=Limit(8))
    async def work(number: int) -> None:
        handled.append(number)

    async with App(work, name="default", broker=url).running() as app, App(work, name="default", broker=url).running():
        for number in range(6):
            await app.publish("q", number)
            await eventually(lambda: number in handled)  # noqa: B023, it is awaited within this round
            await asyncio.sleep(3 * reservations._TICK_SECONDS)
        assert claims in ([True], [True, True]), "one for each process"


@pytest.mark.slow
@pytest.mark.cases("repetition", url="postgres")
@pytest.mark.parametrize("limit", [Limit(1), Limit(2, per=0.1)], ids=["running", "rate"])
async def test_a_busy_process_lets_a_waiting_one_take_its_turn(url, limit, monkeypatch):
    monkeypatch.setattr(reservations, "_TIME_SLICE_SECONDS", 0.2)
    handled = Counter()

    def process(name):
        @subscriber("q", workers=4, prefetch=4, limit=limit)
        async def work(number: int) -> None:
            await asyncio.sleep(0.01)
            handled[name] += 1
            await first.publish("q", number)  # work never runs out

        return App(work, name="default", broker=url)

    async with process("first").running() as first:
        await first.publish_many("q", range(20))
        await eventually(lambda: handled["first"] > 4)
        async with process("second").running():
            await eventually(lambda: handled["second"])
            before = handled["first"]
            await eventually(lambda: handled["first"] > before)


async def test_permits_are_renewed_while_a_handler_has_locked_the_file(tmp_path, claims):
    begun, go_on = [], asyncio.Event()

    @subscriber("q", workers=2, limit=Limit(2), transactional=True)
    async def work(number: int) -> None:
        begun.append(number)
        await go_on.wait()

    async with App(work, name="default", broker=f"sqlite:///{tmp_path}/q.db?lease=3").running() as app:
        await app.publish_many("q", [1, 2])
        await eventually(lambda: begun and claims.count(False) >= 2)
        go_on.set()
        await eventually(lambda: len(begun) == 2)


@pytest.mark.postgres
async def test_a_limit_names_the_database_that_lacks_its_table(database):
    sql = await database.connect()
    await migrations.apply(sql, "streamfw", QUEUES)
    await sql.close()

    @subscriber("q", limit=Limit(3, per=1, store="db"))
    async def work(number: int) -> None: ...

    app = App(work, name="shop", brokers={"default": "memory://", "db": database.dsn})
    previewed = (await app._preview_start()).refusals[0]
    with pytest.raises(BrokerRefused) as raised:
        async with app.running():
            pass
    for error in (previewed, raised.value):
        assert f"migrate --broker {shlex.quote(command_url(app.broker('db')))}`" in str(error)

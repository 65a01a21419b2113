"""Commands act where the app reads, and on the part of a message's state that the store has."""

import asyncio
import json
import sys
from types import SimpleNamespace

import pytest

from streamfw import App, Publisher, subscriber
from streamfw.administration import Administration
from streamfw.jobs import Jobs
from tests.core.kept_broker import runner
from tests.features.dashboard.kit import letters_of
from tests.helpers import eventually


class DetailedJobs(Jobs):
    detailed = True  # like the tasks of Django


@pytest.fixture
def run(monkeypatch):
    """Run a command for a new app of `make`."""
    module = SimpleNamespace()
    monkeypatch.setitem(sys.modules, "split_shop", module)

    async def run(make, *words):
        module.app = make()
        code, said, error = await asyncio.to_thread(runner(), *words, "--app", "split_shop:app")
        assert code == 0, error
        return said

    return run


@pytest.mark.redis
async def test_peek_and_forget_reach_the_store(run, own_redis, tmp_path):
    def make():
        @subscriber("orders")
        async def ship(order: str) -> None: ...

        brokers = {"default": own_redis.url, "db": f"sqlite:///{tmp_path}/db"}
        app = App(ship, name="shop", brokers=brokers, store="db", components=[jobs := Jobs("orders")])
        app.jobs = jobs
        return app

    app = make()
    await app.create_groups()
    await app.pause("ship")
    async with app.running():
        await app.publish("other", "elsewhere", delay=600)
        ids = [await app.publish("orders", "now"), await app.publish("orders", "later", delay=600)]
        assert [one["id"] for one in json.loads(await run(make, "peek", "orders", "--json"))] == ids

        said = await run(make, "forget", "orders", "--yes")
        assert "2 jobs cancelled" in said and "2 messages deleted" in said
        assert [(await app.jobs.get(one)).state for one in ids] == ["cancelled"] * 2
        assert sum(one.delayed for one in await Administration.of(app.connection("db")).queues()) == 1


async def test_a_command_finds_the_broker_of_another_process_or_of_a_publisher(run, tmp_path):
    def make(only=("bill",)):
        @subscriber("orders", broker="far")
        async def ship(order: str) -> None: ...

        @subscriber("bills")
        async def bill(order: str) -> None: ...

        brokers = {name: f"sqlite:///{tmp_path}/{name}" for name in ("default", "far")}
        app = App(ship, bill, name="shop", brokers=brokers, publishers=[Publisher("news", broker="far")])
        app.settings.only = list(only)
        return app

    await make().create_groups()
    for name in ("orders", "news"):
        await run(make, "publish", name, '"tea"')
    assert len(json.loads(await run(make, "peek", "orders", "--json"))) == 1
    async with make().broker("far").connect() as far:
        assert {one.name for one in await Administration.of(far).queues() if one.waiting} == {"orders", "news"}
    assert "orders for shop on sqlite" in await run(make, "resume", "orders")


@pytest.mark.redis
async def test_a_requeue_lets_the_job_in_the_store_wait_again(run, own_redis, tmp_path):
    def make():
        @subscriber("orders", attempts=1)
        async def ship(order: str) -> None:
            raise ValueError(order)

        jobs = DetailedJobs("orders")
        brokers = {"default": own_redis.url, "db": f"sqlite:///{tmp_path}/db"}
        app = App(ship, name="shop", brokers=brokers, store="db", components=[jobs])
        app.jobs = jobs
        return app

    async def is_dead():
        return await letters_of(app) and (await app.jobs.get(job)).state == "dead"

    async with make().running() as app:
        job = await app.publish("orders", "tea")
        await eventually(is_dead)
        await app.pause("ship")
        assert "1 retried" in await run(make, "dlq", "requeue", "orders.dead", "--all")
        assert (await app.jobs.get(job)).state == "waiting"

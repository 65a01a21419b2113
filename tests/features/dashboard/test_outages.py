"""An outage is one problem, hides no backlog, and is never shown as empty."""

import asyncio
import json
import sys
from types import SimpleNamespace

import pytest

from streamfw import App, DeadLetter, subscriber
from streamfw.errors import BrokerUnavailable
from streamfw.outbox.outbox import Outbox
from streamfw_redis import RedisBroker
from streamfw_sqlite.connection import SqliteConnection
from tests.core.kept_broker import runner
from tests.helpers import eventually

from .kit import text_of, visiting


def shop(url, directory):
    @subscriber("orders")
    async def ship(order: int) -> None: ...

    brokers = {name: RedisBroker(url, poll=0.05) for name in ("default", "mail")}
    brokers["db"] = f"sqlite:///{directory}/shop.db"
    return App(ship, name="shop", brokers=brokers, store="db", outbox=Outbox(always=True), drain_timeout=0)


@pytest.mark.redis
async def test_the_outbox_counts_while_a_server_with_two_names_is_away(own_redis, tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "away_shop", SimpleNamespace(app=shop(own_redis.url, tmp_path)))
    async with shop(own_redis.url, tmp_path).running() as app, visiting(app) as visitor:
        await visitor.sees("/", "Nothing is wrong")
        await asyncio.to_thread(own_redis.kill)
        await app.publish_many("orders", range(318))
        page = await visitor.sees("/", "Waiting 318 not all brokers can be read", "cannot be read")
        assert text_of(page).count("The dashboard keeps trying") == 1
        async with visiting(shop(own_redis.url, tmp_path)) as without_process:
            await without_process.sees("/", "Waiting 318 ", "outbox.default relay · on db unreachable")

        async def outbox_in_status():
            code, out, error = await asyncio.to_thread(runner(), "status", "--app", "away_shop:app", "--json")
            assert code == 1 and error.count("error: ") == 1 and "2 brokers" not in error
            assert [one["state"] for one in json.loads(out) if one["name"] == "outbox.default"] == ["away"]
            return sum(one["waiting"] + one["unstarted"] for one in json.loads(out) if one["group"]) == 318

        await eventually(outbox_in_status)


async def test_dead_letters_are_listed_beside_a_broker_that_cannot_be_read(tmp_path, monkeypatch):
    def app(**others):
        @subscriber("orders")
        async def ship(order: int) -> None:
            raise DeadLetter("no stock")

        return App(ship, name="shop", brokers={"default": f"sqlite:///{tmp_path}/shop.db", **others})

    async def listed():
        monkeypatch.setitem(sys.modules, "away_shop", SimpleNamespace(app=app(mail=f"sqlite:///{tmp_path}/mail.db")))
        code, out, error = await asyncio.to_thread(runner(), "dlq", "--app", "away_shop:app")
        assert (code, error.count("error: ")) == (1, 1), error
        return out

    (tmp_path / "mail.db").write_text("no database")
    async with app().running() as running:
        assert await listed() == ""
        await running.publish("orders", 1)
        await eventually(lambda: running.snapshot().subscribers[0].counters["dead"])
    assert "orders.dead" in await listed()


@pytest.mark.redis
async def test_a_group_without_a_process_may_be_paused_while_the_store_is_away(own_redis, tmp_path, monkeypatch):
    async def away(connection):
        raise BrokerUnavailable("no answer")

    async def status(*words):
        monkeypatch.setitem(sys.modules, "away_shop", SimpleNamespace(app=shop(own_redis.url, tmp_path)))
        return (await asyncio.to_thread(runner(), "status", "--app", "away_shop:app", *words))[1]

    async def states():
        return [one["state"] for one in json.loads(await status("--json")) if one["name"] == "orders"]

    await shop(own_redis.url, tmp_path).create_groups()
    assert await states() == ["stopped"]
    monkeypatch.setattr(SqliteConnection, "pauses", away)
    assert await states() == ["unknown"]
    assert "it may be paused" in await status()

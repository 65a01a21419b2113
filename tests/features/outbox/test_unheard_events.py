"""A publisher can allow events that nobody hears, on each broker and through the outbox."""

import asyncio
import re
import shlex
import sys
from types import SimpleNamespace
from typing import Annotated

import pytest

from streamfw import App, Publisher, subscriber
from streamfw.administration import Administration
from streamfw.errors import Unroutable
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs
from streamfw.outbox import Outbox
from streamfw.testing import TestApp
from tests.core.kept_broker import runner
from tests.features.jobs.kit import store_url
from tests.helpers import eventually, pumps_of
from tests.publish_results import results_of

BROKERS = [
    "memory",
    "sqlite",
    "rabbit",
    *(pytest.param(name, marks=pytest.mark.repetition) for name in ("postgres", "mysql", "redis", "nats", "kafka")),
]


@pytest.fixture(params=BROKERS)
def url(request, tmp_path):
    match request.param:
        case "memory":
            return "memory://"
        case "sqlite":
            return f"sqlite:///{tmp_path}/queues.db"
        case "postgres":
            request.getfixturevalue("migrated")
            return request.getfixturevalue("database").dsn
        case "redis" | "nats":
            return request.getfixturevalue(f"own_{request.param}").url
    return request.getfixturevalue(request.param).url


async def test_every_way_to_publish(url, tmp_path):
    unheard, name = f"unheard-{abs(hash(tmp_path))}", f"orders-{abs(hash(tmp_path))}"
    events = Publisher[int](unheard, allow_unroutable=True)

    @subscriber(name, publishes=events)
    async def ship(number: int, more: Annotated[Publisher[int], events]) -> int:
        await more.publish(number)
        return number

    app = App(
        ship,
        name="shop",
        broker=url + ("?create_topics=true" if "kafka" in url else ""),
        publishers=[events],
        strict_names=True,
    )
    async with app.running():
        with pytest.raises(Unroutable, match=rf"Publisher\('{unheard}', allow_unroutable=True\)"):
            await app.publish(unheard, 1)
        (error,) = await results_of(app.publish_many(unheard, [1]))
        assert "allow_unroutable=True" in str(error)
        assert [type(answer) for answer in await events.publish_many([1, 2])] == [str, str]
        assert await app.publish(unheard, 1, allow_unroutable=True)
        assert [type(answer) for answer in await app.publish_many(unheard, [1], allow_unroutable=True)] == [str]
        await app.publish(name, 1)
        counters = pumps_of(app)[0].counters
        await eventually(lambda: counters.acked)
        assert not counters.retried


@pytest.mark.rabbit
async def test_the_relay_discards_the_event_and_goes_on_with_its_key(rabbit, tmp_path):
    handled = []
    events = Publisher[int]("unheard", allow_unroutable=True)

    @subscriber("orders")
    async def ship(number: int) -> None:
        handled.append(number)

    brokers = {"default": rabbit.url, "db": f"sqlite:///{tmp_path}/outbox.db"}
    app = App(ship, name="shop", brokers=brokers, outbox=Outbox("db", always=True), publishers=[events])
    async with app.running():
        await events.publish(1, key="7")
        await app.publish("orders", 2, key="7")
        await eventually(lambda: handled)

        async def is_empty():
            return not any(one.waiting for one in await Administration.of(app.connection("db")).queues())

        await eventually(is_empty)
        assert app.build().publish_paths["default"].transmitter.refused == 0


@pytest.mark.parametrize("store", ["sqlite", "postgres", "mysql"])
async def test_status_and_the_log_show_a_refused_message(store, request, tmp_path, monkeypatch, caplog):
    caplog.set_level("INFO")
    brokers = {"default": f"sqlite:///{tmp_path}/queues.db", "db": store_url(store, request)}
    app = App(name="billing", brokers=brokers, outbox=Outbox("db", always=True), strict_names=True)
    async with app.running():
        await app.publish("receipts", 1)
        await eventually(lambda: "streamfw create-groups" in caplog.text)
    assert "the outbox: 0 forwarded, 0 dead letters, 1 refused by the broker and kept" in caplog.text

    monkeypatch.setitem(sys.modules, "unheard_shop", SimpleNamespace(app=app))
    _, out, _ = await asyncio.to_thread(runner(), "status", "--app", "unheard_shop:app")
    assert re.search(r"receipts +\(outbox\) +1 .*refused", out), out
    assert "refuses the outbox messages to 'receipts'" in out and ": empty" not in out

    mailed = []

    @app.subscriber("receipts")
    async def mail(number: int) -> None:
        mailed.append(number)

    caplog.clear()
    async with app.running():
        await eventually(lambda: mailed)
    assert "has stopped" in caplog.text and "refused by the broker" not in caplog.text


@pytest.mark.rabbit
def test_the_remedy_of_a_first_publish_works(rabbit, monkeypatch):
    @subscriber("orders")
    async def ship(number: int) -> None: ...

    monkeypatch.setitem(sys.modules, "unheard_shop", SimpleNamespace(app=App(ship, name="shop")))
    monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__URL", rabbit.url)  # A printed command has no password.
    publish = ["publish", "orders", "1", "--app", "unheard_shop:app"]
    (remedy,) = re.findall("`streamfw (.*?)`", runner()(*publish)[2])
    assert runner()(*shlex.split(remedy.replace("MODULE:APP", "unheard_shop:app")))[0] == 0
    assert runner()(*publish)[0] == 0


def test_a_job_needs_a_subscriber():
    app = App(
        broker="memory://", components=[Jobs("reports")], publishers=[Publisher("reports", allow_unroutable=True)]
    )
    with pytest.raises(ExceptionGroup) as refused:
        app.build()
    assert "a discarded job never ends" in str(refused.value.exceptions)


async def test_the_twins_of_the_app_allow_it_too():
    app = App(broker="memory://", strict_names=True)
    async with app.running():
        sync = SyncApp(app)
        assert await asyncio.to_thread(sync.publish, "unheard", 1, allow_unroutable=True)
        (answer,) = await asyncio.to_thread(sync.publish_many, "unheard", [1], allow_unroutable=True)
        assert isinstance(answer, str)
        assert await asyncio.to_thread(sync.publish_unique, "unheard", 1, "key", allow_unroutable=True)
    async with TestApp(app) as test:
        assert await test.publish("unheard", 1, allow_unroutable=True)


async def test_a_job_of_the_app_needs_a_subscriber_too():
    app = App(broker="memory://", components=[Jobs("reports")])
    async with app.running():
        for publish, arguments in ((app.publish, [1]), (app.publish_many, [[1]]), (app.publish_unique, [1, "key"])):
            with pytest.raises(ValueError, match="a discarded job never ends"):
                await publish("reports", *arguments, allow_unroutable=True)

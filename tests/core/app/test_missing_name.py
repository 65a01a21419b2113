"""An app needs a name if a server would store that name as a group."""

import pytest

from streamfw import App, Broadcast, Drop, QueueTable, Router, Switch, Template, every, subscriber
from streamfw.testing import TestApp
from streamfw_kafka import Topic
from streamfw_nats import NatsConsumer
from streamfw_postgres import PostgresOffsets, Wal
from streamfw_rabbit import RabbitQueue, Stream
from streamfw_redis import Channel

POSTGRES = "postgres://127.0.0.1:1/shop"
RABBIT = "amqp://127.0.0.1:1"
KAFKA = "kafka://127.0.0.1:1"
REDIS = "redis://127.0.0.1:1"
NATS = "nats://127.0.0.1:1"
URLS = ["sqlite:///shop.db", POSTGRES, "mysql://shop@127.0.0.1:1/shop", KAFKA, RABBIT, REDIS, NATS]


def handler(mark):
    async def work() -> None: ...

    return mark(work)


def refusal(app):
    with pytest.raises(ExceptionGroup) as caught:
        app.build()
    (error,) = caught.value.exceptions
    return str(error)


@pytest.mark.parametrize("url", URLS)
def test_a_group_needs_a_name(url):
    text = refusal(App(handler(subscriber("orders")), handler(subscriber("returns")), broker=url))
    assert text.index('name="shop"') < text.index('name="default"')


@pytest.mark.parametrize(
    ("url", "mark"),
    [
        (POSTGRES, every(seconds=5)),
        (POSTGRES, subscriber(Template("orders.{tenant}"))),
        (POSTGRES, subscriber(Wal("orders"))),
        (KAFKA, subscriber(Topic("orders"))),
        (RABBIT, subscriber(Stream("orders", store=PostgresOffsets(POSTGRES)))),
    ],
)
def test_other_sources_store_the_name_too(url, mark):
    brokers = {"default": url, "db": POSTGRES}
    assert "the app has no name" in refusal(App(handler(mark), brokers=brokers, store="db"))


def test_a_switch_and_a_schedule_in_the_store_need_it():
    switch = Switch("orders", by="type", otherwise=Drop)
    handler(switch.case("paid"))
    assert "the app has no name" in refusal(App(switch, broker=POSTGRES))
    periodic = App(handler(every(seconds=5)), brokers={"default": "memory://", "db": POSTGRES}, store="db")
    assert "the app has no name" in refusal(periodic)


@pytest.mark.parametrize(
    ("url", "mark"),
    [
        ("memory://", subscriber("orders")),
        (POSTGRES, subscriber("orders", group="billing")),
        (POSTGRES, subscriber(Broadcast("news"))),
        (POSTGRES, subscriber(QueueTable("mails", id="id"))),
        (RABBIT, subscriber(RabbitQueue("orders"))),
        (NATS, subscriber(NatsConsumer("orders", stream="shop", durable="billing"))),
        (REDIS, subscriber(Channel("prices"))),
    ],
)
def test_a_subscriber_that_stores_no_such_name_is_spared(url, mark):
    assert len(App(handler(mark), broker=url).build().subscribers) == 1


async def test_publishers_routers_with_a_group_and_tests_are_spared():
    App(broker=KAFKA, brokers={"db": POSTGRES}, store="db").build()
    router = Router(group="billing")
    handler(router.subscriber("orders"))
    App(router, broker=POSTGRES).build()
    async with TestApp(App(handler(subscriber("orders")), broker=POSTGRES)) as tb:
        await tb.publish("orders", 1)


@pytest.mark.parametrize("where", ["code", "variable", "file", "group"])
def test_the_advice_keeps_the_group(where, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    if where == "variable":
        monkeypatch.setenv("STREAMFW_NAME", "default")
    elif where == "file":
        (tmp_path / "streamfw.toml").write_text('name = "default"')
    elif where == "group":
        monkeypatch.setenv("STREAMFW_SUBSCRIBERS__WORK__GROUP", "default")
    app = App(handler(subscriber("orders")), broker=POSTGRES, name="default" if where == "code" else None)
    assert [built.subscription.group for built in app.build().subscribers] == ["default"]


def test_a_command_that_inspects_opens_the_app():
    app = App(handler(subscriber("orders")), broker=POSTGRES)
    app._ignore_refusals()
    built = app.build()
    assert built.subscribers[0].subscription.group == "default"
    assert "the app has no name" in str(built.refusals[0])

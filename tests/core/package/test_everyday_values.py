"""The public parameters that take text, with the values that people really pass.

Each value means the same as its text, or gets an error that says what to write.
"""

import re
from enum import Enum, StrEnum
from pathlib import Path
from typing import Annotated
from unittest.mock import Mock

import msgspec
import pytest
from django.utils.functional import SimpleLazyObject, lazystr
from pydantic import AnyUrl, PostgresDsn, SecretStr

from streamfw import (
    App,
    Broadcast,
    Drop,
    Header,
    Limit,
    Message,
    Publisher,
    QueueTable,
    Router,
    Shared,
    Switch,
    Template,
    cron,
    every,
    subscriber,
)
from streamfw.errors import StreamError
from streamfw.inbox import Inbox
from streamfw.jobs import Jobs
from streamfw.memory import MemoryBroker
from streamfw.message import Headers
from streamfw.outbox import Outbox
from streamfw.testing import TestApp
from streamfw.util.conversions import secret_text
from streamfw_kafka import KafkaBroker, Topic
from streamfw_kafka.protocol.records import EscapedName
from streamfw_mysql import MySqlBroker
from streamfw_nats import NatsBroker, NatsConsumer
from streamfw_postgres import Log, PostgresBroker, Queue, Wal
from streamfw_rabbit import Exchange, RabbitBroker, RabbitQueue
from streamfw_redis import Channel, RedisBroker
from streamfw_sqlite import SqliteBroker

POSTGRES = "postgresql://shop:hunter2@127.0.0.1:1/shop"
KAFKA = "kafka://127.0.0.1:1"
RABBIT = "amqp://127.0.0.1:1/shop"
REDIS = "redis://127.0.0.1:1/0"
NATS = "nats://127.0.0.1:1"
MYSQL = "mysql://shop@127.0.0.1:1/shop"


class Text(str):
    pass


FORMS = {
    "subclass": Text,
    "StrEnum": lambda text: StrEnum("Names", {"FIRST": text}).FIRST,
    "str-Enum": lambda text: Enum("Names", {"FIRST": text}, type=str).FIRST,
    "Enum": lambda text: Enum("Names", {"FIRST": text}).FIRST,
    "Path": Path,
    "SecretStr": SecretStr,
    "Dsn": lambda text: PostgresDsn(text) if text.startswith("postgres") else AnyUrl(text),
}
TEXTS = ("subclass", "StrEnum", "str-Enum", "Enum")
# For each kind of parameter: the forms that work, and those that get advice.
NAME = (TEXTS, ("Path", "SecretStr"))
ANY_NAME = (TEXTS, ())  # 0.9.0 took any value there, so nothing is refused
OPTION = ((*TEXTS, "Path"), ("SecretStr",))
# A member of `class Names(str, Enum)` would give another stored name: see tests/features/publishing.
STORED = (("subclass", "StrEnum", "Enum"), ())
URL = ((*TEXTS, "SecretStr", "Dsn"), ("Path",))
PASSWORD = ((*TEXTS, "SecretStr"), ())
FILE = OPTION
ADVICE = (
    "write |need[es]|takes|[Ee]xpected|is a URL or|is (not )?text|: text, |"
    "should be|neither|as in |known are|did you mean|a name has|is one|is a prefix"
)


def handler():
    async def ship(order: int) -> None: ...

    return ship


def built(source="orders", url="memory://", app=None, **options):
    """Return what the broker learns of a subscriber."""
    brokers = {"default": url, "db": "memory://db"}
    app = App(subscriber(source, **options)(handler()), brokers=brokers, **{"name": "default", **(app or {})})
    found = app.build().subscribers[0]
    return found.broker, found.subscription.name, found.subscription.group, found.transaction.database


async def delivered(source="orders", name="orders", **options):
    """Publish one message, and return what its handler sees."""
    seen = []

    @subscriber(source)
    async def ship(message: Message) -> None:
        headers = {name: value for name, value in message.headers.items() if "streamfw" not in name}
        seen.append((message.name, message.key, message.message_id, headers))

    app = App(ship)
    async with TestApp(app) as tb:
        await app.publish(name, 1, **{"message_id": "first"} | options)
        await tb.settle()
    return seen


async def while_running(action, *parts, **options):
    app = App(subscriber("orders")(handler()), *parts, **options)
    async with TestApp(app) as tb:
        return await action(app, tb)


async def by_publisher(*arguments, **options):
    publisher = Publisher(*arguments, **options)

    async def publish(app, tb):
        await publisher.publish(1)
        return len(tb.published("orders"))

    return await while_running(publish, publishers=[publisher])


async def cancelled(name="orders", **which):
    async def cancel(app, tb):
        await app.publish_unique("orders", 1, "ada", message_id="first", delay=60)
        return await app.cancel(name, **which)

    return await while_running(cancel)


async def unique(key):
    async def publish_twice(app, tb):
        await app.publish_unique("orders", 1, "ada", delay=60, message_id="first")
        return await app.publish_unique("orders", 2, key, delay=60)

    return await while_running(publish_twice)


async def header(name):
    seen = []

    @subscriber("orders")
    async def ship(order: int, tenant: Annotated[str, Header(name)] = "") -> None:
        seen.append(tenant)

    async with TestApp(App(ship)) as tb:
        await tb.publish("orders", 1, headers={"tenant": "acme"})
        await tb.settle()
    return seen


async def case(header="kind", value="paid"):
    switch = Switch("events", by=Header(header), otherwise=Drop())
    paid = switch.case(value)(handler())
    async with TestApp(App(switch)) as tb:
        await tb.publish("events", 1, headers={"kind": "paid"})
        await tb.settle()
        return len(tb.assert_acked(paid))


async def observed(name):
    async def publish(app, tb):
        await tb.publish("orders", 1)
        await tb.settle()
        return len(tb.published(name)), len(tb.received(name))

    return await while_running(publish)


async def job(name):
    jobs = Jobs(name)

    async def publish(app, tb):
        message_id = await app.publish("orders", 1)
        await tb.settle()
        return (await jobs.get(message_id)).state

    return await while_running(publish, components=[jobs])


def routed(prefix):
    router = Router(prefix)
    router.subscriber("orders")(handler())
    return App(router).build().subscribers[0].subscription.name


def scheduled(decorator):
    async def clean() -> None: ...

    return [found.subscription.name for found in App(decorator(clean)).build().subscribers]


def settings_of(broker):
    settings = getattr(broker, "_settings", None) or broker.settings
    return broker.url, re.sub(r"<Names.FIRST: ('.*?')>", r"\1", repr(settings))


def used(url):
    app = App()
    app.use(url)
    return app.broker().url


PARAMETERS = {
    "App(name=)": ((OPTION[0], ()), "shop", lambda name: built(app={"name": name})),
    "App(store=)": (NAME, "db", lambda name: built(app={"store": name}, transactional=True)),
    "App(outbox=)": (NAME, "db", lambda name: built(app={"outbox": name})),
    "App(brokers={name})": (ANY_NAME, "db", lambda name: list(App(brokers={name: "memory://"}).build().brokers)),
    "App(broker=)": (URL, POSTGRES, lambda url: App(broker=url).broker().url),
    "App(brokers={url})": (URL, KAFKA, lambda url: App(brokers={"events": url}).broker("events").url),
    "App(config=)": (FILE, "shop.toml", lambda path: App(config=path).settings.name),
    "App.use": (URL, POSTGRES, used),
    "App.broker": (NAME, "db", lambda name: App(brokers={"db": "memory://"}).broker(name).url),
    "subscriber": (STORED, "orders", delivered),
    "subscriber(group=)": (NAME, "billing", lambda group: built(group=group)),
    "subscriber(broker=)": (NAME, "db", lambda name: built(broker=name)),
    "subscriber(transactional=)": (NAME, "db", lambda name: built(transactional=name)),
    "subscriber(dead_letter=)": (NAME, "failed", lambda name: built(dead_letter=name)),
    "subscriber(ordered_by=)": (NAME, "key", lambda order: built(ordered_by=order)),
    "Limit(store=)": (NAME, "db", lambda name: built(limit=Limit(5, per=60, store=name))),
    "Inbox": (NAME, "db", lambda name: built(middleware=[Inbox(name)])),
    "Outbox": (NAME, "db", lambda name: built(app={"outbox": Outbox(name)})),
    "Jobs": (NAME, "orders", job),
    "Router": (NAME, "eu.", routed),
    "Header": (ANY_NAME, "tenant", header),
    "Switch(by=)": (ANY_NAME, "kind", case),
    "Switch.case": (NAME, "paid", lambda value: case(value=value)),
    "Broadcast": (NAME, "prices", Broadcast),
    "Template": (ANY_NAME, "orders.{tenant}", lambda text: Template(text).name),
    "every(name=)": (ANY_NAME, "nightly", lambda name: scheduled(every(days=1, name=name))),
    "cron": (NAME, "0 3 * * *", lambda text: scheduled(cron(text))),
    "cron(tz=)": (NAME, "Europe/Berlin", lambda zone: scheduled(cron("0 3 * * *", tz=zone))),
    "publish": (NAME, "orders", lambda name: delivered(name=name)),
    "publish(broker=)": (NAME, "default", lambda name: delivered(broker=name)),
    "publish(key=)": (NAME, "ada", lambda key: delivered(key=key)),
    "publish(message_id=)": (NAME, "order-7", lambda text: delivered(message_id=text)),
    "publish(correlation_id=)": (NAME, "cart-3", lambda text: delivered(correlation_id=text)),
    "publish(reply_to=)": (NAME, "answers", lambda name: delivered(reply_to=name)),
    "publish(headers={name})": (NAME, "tenant", lambda name: delivered(headers={name: "acme"})),
    "publish(headers={value})": (NAME, "acme", lambda value: delivered(headers={"tenant": value})),
    "publish_unique": (NAME, "ada", unique),
    "cancel": (ANY_NAME, "orders", lambda name: cancelled(name, message_id="first")),
    "cancel(message_id=)": (ANY_NAME, "first", lambda text: cancelled(message_id=text)),
    "cancel(unique_key=)": (ANY_NAME, "ada", lambda key: cancelled(unique_key=key)),
    "Publisher": (NAME, "orders", by_publisher),
    "Publisher(broker=)": (NAME, "default", lambda name: by_publisher("orders", broker=name)),
    "TestApp.published": (NAME, "orders", observed),
    "Topic": (NAME, "orders", lambda name: built(Topic(name), KAFKA)),
    "RabbitQueue": ((STORED[0], NAME[1]), "orders", lambda name: built(RabbitQueue(name), RABBIT)),
    "Exchange": (NAME, "events", lambda name: built(RabbitQueue("orders", exchange=Exchange(name, "fanout")), RABBIT)),
    "Queue": (STORED, "orders", lambda name: built(Queue(name), POSTGRES)),
    "QueueTable": (STORED, "jobs", lambda name: built(QueueTable(name, id="id"), POSTGRES)),
    "Wal": (STORED, "orders", lambda table: built(Wal(table), POSTGRES)),
    "Log": (STORED, "orders", lambda name: built(Shared(Log(name)), POSTGRES)),
    "Shared(store=)": (ANY_NAME, "db", lambda name: Shared(Log("orders"), store=name).store),
    "Channel": (STORED, "prices", lambda name: built(Channel(name), REDIS)),
    "NatsConsumer": (NAME, "shop", lambda name: built(NatsConsumer("orders", stream=name, durable=name), NATS)),
    "SqliteBroker": (URL, "sqlite:///shop.db", lambda url: SqliteBroker(url).url),
    "PostgresBroker": (URL, POSTGRES, lambda url: settings_of(PostgresBroker(url))),
    "PostgresBroker(direct_url=)": (URL, POSTGRES, lambda url: settings_of(PostgresBroker(POSTGRES, direct_url=url))),
    "PostgresBroker(schema=)": (OPTION, "queues", lambda name: settings_of(PostgresBroker(POSTGRES, schema=name))),
    "KafkaBroker(client_id=)": (OPTION, "shop", lambda name: settings_of(KafkaBroker(KAFKA, client_id=name))),
    "RabbitBroker(vhost=)": (OPTION, "shop", lambda name: settings_of(RabbitBroker("amqp://127.0.0.1:1", vhost=name))),
}
for broker, url, login in [
    (PostgresBroker, "postgresql://shop@127.0.0.1:1/shop", {}),
    (MySqlBroker, MYSQL, {}),
    (KafkaBroker, KAFKA, {"username": "shop", "sasl": "PLAIN"}),
    (RabbitBroker, RABBIT, {"username": "shop"}),
    (RedisBroker, REDIS, {}),
    (NatsBroker, NATS, {"username": "shop"}),
]:

    def configured(broker=broker, url=url, login=login, **options):
        return settings_of(broker(url, **login, **options))

    PARAMETERS |= {
        broker.__name__: (URL, url, lambda url, broker=broker: settings_of(broker(url))),
        f"{broker.__name__}(password=)": (PASSWORD, "hunter2", lambda text, call=configured: call(password=text)),
        f"{broker.__name__}(password_file=)": (FILE, "secret", lambda path, call=configured: call(password_file=path)),
    }


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("shop.toml").write_text('name = "shop"')
    Path("secret").write_text("hunter2")


async def result_of(call, value):
    result = call(value)
    return await result if hasattr(result, "__await__") else result


@pytest.mark.slow
@pytest.mark.parametrize("parameter", PARAMETERS)
async def test_a_value_means_its_text(parameter):
    (working, _), text, call = PARAMETERS[parameter]
    expected = await result_of(call, text)
    assert expected
    assert {form: await result_of(call, FORMS[form](text)) for form in working} == dict.fromkeys(working, expected)


@pytest.mark.parametrize("parameter", PARAMETERS)
async def test_another_value_is_refused_with_the_type_that_is_needed(parameter):
    (_, refused), text, call = PARAMETERS[parameter]
    for form in refused:
        with pytest.raises((TypeError, ValueError, LookupError, StreamError, ExceptionGroup), match=ADVICE) as raised:
            await result_of(call, FORMS[form](text))
        assert "hunter2" not in str(raised.value)


def test_the_source_of_a_third_party_stays_as_it_is():
    class Start(Enum):
        LATEST = "latest"

    class Feed(msgspec.Struct, frozen=True):
        name: str
        start: Start

        def log(self, text): ...

    class FeedBroker(MemoryBroker):
        def mistakes(self, subscription):
            return []

    Feed.__module__ = "streamfw_feeds"
    feed = Feed("orders", Start.LATEST)
    (built,) = App(subscriber(feed)(handler()), name="shop", broker=FeedBroker("memory://")).build().subscribers
    assert built.subscription.source is feed


async def test_a_url_may_be_a_lazy_object(tmp_path):
    async with App(broker=SimpleLazyObject(lambda: f"sqlite:///{tmp_path}/shop.db")).running() as app:
        await app.publish("orders", 1)
    assert (tmp_path / "shop.db").exists()


def test_a_mock_of_a_password_function_is_no_secret():
    password = Mock(return_value="hunter2")
    assert secret_text(password) is password


def test_a_header_name_that_encodes_itself_stays():
    ((name, _),) = Headers({EscapedName("\udcff"): "value"}).pairs
    assert name.encode() == b"\xff"


@pytest.mark.parametrize("name", [lazystr("shop"), SecretStr("shop"), 1.5], ids=["lazy", "secret", "float"])
def test_an_app_whose_name_is_not_text_is_refused(name):
    app = App(subscriber("orders", group="billing")(handler()), name=name, broker="sqlite:///shop.db")
    with pytest.raises(ExceptionGroup, match="a default group needs text"):
        app.build()


class Task(Enum):
    NIGHTLY = 1

    def __str__(self):
        return "nightly"


@pytest.mark.parametrize(("name", "stored"), [(Task.NIGHTLY, "nightly"), (0, "job")])
def test_a_schedule_keeps_its_stored_name(name, stored):
    @every(hours=1, name=name)
    async def job(): ...

    assert App(job, name="shop").build().schedules[0].name == f"schedule.shop.{stored}"

"""Names, groups, keys and headers that are members of enums, on each broker."""

from enum import Enum, StrEnum
from uuid import uuid4

import pytest

from streamfw import App, DeadLetter, Message, Publisher, QueueTable, Shared, subscriber
from streamfw.administration import Administration
from streamfw.testing import TestApp
from streamfw_kafka import Topic
from streamfw_postgres import Log, Queue
from streamfw_rabbit import Exchange, MemoryOffsets, RabbitQueue, Stream
from streamfw_redis import Channel
from tests.helpers import eventually

BROKERS = ["memory", "sqlite", "postgres", "mysql", "redis", "nats", "kafka", "rabbit"]


@pytest.fixture
def url(broker, request, tmp_path, migrated):
    match broker:
        case "memory":
            return f"memory://{uuid4().hex}"
        case "sqlite":
            return f"sqlite:///{tmp_path}/queues.db"
        case "postgres":
            return request.getfixturevalue("database").dsn
        case "kafka":
            return request.getfixturevalue("kafka").url + "?create_topics=true"
        case "redis" | "nats":
            return request.getfixturevalue(f"own_{broker}").url
    return request.getfixturevalue(broker).url


def new_queues(base="str", keeps_names=True):
    """Return an enum with new values, because tests share a Kafka."""
    values = {name: f"{name.lower()}-{uuid4().hex}" for name in ("ORDERS", "EVENTS", "BILLING", "ADA")}
    if base == "StrEnum":
        return StrEnum("Queues", values)
    queues = Enum("Queues", values, type=str if base == "str" else None)
    queues.__keep_stored_names__ = keeps_names and base == "str"
    return queues


def refusal_of(app):
    """Return the text of the app's only refusal. A command can then inspect the app."""
    app._ignore_refusals()
    (refusal,) = app.build().refusals
    return str(refusal)


@pytest.mark.sampled
@pytest.mark.parametrize("base", ["str", "plain", "StrEnum"])
@pytest.mark.parametrize("broker", BROKERS)
async def test_a_member_means_its_value_and_stored_names_stay(broker, url, base):
    queues = new_queues(base)
    ada = queues.ADA
    seen = []

    @subscriber(queues.ORDERS)
    async def ship(order: int, message: Message) -> DeadLetter:
        seen.append((order, message.key, message.headers[ada.value]))
        return DeadLetter("no tea")

    publisher = Publisher(queues.ORDERS)
    app = App(ship, name="shop", broker=url, publishers=[publisher])
    stays = base == "str" and broker != "kafka"
    letters_at = "Queues.ORDERS.dead" if stays else f"{queues.ORDERS.value}.dead"

    async def letter_ids():
        letters = await (await Administration.of(app.connection()).dead_letters(letters_at)).list()
        return len(letters) == 3 and [letter.message_id for letter in letters]

    async with app.running():
        await app.publish(queues.ORDERS, 1, key=ada, headers={ada: ada}, message_id=ada)
        await publisher.publish(2, key=ada, headers={ada: ada})
        await app.publish(queues.ORDERS.value, 3, key=ada.value, headers={ada.value: ada.value})
        assert ada.value in await eventually(letter_ids)
    assert sorted(seen) == [(order, ada.value, ada.value) for order in (1, 2, 3)]


SOURCES = {
    "postgres-Queue": lambda queues: (Queue(f"{queues.ORDERS}"), "Queues.ORDERS"),
    "postgres-Log": lambda queues: (Shared(Log(queues.ORDERS)), queues.ORDERS),
    "rabbit-Stream": lambda queues: (Stream(queues.ORDERS, store=MemoryOffsets()), queues.ORDERS),
    "redis-Channel": lambda queues: (Channel(f"{queues.ORDERS}"), "Queues.ORDERS"),
    "kafka-Topic": lambda queues: (Topic(queues.ORDERS), queues.ORDERS),
    "rabbit-RabbitQueue": lambda queues: (RabbitQueue(f"{queues.BILLING}"), "Queues.BILLING"),
    "rabbit-Exchange": lambda queues: (
        RabbitQueue(queues.ORDERS, exchange=Exchange(queues.EVENTS, "fanout")),
        queues.EVENTS,
    ),
}


@pytest.mark.sampled
@pytest.mark.parametrize(("broker", "make"), [(name.partition("-")[0], SOURCES[name]) for name in SOURCES], ids=SOURCES)
async def test_a_source_gets_what_is_published_to_its_name(url, make):
    queues = new_queues()
    source, name = make(queues)
    seen = []

    @subscriber(source)
    async def ship(order: int) -> None:
        seen.append(order)

    async with App(ship, name="shop", broker=url).running() as app:
        await app.publish(name, 1)
        await eventually(lambda: seen == [1])


@pytest.mark.parametrize("broker", BROKERS[1:])
async def test_a_group_has_the_stored_name_of_earlier_releases(broker, url):
    queues = new_queues()
    name = queues.ORDERS.value
    seen = []

    def app_in(group):
        @subscriber(name, group=group)
        async def ship(order: int) -> None:
            seen.append(order)

        return App(ship, broker=url)

    async with app_in(queues.BILLING).running() as app:
        await app.publish(name, 1)
        await eventually(lambda: seen)
    async with App(broker=url).running() as app:
        await app.publish(name, 2)
    async with app_in("Queues.BILLING" if broker == "kafka" else queues.BILLING.value).running():
        await eventually(lambda: 2 in seen)
    assert seen == [1, 2]


@pytest.mark.parametrize("broker", ["rabbit"])
async def test_a_plain_name_reads_the_queue_of_earlier_releases(url):
    orders = new_queues().ORDERS
    group = uuid4().hex
    seen = []

    @subscriber(orders, group=group)
    async def ship(order: int) -> None:
        seen.append(order)

    await app_on(url, "Queues.ORDERS", group=group).create_groups()
    async with App(broker=url).running() as app:
        await app.publish("Queues.ORDERS", 1)
    async with App(ship, broker=url).running() as app:
        await app.publish(orders, 2)
        await eventually(lambda: 2 in seen)
    assert sorted(seen) == [1, 2]


@pytest.mark.parametrize("broker", ["rabbit"])
async def test_a_dead_letter_returns_to_a_queue_that_is_named_after_a_member(url):
    message_id = uuid4().hex
    seen = []

    @subscriber(RabbitQueue("Queues.BILLING"))
    async def bill(order: int) -> DeadLetter | None:
        seen.append(order)
        return DeadLetter("no card") if len(seen) == 1 else None

    async def requeue():
        return await (await Administration.of(app.connection()).dead_letters("Queues.BILLING.dead")).requeue(
            [message_id]
        )

    async with App(bill, broker=url).running() as app:
        await app.publish("Queues.BILLING", 1, message_id=message_id)
        await eventually(requeue)
        await eventually(lambda: seen == [1, 1])


@pytest.mark.parametrize("broker", BROKERS)
async def test_a_dead_letter_of_a_member_is_requeued(broker, url):
    orders = new_queues().ORDERS
    letters_at = f"{orders.value}.dead" if broker == "kafka" else "Queues.ORDERS.dead"
    message_id = uuid4().hex
    seen = []

    @subscriber(orders, group=uuid4().hex)
    async def ship(order: int) -> DeadLetter | None:
        seen.append(order)
        return DeadLetter("no tea") if len(seen) == 1 else None

    async def requeue():
        return await (await Administration.of(app.connection()).dead_letters(letters_at)).requeue([message_id])

    async with App(ship, broker=url).running() as app:
        await app.publish(orders, 1, message_id=message_id)
        await eventually(requeue)
        await eventually(lambda: seen == [1, 1])


@pytest.mark.kafka
async def test_a_transaction_publishes_to_a_member(kafka):
    queues = new_queues()
    seen = []
    app = App(name="shop", broker=f"{kafka.url}?create_topics=true")

    @app.subscriber(queues.ORDERS, transactional=True, publishes=queues.EVENTS)
    async def ship(order: int) -> int:
        return order

    @app.subscriber(queues.EVENTS)
    async def note(order: int) -> None:
        seen.append(order)

    async with app.running():
        await app.publish(queues.ORDERS, 1)
        await eventually(lambda: seen == [1])


def app_on(url, source, **options):
    @subscriber(source, **options)
    async def ship(order: int) -> None: ...

    return App(ship, name="shop", broker=url)


RABBIT = "amqp://127.0.0.1:1"
POSTGRES = "postgresql://shop@127.0.0.1:1/shop"
WORKED = {
    "bound queue": (RABBIT, lambda name: RabbitQueue(name, exchange=Exchange("events", "fanout"))),
    "queue and exchange": (RABBIT, lambda name: RabbitQueue(name, exchange=Exchange(name, "fanout"))),
    "stream": (RABBIT, lambda name: Stream(name, store=MemoryOffsets())),
    "log": (POSTGRES, lambda name: Shared(Log(name))),
    "table": (POSTGRES, lambda name: QueueTable(name, id="id")),
}
READ_ELSEWHERE = {
    "unbound queue": (RABBIT, RabbitQueue),
    "queue": (POSTGRES, Queue),
    "channel": ("redis://127.0.0.1:1", Channel),
}


@pytest.mark.parametrize(("production", "make"), WORKED.values(), ids=WORKED)
def test_a_source_that_has_worked_keeps_its_stored_name(production, make):
    refused = app_on(production, make(new_queues(keeps_names=False).ORDERS))
    assert "the queue 'Queues.ORDERS', its dead letters at 'Queues.ORDERS.dead'" in refusal_of(refused)
    for app in (refused, app_on(production, make(new_queues().ORDERS))):
        assert app.build().subscribers[0].subscription.name == "Queues.ORDERS"


@pytest.mark.parametrize(("production", "make"), READ_ELSEWHERE.values(), ids=READ_ELSEWHERE)
def test_a_source_that_no_publish_of_its_member_reaches_is_refused(production, make):
    orders = new_queues().ORDERS
    app = app_on(production, make(orders))
    assert f"goes to {orders.value!r}. Make Queues a StrEnum" in refusal_of(app)
    assert f"write {make.__name__}('Queues.ORDERS')" in refusal_of(app)
    assert app.build().subscribers[0].subscription.name == "Queues.ORDERS"


@pytest.mark.parametrize("production", ["sqlite:///shop.db", "kafka://127.0.0.1:1"], ids=["stays", "converted"])
async def test_a_test_app_has_the_names_of_production(production):
    app = app_on(production, new_queues().ORDERS)
    expected = app.build().subscribers[0].subscription.dead_letter
    async with TestApp(app):
        assert app.build().subscribers[0].subscription.dead_letter == expected

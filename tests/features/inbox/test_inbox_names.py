"""Under a pattern or a binding, the inbox tells messages with one id apart by their names."""

import pytest

from streamfw import App, Backoff, Batch, subscriber
from streamfw.administration import Administration
from streamfw.inbox import Inbox
from streamfw.inbox.mark_ids import MarkScope
from streamfw.message.delivery import Delivery
from streamfw.testing import TestApp
from streamfw_kafka import Topic
from streamfw_nats import NatsConsumer
from streamfw_rabbit import Exchange, MemoryOffsets, RabbitQueue, Stream
from tests.brokers.kafka import kafka_apps
from tests.brokers.kafka.kafka_kit import new_name
from tests.brokers.nats import kit as nats_kit
from tests.helpers import eventually
from tests.releases.sql_databases import database_of

EVENTS = Exchange("events", "topic")
TOPICS = Topic("orders.paid", pattern=r"orders\..+")
SUBJECTS = NatsConsumer("orders.*", stream="SHOP", durable="billing")
QUEUE = RabbitQueue("all", exchange=EVENTS, bind="#")
BOTH = ["paid", "placed"]
modes = pytest.mark.parametrize("mode", ["transactional", "done", "claim"])


async def send(app, source, kinds, prefix="orders"):
    for kind in kinds:
        if isinstance(source, RabbitQueue | Stream):
            await app.publish("events", kind, key=f"{prefix}.{kind}", message_id="order-7")
        else:
            await app.publish(f"{prefix}.{kind}", kind, message_id="order-7")


async def counted(app, counter, count):
    await eventually(lambda: app.snapshot().subscribers[0].counters[counter] >= count, 90)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["kafka", "nats", "rabbit"])
async def test_retries_and_requeued_letters_keep_their_names(kind, request):
    prefix = "orders"
    if kind == "kafka":
        server = request.getfixturevalue("kafka")
        prefix = new_name("p")
        for event in [*BOTH, "shipped"]:
            await server.create_topic(f"{prefix}.{event}", 1)
        broker, source = kafka_apps.broker_of(server), Topic(prefix, pattern=rf"{prefix}\..+")
    elif kind == "nats":
        server = request.getfixturevalue("own_nats")
        nats_kit.existing(server)
        broker, source = nats_kit.broker_of(server), SUBJECTS
    else:
        broker, source = request.getfixturevalue("rabbit").url, QUEUE
    failures = {"placed": 2, "paid": 2, "shipped": 1}
    handled = []

    @subscriber(source, attempts=2, backoff=Backoff(first=1.0, jitter=False), transactional=True)
    async def handle(event: str) -> None:
        if failures[event]:
            failures[event] -= 1
            raise LookupError(event)
        handled.append(event)

    store = database_of("sqlite", request)[0]
    async with App(handle, name=prefix, brokers={"default": broker, "db": store}, store="db").running() as app:
        await send(app, source, failures, prefix)
        await counted(app, "acked", 1)
        await counted(app, "dead", 2)
        letters = await Administration.of(app.connection()).dead_letters(f"{source.name}.dead")

        async def both_are_stored():  # they are counted before that
            return len(await letters.list()) == 2

        await eventually(both_are_stored)
        assert await letters.requeue() == 2
        await counted(app, "acked", 3)
        assert sorted(handled) == sorted(failures)
        await send(app, source, failures, prefix)
        await counted(app, "acked", 6)
    assert sorted(handled) == sorted(failures)


@pytest.mark.sampled
@modes
@pytest.mark.nats
@pytest.mark.cases("repetition", kind="mysql")  # another database
@pytest.mark.parametrize("kind", ["sqlite", "mysql", "postgres"])
async def test_one_batch_has_an_id_under_two_names(kind, mode, own_nats, request):
    nats_kit.existing(own_nats)
    handled = []

    @subscriber(SUBJECTS, batch=Batch(4, 60), transactional=mode == "transactional")
    async def handle(events: list[str]) -> None:
        handled.append(events)

    brokers = {"default": nats_kit.broker_of(own_nats), "db": database_of(kind, request)[0]}
    async with App(handle, name="shop", brokers=brokers, store="db", middleware=[Inbox("db", mode)]).running() as app:
        await send(app, SUBJECTS, BOTH * 2)
        await counted(app, "acked", 4)
        await send(app, SUBJECTS, [*BOTH, "shipped", "shipped"])
        await counted(app, "acked", 8)
    assert handled == [BOTH, ["shipped"]]


async def handled_in_memory(source, inbox):
    handled = []

    @subscriber(source)
    async def handle(event: str) -> None:
        handled.append(event)

    async with TestApp(App(handle, middleware=[inbox])) as test:
        for event in BOTH * 2:
            await send(test, source, [event])
            await test.settle()
    return handled


@pytest.mark.parametrize("options", [{}, {"mode": "claim"}, {"key": lambda message: "same"}])
@pytest.mark.parametrize("source", [TOPICS, SUBJECTS, QUEUE, Stream("all", exchange=EVENTS, bind="#")])
async def test_a_test_app_handles_each_name_once(source, options):
    assert await handled_in_memory(source, Inbox(**options)) == BOTH


@pytest.mark.parametrize("options", [{}, {"mode": "claim"}, {"key": lambda message: "same"}])
@pytest.mark.parametrize("source", [TOPICS, SUBJECTS, QUEUE])
async def test_without_per_name_an_identity_is_handled_once(source, options):
    assert await handled_in_memory(source, Inbox(per_name=False, **options)) == ["paid"]


def warnings_of(source, inbox):
    async def handle(event: str) -> None: ...

    scheme = {Topic: "kafka", NatsConsumer: "nats"}.get(type(source), "amqp")
    brokers = {"default": f"{scheme}://127.0.0.1:1", "db": "memory://"}
    app = App(subscriber(source)(handle), name="shop", brokers=brokers, store="db", middleware=[inbox])
    return [text for text in app.build().warnings if "per_name=False" in text]


@pytest.mark.parametrize(
    ("source", "count"),
    [
        *[(source, 1) for source in (TOPICS, SUBJECTS, QUEUE)],
        (Stream("all", exchange=EVENTS, bind="#", store=MemoryOffsets()), 1),
        (RabbitQueue("all", exchange="events", bind=BOTH), 1),
        (RabbitQueue("all", exchange=Exchange("news", "fanout")), 1),
        (RabbitQueue("all", declare="passive"), 1),
        (RabbitQueue("all", exchange="events", bind="paid"), 0),
        (NatsConsumer("paid", stream="SHOP", durable="billing"), 0),
        *[(source, 0) for source in ("paid", Topic("paid"), RabbitQueue("paid"))],
    ],
)
def test_a_key_under_several_names_asks_for_a_choice(source, count):
    assert len(warnings_of(source, Inbox(key=str))) == count
    for inbox in Inbox(), Inbox(key=str, per_name=True), Inbox(key=str, per_name=False):
        assert warnings_of(source, inbox) == []


def test_mistakes_are_named():
    with pytest.raises(ExceptionGroup, match="per_name='no': True or False"):
        warnings_of(TOPICS, Inbox(per_name="no"))
    with pytest.raises(ExceptionGroup, match="without bind="):
        warnings_of(RabbitQueue("all", exchange=EVENTS), Inbox(key=str))


@pytest.mark.rabbit
async def test_a_name_that_the_options_do_not_show_warns_when_it_arrives(rabbit, caplog):
    @subscriber(RabbitQueue("all", exchange=EVENTS, bind="paid"), middleware=[Inbox("db", key=str)])
    async def handle(event: str) -> None: ...

    async with App(handle, name="shop", brokers={"default": rabbit.url, "db": "memory://"}).running() as app:
        for count, name in enumerate(["events", "events", "all", "all"], 1):
            await app.publish(name, "", key="paid")
            await counted(app, "acked", count)
            assert caplog.text.count("per_name=False") == (name == "all")


class InLog(Delivery):
    def id_is_position(self):
        return True


@pytest.mark.parametrize(
    "original",
    [
        InLog(name="orders.paid", body=b"1", message_id="orders.paid-0-5", timestamp=1.0),
        Delivery(name="orders.paid", body=b"1", message_id="SHOP-5", timestamp=1.0, timed_id=True),
    ],
)
@pytest.mark.parametrize("name", ["orders.paid", "orders.placed"])
def test_a_position_as_id_covers_only_the_copies_under_its_name(original, name):
    scope = MarkScope("shop", "default", 60)
    mark = scope.mark_id(original.message_id, original, original.name)
    copy = Delivery(name=name, body=b"1", message_id=original.message_id, timestamp=2.0)
    assert scope.mark_id(copy.message_id, copy, name).is_covered({mark.tag, mark.content}) == (name == original.name)


@pytest.mark.parametrize("events", [BOTH, BOTH[::-1]])
async def test_an_id_that_looks_like_a_position_is_handled_once_for_each_name(events):
    handled = []

    @subscriber(TOPICS)
    async def handle(event: str) -> None:
        handled.append(event)

    async with TestApp(App(handle, middleware=[Inbox()])) as test:
        for event in events * 2:
            await test.publish(f"orders.{event}", event, message_id="orders.paid-2026-17")
            await test.settle()
    assert handled == events

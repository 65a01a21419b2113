"""What the manual says of plain aiokafka and of share groups, judged by those clients."""

import asyncio
import importlib
from pathlib import Path

import pytest
from aiokafka import AIOKafkaConsumer, AIOKafkaProducer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource

from streamfw import App, DeadLetter, Message, Shared, subscriber
from streamfw.errors import NotPutBack
from streamfw_kafka import Topic
from tests.brokers.kafka.kafka_kit import new_name, read
from tests.helpers import eventually, eventually_blocking
from tests.manual.blocks import ROOT, Page
from tests.manual.test_docs import empty_directory  # noqa: F401

BACKLOG = 20_000


async def new_topic(kafka, partitions=1):
    name = new_name()
    await kafka.create_topic(name, partitions)
    await kafka.create_topic(f"{name}.dead", 1)
    return name


async def commit_as_aiokafka(kafka, group, topic, partition, offset):
    async with AIOKafkaConsumer(bootstrap_servers=kafka.bootstrap, group_id=group, enable_auto_commit=False) as old:
        old.assign([TopicPartition(topic, partition)])
        await old.commit({TopicPartition(topic, partition): offset})


@pytest.mark.usefixtures("empty_directory")
async def test_the_handler_continues_at_the_offsets_of_aiokafka_and_keeps_its_partitions(kafka, monkeypatch):
    names = {"orders": await new_topic(kafka, 4), "events": await new_topic(kafka, 4), "shop": new_name("group")}
    code = Page(ROOT / "docs/migrating/from-aio-pika-or-aiokafka.md").file("on_kafka.py")
    for name, unique in names.items():
        code = code.replace(f'"{name}"', f'"{unique}"')
    Path("on_kafka.py").write_text(code)
    monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__URL", kafka.url)
    partitions = {}
    async with AIOKafkaProducer(bootstrap_servers=kafka.bootstrap) as producer:
        for number in range(10):
            sent = await producer.send_and_wait(names["orders"], b'{"id": %d}' % number, b"key-%d" % number)
            partitions[number] = sent.partition
    await commit_as_aiokafka(kafka, names["shop"], names["orders"], partitions.pop(0), 1)

    async def has_all():
        return len(await read(kafka, names["events"])) >= 9

    async with importlib.import_module("on_kafka").app.running():
        await eventually(has_all)
    assert {int(record.value): record.partition for record in await read(kafka, names["events"])} == partitions


async def test_the_inbox_recognises_a_copy_only_by_the_header(kafka, tmp_path):
    topic = await new_topic(kafka)
    handled = []

    @subscriber(topic, ordered_by="partition", transactional=True)
    async def book(number: int) -> None:
        handled.append(number)

    identified = [("streamfw-message-id", b"one")]
    async with AIOKafkaProducer(bootstrap_servers=kafka.bootstrap) as producer:
        for body, headers in [(b"1", identified), (b"1", identified), (b"2", []), (b"2", []), (b"3", [])]:
            await producer.send_and_wait(topic, body, headers=headers)
    brokers = {"default": kafka.url, "db": f"sqlite:///{tmp_path}/shop.db"}
    async with App(book, name=new_name("group"), brokers=brokers, store="db").running():
        await eventually(lambda: 3 in handled)
    assert handled == [1, 2, 2, 3]


@pytest.mark.long
@pytest.mark.postgres
async def test_a_subscriber_gets_the_letter_that_a_shared_group_cannot_requeue(kafka, database, migrated):
    topic = await new_topic(kafka)
    group = new_name("group")
    await commit_as_aiokafka(kafka, new_name("foreign"), topic, 0, 0)
    letters = asyncio.Queue()

    @subscriber(Shared(Topic(topic)))
    async def fail(number: int) -> None:
        raise DeadLetter("no")

    @subscriber(f"{topic}.dead", group="archive", dead_letter=None)
    async def mend(number: int, message: Message) -> None:
        letters.put_nowait((number, message.headers["streamfw-origin-group"]))

    brokers = {"default": kafka.url, "db": database.dsn}
    async with App(fail, name=group, brokers=brokers, store="db").running() as app:
        await app.publish(topic, 1)
        await eventually(lambda: read(kafka, f"{topic}.dead"))
    async with App(mend, name=group, broker=kafka.url).running() as app:
        with pytest.raises(NotPutBack, match="handle the dead letters with a subscriber"):
            await (await app.connection().dead_letters(f"{topic}.dead")).requeue()
        assert await letters.get() == (1, group)


def offsets_passing_in_a_share_group(kafka, topic):
    """One consumer keeps its first records. Return what a second one gets meanwhile, and the server's limit."""
    from confluent_kafka import ShareConsumer  # the lowest supported version lacks it

    group = new_name("share")
    admin = AdminClient({"bootstrap.servers": kafka.bootstrap})
    earliest = ConfigEntry("share.auto.offset.reset", "earliest", incremental_operation=AlterConfigOpType.SET)
    (changed,) = admin.incremental_alter_configs(
        [ConfigResource("group", group, incremental_configs=[earliest])]
    ).values()
    changed.result()
    (node,) = admin.list_topics().brokers
    (settings,) = admin.describe_configs([ConfigResource("broker", str(node))]).values()
    limit = int(settings.result()["group.share.partition.max.record.locks"].value)

    options = {"bootstrap.servers": kafka.bootstrap, "group.id": group}
    passed = []
    with ShareConsumer(options) as slow, ShareConsumer(options) as quick:
        slow.subscribe([topic])
        assert eventually_blocking(lambda: list(slow.poll(1)))[0].offset() == 0
        quick.subscribe([topic])
        while 0 not in passed:  # until the lock of the slow record expires
            passed += [record.offset() for record in quick.poll(1)]
    return passed[: passed.index(0)], limit


@pytest.mark.long
@pytest.mark.postgres
@pytest.mark.timeout(300)
async def test_a_slow_message_stops_a_share_group_but_not_the_shared_reader(kafka, database, migrated):
    topic = await new_topic(kafka)
    async with AIOKafkaProducer(bootstrap_servers=kafka.bootstrap, max_batch_size=1024) as producer:
        for number in range(BACKLOG):
            await producer.send(topic, b"%d" % number)
    theirs, limit = await asyncio.to_thread(offsets_passing_in_a_share_group, kafka, topic)
    assert limit == 2000
    assert len(theirs) < limit

    ours = set()
    may_finish = asyncio.Event()

    @subscriber(Shared(Topic(topic)), workers=2)
    async def work(number: int) -> None:
        if number == 0:
            await may_finish.wait()
        ours.add(number)

    brokers = {"default": kafka.url, "db": database.dsn}
    async with App(work, name=new_name("group"), brokers=brokers, store="db").running():
        await eventually(lambda: len(ours) == BACKLOG - 1)
        may_finish.set()

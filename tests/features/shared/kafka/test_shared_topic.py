"""A shared reader on a real topic."""

import random
import secrets
import time
from contextlib import AsyncExitStack, asynccontextmanager
from types import SimpleNamespace

import pytest
from aiokafka import AIOKafkaProducer, TopicPartition

from streamfw import App, DeadLetter, Retry, Shared, discarding, subscriber
from streamfw.administration import Retrying
from streamfw.broker import Subscription
from streamfw.brokerkit.shared.presence import PresenceReporter
from streamfw.brokerkit.shared.reader import SharedReader
from streamfw.contracts.store.journals import JournalStore
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerRefused, BrokerUnavailable
from streamfw.testing.conformance._kit import outgoing
from streamfw_kafka import KafkaBroker, Topic
from streamfw_kafka.protocol.finished_offsets import finished_word
from streamfw_kafka.shared import chunk_cache, topic_log
from streamfw_postgres import Log, PostgresBroker
from tests.brokers.kafka.kafka_apps import all_committed, app_of
from tests.helpers import eventually

pytestmark = pytest.mark.postgres

LONG = 600.0


@pytest.fixture
async def site(kafka, database, migrated):
    name = f"shared-{secrets.token_hex(5)}"
    brokers = {
        "default": KafkaBroker(kafka.url, create_topics=True, partitions=1),
        "db": PostgresBroker(database.dsn, auto_migrate=True, poll=60),
    }
    async with brokers["default"].connect() as connection, brokers["db"].connect() as store:
        await connection.cluster.create_topic(name)

        @asynccontextmanager
        async def reader(name=name, **options):
            log = await connection.open_log(Topic(name, **options))
            opened = await SharedReader.open(log, JournalStore.of(store), "g")
            try:
                yield opened
            finally:
                await opened.close()

        async def send(numbers, key="k"):
            async with brokers["default"].connect() as publisher:
                assert not any(await publisher.publish([outgoing(name, b"%d" % n, key=key) for n in numbers]))

        yield SimpleNamespace(name=name, brokers=brokers, connection=connection, reader=reader, send=send)


async def take(reader, count):
    found = []
    while len(found) < count:
        some = await reader.receive(min(1000, count - len(found)), LONG, wait=LONG, run=1000)
        await reader.finish([one.receipt for one in some])
        found += [int(one.body) for one in some]
    return found


@pytest.mark.sampled
@pytest.mark.parametrize(("broker", "order"), [("default", None), ("db", "key")])
async def test_waiting_retries_are_listed(site, broker, order):
    source = Shared(Log(site.name)) if broker == "db" else Shared(Topic(site.name), store="db")

    @subscriber(source, broker=broker, group="g", ordered_by=order)
    async def fail(number: int) -> None:
        raise Retry(LONG)

    async with App(fail, brokers=site.brokers).running() as app, site.brokers[broker].connect() as connection:
        await app.publish(site.name, 1, key="k", broker=broker)
        listed = Subscription(site.name, "g", source=source.within(site.brokers, None))
        (one,) = await eventually(lambda: Retrying.of(connection).retries(listed))
    assert (one.body, one.key, one.attempt, one.holds_key) == (b"1", "k", 2, order is not None)
    assert time.time() + LONG / 2 < one.due < time.time() + LONG + 1


async def test_aborted_records_and_markers_are_skipped(site, kafka):
    producing = AIOKafkaProducer(bootstrap_servers=kafka.bootstrap, transactional_id=site.name)
    async with site.reader() as reader, producing as producer:
        for number in range(3):
            await producer.begin_transaction()
            await producer.send_and_wait(site.name, b"%d" % number, key=b"\xff")
            await (producer.abort_transaction() if number == 1 else producer.commit_transaction())
        assert await take(reader, 2) == [0, 2]
        assert await reader.receive(9, LONG) == []
        assert ((await reader.status()).waiting, reader.scanner.dropped_count) == (0, 0)


@pytest.mark.long
async def test_a_parked_key_with_a_small_cache_and_retention(site, monkeypatch):
    monkeypatch.setattr(chunk_cache, "CACHE_BYTES", 1)
    await site.send(range(30_000))
    await site.send([-1], key="quiet")
    async with site.reader() as reader:
        await eventually(lambda: not reader.scanner.unscanned)
        assert await take(reader, 2) == [0, -1]
        await site.connection.cluster.delete_records({TopicPartition(site.name, 0): 15_000})
        reader.log.forget()
        assert await take(reader, 15_000) == list(range(15_000, 30_000))
        assert reader.scanner.dropped_count >= 9_999
        await reader.seek({0: 29_999})
        assert await take(reader, 2) == [29_999, -1]


@pytest.mark.sampled
@pytest.mark.parametrize(("truncated", "expected"), [("beginning", [10, 11, 12, 13]), ("end", [13])])
async def test_a_topic_that_was_created_again_is_noticed_by_its_id(site, kafka, truncated, expected):
    await site.send([0])
    async with site.reader(start="latest") as reader:
        await site.send([1])
        assert await take(reader, 1) == [1]
    await kafka.delete_topic(site.name)

    async def deleted():
        return not await site.connection.cluster.partitions(site.name, fresh=True)

    await eventually(deleted)
    await site.send([10, 11, 12])
    async with site.reader(truncated=truncated) as reader:
        await site.send([13])
        assert await take(reader, len(expected)) == expected


@pytest.mark.long
async def test_two_groups_with_dead_letters_and_commands(site):
    seen, others = [], []
    source, admin = Shared(Topic(site.name), store="db"), site.connection

    @subscriber(source, group="fails", ordered_by="key")
    async def fails(number: int) -> DeadLetter | None:
        seen.append(number)
        return DeadLetter("once") if len(seen) == 1 else None

    @subscriber(source, group="works", ordered_by="key")
    async def works(number: int) -> None:
        others.append(number)

    async with App(fails, works, brokers=site.brokers).running() as app:
        await site.send([1])
        await eventually((await admin.dead_letters(f"{site.name}.dead")).requeue)
        await site.send([2])
        await eventually(lambda: 2 in seen and 2 in others)
    assert (seen, others) == ([1, 1, 2], [1, 2])
    await site.send([3])
    subscriptions = [one.subscription for one in app.build().subscribers]
    listed = [(one.group, one.waiting) for one in await admin.queues(subscriptions) if one.name == site.name]
    assert listed == [("fails", 1), ("works", 1)]
    assert [one.body for one in await admin.peek(subscriptions[0])] == [b"3"]
    assert await admin.withdraw(site.name, "fails") == 1
    assert not await admin.peek(subscriptions[0])


@pytest.mark.long
async def test_commands_know_a_group_without_its_store(site):
    name, shared = site.name, Shared(Topic(site.name), store="db")

    async def listed():
        return [(one.group, one.waiting, one.consumers) for one in await admin.queues() if one.name == name]

    @subscriber(shared, group="g")
    async def handle(number: int) -> None:
        seen.append(number)

    seen = []
    async with site.brokers["default"].connect() as admin:
        async with App(handle, brokers=site.brokers).running():
            assert await listed() == [("g", 0, 1)]
            with pytest.raises(BrokerRefused, match="still reads"):
                await admin.withdraw(name, "g")
            await site.send([1])
            await eventually(lambda: seen)
        await site.send([2])
        assert await listed() == [("g", 1, 0)]
        assert [one.body for one in await admin.peek(Subscription(name, "g"))] == [b"2"]
        with pytest.raises(BrokerRefused, match=r"App\.seek"):
            await admin.seek_group("g", name, "earliest")
        assert [await admin.withdraw(name, "g"), await admin.withdraw(name, "g")] == [1, 0]
        assert await listed() == [("", 2, 0)]
    await site.send([3])
    async with App(handle, brokers=site.brokers).running():
        await eventually(lambda: 3 in seen)
    assert seen == [1, 3]


async def test_a_group_whose_journal_is_lost_continues(site, database, caplog):
    await site.send([1, 2])
    async with site.reader() as reader:
        assert await take(reader, 1) == [1]
        await PresenceReporter(reader, LONG, Supervisor()).close()
    await database.administer("select streamfw.journal_drop(id) from streamfw.journal")
    async with site.reader() as reader:
        assert await take(reader, 1) == [2]
    assert "continues at the position that Kafka has for it: offsets {0: 1}" in caplog.text


async def test_a_store_that_is_restored_under_a_running_reader(site, database, caplog):
    await site.send([1])
    async with site.reader() as reader:
        assert await take(reader, 1) == [1]
        copied = reader.replica.last_row
        await site.send([2, 3, 4])
        some = await reader.receive(3, LONG, wait=LONG)
        await reader.finish([one.receipt for one in some if one.body != b"3"])
        await database.administer(f"delete from streamfw.journal_row where number > {copied}")
        await site.send([5])
        assert await take(reader, 2) == [3, 5]
    assert "the store has lost rows" in caplog.text


async def test_a_group_that_returns_to_its_first_store(site, database):
    """The journal there has more rows, and is older."""
    for numbers, change in (([1, 2, 3, 4], "grp = 'first'"), ([5], "grp = 'second' where grp = 'g'"), ([6], "")):
        async with site.reader() as reader:
            for number in numbers:
                await site.send([number])
                assert await take(reader, 1) == [number]
            await PresenceReporter(reader, LONG, Supervisor()).close()
        if change:
            await database.administer(f"update streamfw.journal set {change}")
        if "second" in change:
            await database.administer("update streamfw.journal set grp = 'g' where grp = 'first'")


async def test_a_forgotten_group_obeys_a_later_start(site):
    async with site.reader() as reader:
        await PresenceReporter(reader, LONG, Supervisor()).close()
    await site.connection.withdraw(site.name, "g")
    await site.send([1])
    async with site.reader(start="latest") as reader:
        await site.send([2])
        assert await take(reader, 1) == [2]


async def test_a_consumer_group_is_continued(site):
    await site.send(range(6))
    cluster, retry = site.connection.cluster, f"{site.name}.g.retry"
    await site.connection.publish([outgoing(retry, b"9")])
    commits = {TopicPartition(site.name, 0): (2, finished_word(2, "101")), TopicPartition(retry, 0): (0, "")}
    await cluster.commit("g", commits)
    with pytest.raises(BrokerRefused, match=f"1 messages in '{retry}'"):
        async with site.reader():
            pass
    await site.connection.seek_group("g", retry, "latest")
    async with site.reader(start="latest") as reader:
        assert await take(reader, 3) == [2, 4, 5]


async def test_a_shared_subscriber_waits_until_the_consumer_group_has_left(site, kafka):
    seen = []

    @subscriber(site.name, group=site.name)
    async def before(number: int) -> None:
        seen.append(("before", number))

    @subscriber(Shared(Topic(site.name), store="db"), group=site.name)
    async def after(number: int) -> None:
        seen.append(("after", number))

    await site.send([0])
    async with app_of(kafka, before).running() as old, AsyncExitStack() as stack:
        await all_committed(kafka, site.name, site.name)
        new = await stack.enter_async_context(App(after, brokers=site.brokers).running())
        await site.send([1, 2])
        await all_committed(kafka, site.name, site.name)
        (state,) = new.health().states.values()
        assert (state.state, state.ok) == ("standby", True)
        assert "the members of the consumer group" in state.reason
        await old.pause(before)
        await site.send([3])
        await eventually(lambda: ("after", 3) in seen)
    assert seen == [("before", 0), ("before", 1), ("before", 2), ("after", 3)]


async def test_retries_that_the_consumer_group_has_left_since_the_take_over_are_refused(site):
    await site.send(range(3))
    cluster, retry, first = site.connection.cluster, f"{site.name}.g.retry", TopicPartition(site.name, 0)
    await cluster.commit("g", {first: (1, "")})
    async with site.reader() as reader:
        await PresenceReporter(reader, LONG, Supervisor()).close()
    await site.connection.publish([outgoing(retry, b"1")])
    await cluster.commit("g", {first: (2, ""), TopicPartition(retry, 0): (0, "")})
    with pytest.raises(BrokerRefused, match=f"1 messages in '{retry}'"):
        async with site.reader():
            pass


@pytest.mark.long
async def test_many_keys_in_turn_download_a_backlog_about_once(site, monkeypatch):
    for module in (chunk_cache, topic_log):
        monkeypatch.setattr(module, "CACHE_BYTES", 4 << 20)
    monkeypatch.setattr(topic_log, "SEQUENTIAL_FETCH_BYTES", 1 << 16)
    chance, decoded, keep = random.Random(1), [], chunk_cache.ChunkCache._add_chunk
    monkeypatch.setattr(
        chunk_cache.ChunkCache, "_add_chunk", lambda self, one: decoded.append(len(one.records)) or keep(self, one)
    )
    for _ in range(80):
        await site.connection.publish([outgoing(site.name, b"1", key=str(chance.randrange(2000))) for _ in range(500)])
    async with site.reader() as reader:
        await take(reader, 40_000)
    assert sum(decoded) <= 2 * 40_000


async def test_an_unreadable_partition_stops_no_other(site, monkeypatch):
    name, fetch = f"{site.name}-two", chunk_cache.ChunkCache.fetch
    await site.connection.cluster.create_topic(name, 2)
    await site.connection.publish([outgoing(name, b"%d" % n, key=str(n)) for n in range(20)])

    async def failing(self, address, size):
        if address >> 48:
            raise BrokerUnavailable("its node is away")
        return await fetch(self, address, size)

    monkeypatch.setattr("streamfw.brokerkit.shared.reader.UNREADABLE_RETRY_SECONDS", 0.1)
    async with site.reader(name) as reader:
        reader.log.forget()
        monkeypatch.setattr(chunk_cache.ChunkCache, "fetch", failing)
        first = await reader.receive(20, LONG)
        await reader.scanner.poll_now()
        assert ({one.partition for one in first}, reader.scanner.survey.problem) == ({0}, "its node is away")
        monkeypatch.setattr(chunk_cache.ChunkCache, "fetch", fetch)
        reader.log.forget()
        assert [one.attempt for one in first + await reader.receive(20, LONG, wait=LONG)] == [1] * 20


async def test_a_group_is_created_and_purged_without_running(site):
    @subscriber(Shared(Topic(site.name, start="latest"), store="db"), group="g")
    async def work(number: int) -> None: ...

    await site.send([1])
    app = App(work, brokers=site.brokers)
    assert [group.left_out for group in await app.create_groups()] == [None]
    await site.send([2, 3])
    assert (await discarding.purge(site.connection, app.build().subscribers[0].subscription)).count == 2
    await site.send([4])
    async with site.reader() as reader:
        assert await take(reader, 1) == [4]
        with pytest.raises(ValueError, match="has the partitions 0 to 0, and not 1"):
            await reader.seek({1: 0})

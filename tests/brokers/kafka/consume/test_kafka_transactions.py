"""``transactional=True`` on Kafka: what a handler publishes and the end of its message are seen together, or never."""

import asyncio
from collections import Counter
from typing import Annotated, Any

import msgspec
import pytest
from aiokafka import AIOKafkaProducer, TopicPartition
from aiokafka.errors import RequestTimedOutError

from streamfw import App, Backoff, Batch, Publisher, subscriber
from streamfw.broker import Subscription
from streamfw.errors import BrokerUnavailable, PublishError, TooLarge, Unroutable
from streamfw.outcome import ACK, DeadLetter, Retry
from streamfw.testing import TestApp
from streamfw_kafka import KafkaBroker, Offset, Topic, Transaction
from streamfw_kafka.consume.group_joiner import GroupJoiner
from streamfw_kafka.consume.source import KafkaSource
from streamfw_kafka.consume.transactions import TransactionalProducers, transactional_id_of
from streamfw_kafka.protocol.group_consumer import GroupConsumer
from tests.brokers.kafka import kafka_apps
from tests.brokers.kafka.kafka_kit import desk, new_name, read
from tests.helpers import eventually, pumps_of
from tests.services.kafka import Kafka


class Order(msgspec.Struct):
    id: int


def broker_of(kafka: Kafka, **options: Any) -> KafkaBroker:
    quick: dict[str, Any] = {
        "heartbeat": 0.1,
        "session_timeout": 6.0,
        "commit_every": 0.05,
        "create_topics": True,
        "partitions": 2,
    }
    return KafkaBroker(kafka.url, **(quick | options))


async def seen(kafka: Kafka, topic: str, *, once_ended: bool = True) -> list[int]:
    """The ids in a topic, as who reads what is committed sees them; `once_ended`: when all its transactions have (the
    server writes their markers after it has answered)."""

    async def ended() -> bool:
        async with desk(kafka.url, isolation="read_committed") as stable, desk(kafka.url) as all_there_is:
            return await stable.cluster.topic_ends(topic) == await all_there_is.cluster.topic_ends(topic)

    if once_ended:
        await eventually(ended)
    return sorted(msgspec.json.decode(record.value)["id"] for record in await read(kafka, topic))


async def all_committed(app: App, count: int) -> None:
    """The group has committed everything."""
    source: Any = pumps_of(app)[0].source
    assert isinstance(source, KafkaSource)
    await eventually(lambda: sum(part.committed for part in source.membership.partitions.values()) >= count)


async def filled(kafka: Kafka, topic: str, count: int) -> None:
    async with AIOKafkaProducer(bootstrap_servers=kafka.bootstrap) as producer:
        await asyncio.gather(
            *[await producer.send(topic, b'{"id":%d}' % number, partition=number % 2) for number in range(count)]
        )


async def test_every_way_to_publish_is_in_the_transaction(kafka: Kafka) -> None:
    orders, *outs = names = [new_name(what) for what in ("orders", "returned", "injected", "raw", "app")]
    for name in names:
        await kafka.create_topic(name, partitions=2)
    failed: set[int] = set()

    @subscriber(orders, transactional=True, workers=8, publishes=outs[0], attempts=3, backoff=Backoff(first=0.01))
    async def handle(
        order: Order, receipts: Annotated[Publisher[Order], outs[1]], producer: Transaction, offset: Offset
    ) -> Order:
        await receipts.publish(order)
        await producer.send_and_wait(outs[2], b'{"id":%d}' % order.id)
        await app.publish(outs[3], order, key="k")
        if order.id % 3 == 0 and order.id not in failed:
            failed.add(order.id)
            raise LookupError(f"not yet, at {offset}")
        return order

    app = App(handle, name="default", brokers={"default": broker_of(kafka)})
    async with app.running():
        await filled(kafka, orders, 12)
        await all_committed(app, 12)
    assert len(failed) == 4
    for out in outs:
        assert await seen(kafka, out) == list(range(12)), out
    assert len(await read(kafka, outs[1], isolation="read_uncommitted")) == 12 + 4  # the others were aborted


async def test_a_batch_is_one_transaction_of_one_partition(kafka: Kafka) -> None:
    orders, receipts = new_name("orders"), new_name("receipts")
    await kafka.create_topic(orders, partitions=2)
    await kafka.create_topic(receipts, partitions=2)
    await filled(kafka, orders, 100)
    batches: list[list[int]] = []

    @subscriber(orders, transactional=True, batch=Batch(20, wait=0.05), workers=4, backoff=Backoff(first=0.01))
    async def handle(batch: list[Order], out: Annotated[Publisher[Order], receipts]) -> None:
        batches.append([order.id for order in batch])
        for order in batch:
            await out.publish(order)
        if len(batches) == 2:
            raise LookupError("the second one fails")

    app = App(handle, name="default", brokers={"default": broker_of(kafka)})
    async with app.running():
        await all_committed(app, 100)
    assert await seen(kafka, receipts) == list(range(100))
    assert all(len({order % 2 for order in batch}) == 1 for batch in batches)
    assert max(map(len, batches)) > 5


async def test_a_dead_letter_before_a_message_is_not_committed_past(kafka: Kafka) -> None:
    """The dead letter of offset 0 is on its way while offset 1 is handled: its commit waits."""
    orders, receipts = new_name("orders"), new_name("receipts")
    for name in (orders, f"{orders}.dead", receipts):
        await kafka.create_topic(name, partitions=2)
    let_go = asyncio.Event()

    @subscriber(orders, transactional=True, publishes=receipts, workers=2)
    async def handle(order: Order) -> Order:
        if order.id == 0:
            raise DeadLetter("no")
        return order

    app = App(handle, name="default", brokers={"default": broker_of(kafka)})
    async with app.running():
        connection: Any = app.connection()
        publish = connection.publisher.publish

        async def late(messages: Any) -> Any:
            await let_go.wait()
            return await publish(messages)

        connection.publisher.publish = late
        await filled(kafka, orders, 4)
        source: Any = pumps_of(app)[0].source

        def committed(partition: int) -> int:
            part = source.membership.partitions.get(TopicPartition(orders, partition))
            return -1 if part is None else int(part.committed)

        await eventually(lambda: committed(1) == 2)
        assert committed(0) <= 0
        assert 2 not in await seen(
            kafka, receipts, once_ended=False
        )  # nor what is behind it, while its transaction is open
        let_go.set()
        await eventually(lambda: committed(0) == 2)
    assert await seen(kafka, receipts) == [1, 2, 3]
    assert await seen(kafka, f"{orders}.dead") == [0]


async def test_a_transaction_commits_no_offset_behind_an_open_message(
    kafka: Kafka, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("streamfw_kafka.consume.transactions.EARLIER_MESSAGES_TIMEOUT_SECONDS", 0.0)
    orders = await kafka_apps.filled(kafka, 4, partitions=1)
    async with kafka_apps.member(kafka, orders, orders, transactional=True) as one:
        earlier, first, second, _ = await one.take(4)
        for own in ([first], [first, second]):
            async with one.source.transaction(own) as unit:
                with pytest.raises(BrokerUnavailable, match="offset 0 is not settled"):
                    await unit.finish(ACK)
        await one.acknowledge([earlier])
        async with one.source.transaction([first, second]) as unit:
            await unit.finish(ACK)

    async def is_committed() -> bool:  # the group has the offset a moment after the answer
        return await kafka_apps.committed(kafka, orders, orders) == {0: 3}

    await eventually(is_committed)


@pytest.mark.slow
async def test_a_producer_that_was_fenced_repeats_nothing_that_is_seen(kafka: Kafka) -> None:
    """Somebody starts a producer with our transactional ids, as a new owner of the partitions would."""
    orders, receipts = new_name("orders"), new_name("receipts")
    await kafka.create_topic(orders, partitions=2)
    await kafka.create_topic(receipts, partitions=2)
    await filled(kafka, orders, 200)
    handled: Counter[int] = Counter()

    @subscriber(Topic(orders, transactional_id=orders), transactional=True, workers=4, publishes=receipts)
    async def handle(order: Order) -> Order:
        handled[order.id] += 1
        if order.id in (50, 101) and handled[order.id] == 1:
            ours = transactional_id_of(orders, TopicPartition(orders, order.id % 2))
            async with AIOKafkaProducer(bootstrap_servers=kafka.bootstrap, transactional_id=ours):
                pass
        return order

    app = App(handle, name="default", brokers={"default": broker_of(kafka)})
    async with app.running():
        await eventually(lambda: len(handled) == 200)
        source: Any = pumps_of(app)[0].source
        await eventually(lambda: sum(part.committed for part in source.membership.partitions.values()) == 200)
    assert await seen(kafka, receipts) == list(range(200))
    assert handled[50] > 1  # it was rolled back
    assert handled[101] > 1


async def test_what_a_transaction_refuses_is_said_for_each_message(kafka: Kafka) -> None:
    orders = new_name("orders")
    await kafka.create_topic(orders, partitions=2)
    answers: list[PublishError] = []

    @subscriber(orders, transactional=True, dead_letter=None)
    async def handle(order: Order) -> None:
        for name, payload in ((orders, bytes(2000)), (f"{orders}.nowhere", b"x")):
            with pytest.raises(PublishError) as raised:
                await app.publish(name, payload)
            answers.append(raised.value)

    app = App(handle, name="default", brokers={"default": broker_of(kafka, max_body=1000, create_topics=False)})
    async with app.running():
        await filled(kafka, orders, 1)
        await all_committed(app, 1)
    assert [type(answer) for answer in answers] == [TooLarge, Unroutable]


async def test_a_record_that_the_server_refuses_spoils_no_later_transaction(kafka: Kafka) -> None:
    """It leaves a gap in the numbers of its producer."""
    orders, receipts = new_name("orders"), new_name("receipts")
    await kafka.create_topic(orders, partitions=2)
    await kafka.create_topic(receipts, partitions=1, max_message_bytes=1000)
    refused: list[PublishError] = []

    @subscriber(orders, transactional=True, dead_letter=None)
    async def handle(order: Order) -> None:
        await app.publish(receipts, order.id)
        if order.id == 3:
            try:
                await app.publish(receipts, "x" * 2000)
            except PublishError as error:
                refused.append(error)

    app = App(handle, name="default", brokers={"default": broker_of(kafka)})
    async with app.running():
        await filled(kafka, orders, 10)
        await all_committed(app, 10)
    assert len(refused) == 1
    assert sorted(int(record.value) for record in await read(kafka, receipts)) == list(range(10))


async def test_a_record_without_an_answer_ends_its_transaction_in_time(
    kafka: Kafka, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As where too few replicas are in sync: the handler hears of it, and its message is not committed."""
    orders, receipts = new_name("orders"), new_name("receipts")
    await kafka.create_topic(orders, partitions=2)
    await kafka.create_topic(receipts, partitions=1)
    refused: list[PublishError] = []
    send = AIOKafkaProducer.send

    async def unanswered(self: AIOKafkaProducer, topic: str, *arguments: Any, **options: Any) -> Any:
        future = await send(self, topic, *arguments, **options)
        return future if refused or topic != receipts else asyncio.get_running_loop().create_future()

    monkeypatch.setattr(AIOKafkaProducer, "send", unanswered)

    @subscriber(orders, transactional=True, backoff=Backoff(first=0.01))
    async def handle(order: Order) -> None:
        try:
            await app.publish(receipts, order.id)
        except PublishError as error:
            refused.append(error)

    app = App(handle, name="default", brokers={"default": broker_of(kafka, publish_timeout=4.0)})
    async with app.running():
        await filled(kafka, orders, 1)
        await eventually(lambda: refused)
        await all_committed(app, 1)
    assert len(refused) == 1
    assert [record.value for record in await read(kafka, receipts)] == [b"0"], "once, by the second transaction"


def test_groups_and_topics_with_dashes_have_ids_of_their_own() -> None:
    names = ["a", "b", "a-b", "b-c", "a/b", "c"]
    ids = {
        transactional_id_of(group, TopicPartition(topic, 0)) for group in names for topic in names if "/" not in topic
    }
    assert len(ids) == 6 * 5


async def test_who_publishes_after_the_end_is_refused(kafka: Kafka) -> None:
    orders, receipts = new_name("orders"), new_name("receipts")
    await kafka.create_topic(orders, partitions=2)
    await kafka.create_topic(receipts, partitions=2)
    tasks: list[asyncio.Task[str]] = []
    ended = asyncio.Event()

    async def later() -> str:
        await ended.wait()
        return await app.publish(receipts, Order(1))

    @subscriber(orders, transactional=True)
    async def handle(order: Order) -> None:
        tasks.append(asyncio.ensure_future(later()))  # its context is the handler's

    app = App(handle, name="default", brokers={"default": broker_of(kafka)})
    async with app.running():
        await filled(kafka, orders, 1)
        await all_committed(app, 1)
        ended.set()
        with pytest.raises(PublishError, match="is over"):
            await tasks[0]
    assert await seen(kafka, receipts) == []


@pytest.mark.long
async def test_two_members_hand_partitions_over_between_transactions(kafka: Kafka) -> None:
    orders, receipts = new_name("orders"), new_name("receipts")
    await kafka.create_topic(orders, partitions=2)
    await kafka.create_topic(receipts, partitions=2)
    await filled(kafka, orders, 400)
    done: set[int] = set()

    def member() -> App:
        @subscriber(Topic(orders), transactional=True, workers=2, publishes=receipts, group="g")
        async def handle(order: Order) -> Order:
            await asyncio.sleep(0.002)
            done.add(order.id)
            return order

        return App(handle, brokers={"default": broker_of(kafka)})

    async with member().running():
        await eventually(lambda: len(done) > 50)
        async with member().running():
            await eventually(lambda: len(done) > 200)
        await eventually(lambda: len(done) == 400)
    assert await seen(kafka, receipts) == list(range(400))


async def test_a_rebalance_right_after_a_commit_takes_up_behind_it(kafka: Kafka) -> None:
    """The server has answered the commit, and the group has its offset a moment later."""
    orders, receipts = new_name("orders"), new_name("receipts")
    await kafka.create_topic(orders, partitions=1)
    await kafka.create_topic(receipts, partitions=1)

    @subscriber(orders, transactional=True, publishes=receipts, group=orders)
    async def handle(order: Order) -> Order:
        return order

    app = App(handle, brokers={"default": broker_of(kafka)})
    async with app.running():
        source: Any = pumps_of(app)[0].source
        group = source.membership
        (tp,) = group.partitions
        for number in range(20):
            part = group.partitions[tp]
            async with AIOKafkaProducer(bootstrap_servers=kafka.bootstrap) as producer:
                await producer.send_and_wait(orders, b'{"id":%d}' % number)
            while part.committed <= number:  # noqa: ASYNC110 - not a moment later
                await asyncio.sleep(0)
            await group.take_over({tp})
            assert group.partitions[tp] is part, (
                f"it began anew at {group.partitions[tp].start}, after {part.committed}"
            )
    assert await seen(kafka, receipts) == list(range(20))


async def test_what_a_rebalance_starts_while_the_source_closes_is_ended(
    kafka: Kafka, monkeypatch: pytest.MonkeyPatch
) -> None:
    orders = new_name("orders")
    await kafka.create_topic(orders, partitions=2)

    @subscriber(orders, transactional=True, group=orders)
    async def handle(order: Order) -> None: ...

    app = App(handle, brokers={"default": broker_of(kafka)})
    async with app.running():
        source: Any = pumps_of(app)[0].source
        transactions: Any = source._joiner.transactions
        end = GroupConsumer.leave_and_close

        async def end_in_a_rebalance(consumer: GroupConsumer, seconds: float) -> None:
            await transactions.fence([])
            await transactions.fence([TopicPartition(orders, 0), TopicPartition(orders, 1)])
            assert len(transactions._producers) == 2
            await end(consumer, seconds)

        monkeypatch.setattr(GroupConsumer, "leave_and_close", end_in_a_rebalance)
    assert (transactions._producers, transactions._stopping_tasks.tasks) == ({}, set())


async def test_an_opening_that_is_broken_off_ends_its_producers(kafka: Kafka, monkeypatch: pytest.MonkeyPatch) -> None:
    orders = new_name("orders")
    await kafka.create_topic(orders, partitions=2)
    subscribe = GroupJoiner._subscribe
    fenced: list[int] = []

    async def fails(opening: GroupJoiner, *rest: Any) -> None:
        await subscribe(opening, *rest)
        transactions: Any = opening.transactions
        openings.append(transactions)
        fenced.append(len(transactions._producers))
        raise BrokerUnavailable("after all")

    openings: list[Any] = []
    monkeypatch.setattr(GroupJoiner, "_subscribe", fails)
    async with broker_of(kafka).connect() as connection:
        with pytest.raises(BrokerUnavailable, match="after all"):
            await connection.open(Subscription(orders, transactional=True, group=orders))
    assert fenced == [2]
    assert (openings[0]._producers, openings[0]._stopping_tasks.tasks) == ({}, set())


async def test_a_producer_that_cannot_start_ends_the_other_starts(
    kafka: Kafka, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A late start would fence the next owner of its partition."""
    ended: list[int] = []

    async def start(_: TransactionalProducers, tp: TopicPartition) -> None:
        if tp.partition == 1:
            raise BrokerUnavailable("no coordinator")
        try:
            await asyncio.Event().wait()
        finally:
            ended.append(tp.partition)

    monkeypatch.setattr(TransactionalProducers, "_start_producer", start)
    connection: Any
    async with broker_of(kafka).connect() as connection:
        transactions = connection._create_transactions(Subscription("orders", transactional=True, group="shop"))
        with pytest.raises(BrokerUnavailable, match="no coordinator"):
            await transactions.fence([TopicPartition("orders", 0), TopicPartition("orders", 1)])
        assert ended == [0]


async def test_a_source_without_transactions_refuses_one(kafka: Kafka) -> None:
    broker = broker_of(kafka)
    topic = Topic("orders", mixed_batches=True)
    assert list(broker.mistakes(Subscription("orders", source=topic, transactional=True)))
    topic = Topic("orders", retry_topic=True)
    assert list(broker.mistakes(Subscription("orders", source=topic, transactional=True)))


async def test_no_commit_beside_a_transaction_undoes_it(kafka: Kafka, monkeypatch: pytest.MonkeyPatch) -> None:
    """Of both the server keeps what it got last, and it gets a transaction's offsets before the transaction ends. In a
    topic that was written in transactions there is always something to commit: the markers that were read past."""
    orders, receipts, group = new_name("orders"), new_name("receipts"), new_name("group")
    for name in (orders, receipts):
        await kafka.create_topic(name, partitions=1)
    async with AIOKafkaProducer(bootstrap_servers=kafka.bootstrap, transactional_id=new_name()) as producer:
        for number in range(2):
            async with producer.transaction():
                await producer.send(orders, b'{"id":%d}' % number)
    ending = AIOKafkaProducer.commit_transaction
    reached, go_on = asyncio.Event(), asyncio.Event()

    async def held(producer: AIOKafkaProducer) -> None:
        if first.is_set():
            reached.set()
            await go_on.wait()
        first.set()
        await ending(producer)

    beside: list[object] = []
    commit = GroupConsumer.commit_once

    async def noted(consumer: GroupConsumer, offsets: Any, *more: Any) -> None:
        if reached.is_set() and not go_on.is_set():
            beside.append(offsets)
        await commit(consumer, offsets, *more)

    first = asyncio.Event()
    monkeypatch.setattr(AIOKafkaProducer, "commit_transaction", held)
    monkeypatch.setattr(GroupConsumer, "commit_once", noted)

    @subscriber(orders, transactional=True, publishes=receipts)
    async def handle(order: Order) -> Order:
        return order

    app = App(handle, name=group, brokers={"default": broker_of(kafka)})
    async with app.running():
        source: Any = pumps_of(app)[0].source
        await reached.wait()
        (part,) = source.membership.partitions.values()
        assert (part.watermark.position, part.is_in_transaction) == (2, True)
        assert part.committed in (1, 2), "behind the first, or its marker where the committer came by in between"
        looks = source.monitor.clock + 1.5  # two of them, and many ticks of the committer
        await eventually(lambda: source.monitor.clock > looks)
        assert beside == []
        go_on.set()
        await eventually(lambda: part.committed == 4)  # past the last marker, when nothing is open any more
    assert await seen(kafka, receipts) == [0, 1]


async def test_a_live_test_sees_what_a_transaction_published(kafka: Kafka) -> None:
    orders, receipts, audit = names = [new_name(what) for what in ("orders", "receipts", "audit")]
    for name in (*names, f"{orders}.dead"):
        await kafka.create_topic(name, partitions=2)
    failed = False

    @subscriber(orders, transactional=True, publishes=receipts, attempts=3, backoff=Backoff(first=0.01))
    async def handle(order: Order, out: Annotated[Publisher[Order], audit]) -> Order:
        nonlocal failed
        await out.publish(order)
        if not failed:
            failed = True
            raise Retry(after=0)
        return order

    app = App(handle, name="default", brokers={"default": broker_of(kafka)})
    async with TestApp(app, live=True) as tb:
        await tb.publish(orders, Order(1))
        await tb.settle()
        assert [one.value for one in tb.published(receipts, Order)] == [Order(1)]
        assert [one.value for one in tb.published(audit, Order)] == [Order(1)]  # what was rolled back nobody saw


@pytest.mark.parametrize("rule", [DeadLetter, Retry(after=0.01)], ids=["at once", "retried"])
async def test_a_batch_commits_behind_a_message_that_cannot_be_decoded(kafka, rule):
    orders, handled = new_name("orders"), []
    await kafka.create_topic(orders, partitions=1)
    async with AIOKafkaProducer(bootstrap_servers=kafka.bootstrap) as producer:
        for body in (b"{", b'{"id":1}', b"{{", b'{"id":2}', b"{{{"):
            await producer.send_and_wait(orders, body)

    @subscriber(orders, transactional=True, batch=Batch(5, wait=0.05), attempts=2, on_error={Exception: rule})
    async def handle(batch: list[Order]) -> None:
        handled.extend(order.id for order in batch)

    app = App(handle, name="default", brokers={"default": broker_of(kafka)})
    async with app.running():
        await all_committed(app, 5)
    assert handled == [1, 2]
    assert sorted(record.value for record in await read(kafka, f"{orders}.dead")) == [b"{", b"{{", b"{{{"]


@pytest.mark.sampled
@pytest.mark.parametrize(("took_effect", "calls"), [(True, [0, 1]), (False, [0, 0, 1])])
async def test_a_commit_without_an_answer_is_repeated_only_if_it_had_no_effect(
    kafka: Kafka, monkeypatch: pytest.MonkeyPatch, took_effect: bool, calls: list[int]
) -> None:
    orders, receipts = new_name("orders"), new_name("receipts")
    for name in orders, receipts:
        await kafka.create_topic(name, partitions=1)
    commit, handled = AIOKafkaProducer.commit_transaction, []

    async def unanswered(producer: AIOKafkaProducer) -> None:
        monkeypatch.undo()
        if took_effect:
            await commit(producer)
        raise RequestTimedOutError

    @subscriber(orders, transactional=True, publishes=receipts, backoff=Backoff(first=0.01))
    async def handle(order: Order) -> Order:
        handled.append(order.id)
        return order

    monkeypatch.setattr(AIOKafkaProducer, "commit_transaction", unanswered)
    async with App(handle, name="default", broker=broker_of(kafka, session_timeout=45.0)).running() as app:
        group = kafka_apps.source_of(app).membership
        await app.publish_many(orders, [Order(0), Order(1)])
        await all_committed(app, 2)
        assert kafka_apps.source_of(app).membership is group, "it has found out without joining the group again"
    assert handled == calls
    assert await seen(kafka, receipts) == [0, 1]

"""streamfw writes the frames of Kafka and RabbitMQ itself. Plain clients send to a service, and read its answers."""

import json
from uuid import uuid4

import pytest

from tests.helpers import PATIENCE, eventually


@pytest.fixture
def shop(project):
    project.add("other_clients")
    project.variables["SHOP"] = f"shop{uuid4().hex[:8]}"
    return project.variables["SHOP"]


@pytest.mark.kafka
async def test_beside_confluent_kafka(project, shop, kafka):
    from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition

    def has_both_labels():
        records.extend(consumer.consume(timeout=0))
        return len(records) >= 2

    for topic in ["prices", "texts", "labels"]:
        await kafka.create_topic(f"{shop}.{topic}", partitions=1)
    producer = Producer({"bootstrap.servers": kafka.bootstrap})
    for price in [b'"19.90"', None]:
        producer.produce(f"{shop}.prices", price, key="thé", headers={"currency": "€"})
    assert producer.flush(PATIENCE) == 0

    project.use_broker(f"{kafka.url}?create_topics=true")
    worker = project.start("streamfw", "run", "shop:app")
    records = []
    consumer = Consumer({"bootstrap.servers": kafka.bootstrap, "group.id": f"{shop}.reader", "check.crcs": True})
    try:
        consumer.assign([TopicPartition(f"{shop}.labels", 0, OFFSET_BEGINNING)])
        worker.until(has_both_labels)
    finally:
        consumer.close()
    worker.stop()

    labels = [(record.key(), json.loads(record.value()), dict(record.headers())["font"]) for record in records]
    assert labels == [("thé".encode(), text, "Größe 12".encode()) for text in ["19.90 €", "sold out"]]


@pytest.mark.rabbit
async def test_beside_aio_pika(project, shop, rabbit):
    import aio_pika

    project.use_broker(rabbit.url)
    project.run("streamfw", "create-groups", "shop:app")
    async with await aio_pika.connect(rabbit.url) as connection:
        channel = await connection.channel()
        labels = await channel.declare_queue(exclusive=True)
        await labels.bind(await channel.declare_exchange(f"{shop}.labels", "fanout", durable=True))
        prices = await channel.get_exchange(f"{shop}.prices")
        await prices.publish(aio_pika.Message(b'"19.90"', headers={"currency": "€"}), routing_key="")

        worker = project.start("streamfw", "run", "shop:app")
        label = await eventually(lambda: labels.get(no_ack=True, fail=False, timeout=PATIENCE))
    worker.stop()
    assert json.loads(label.body) == "19.90 €"
    assert label.headers["font"] == "Größe 12"
    assert label.delivery_mode == aio_pika.DeliveryMode.PERSISTENT

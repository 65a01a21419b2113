"""What is logged while Kafka is away."""

import logging

from aiokafka.client import AIOKafkaClient

from streamfw import subscriber
from streamfw_kafka.protocol.link import Link
from streamfw_kafka.protocol.log_filter import limit_logging
from tests.brokers.kafka.kafka_apps import all_committed, app_of, fill, filled, numbers, source_of
from tests.helpers import eventually


async def test_an_outage_takes_a_few_lines(kafka, monkeypatch, caplog):
    caplog.set_level(logging.INFO, "streamfw.kafka")
    name, seen, refused = await filled(kafka, 1, 1), [], []

    @subscriber(name)
    async def handle(number: int) -> None:
        seen.append(number)

    async def refuse(link):
        refused.append(link)
        raise ConnectionRefusedError("nobody listens")

    async with app_of(kafka, handle, name=name).running() as app:
        await all_committed(kafka, name, name)
        caplog.clear()
        with monkeypatch.context() as outage:
            outage.setattr(Link, "open", refuse)
            for link in list(source_of(app).membership.consumer._client._conns.values()):
                link._writer.transport.abort()
            await eventually(lambda: len(refused) > 40)
        assert [one.getMessage() for one in caplog.records if one.name.startswith("aiokafka")] == []
        assert caplog.text.count("failed: nobody listens (failure 1)") == 1
        await fill(kafka, name, numbers([1]))
        await eventually(lambda: 1 in seen)
    assert "works again" in caplog.text


async def test_other_errors_and_other_clients_are_heard(kafka, caplog):
    async def complaints(client):
        await client.bootstrap()
        caplog.clear()
        try:
            for _ in range(3):
                await client._metadata_update(client.cluster, ["no topic!"])
        finally:
            await client.close()
        return caplog.text.count("'no topic!' is not a valid topic name")

    ours, theirs = AIOKafkaClient(bootstrap_servers=kafka.bootstrap), AIOKafkaClient(bootstrap_servers=kafka.bootstrap)
    limit_logging(ours)
    assert (await complaints(ours), await complaints(theirs)) == (1, 3)

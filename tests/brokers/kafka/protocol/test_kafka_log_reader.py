"""The reader behind the status, the dead letters and the replies."""

import pytest
from aiokafka import AIOKafkaConsumer
from aiokafka.errors import KafkaError

from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerError
from streamfw_kafka.protocol.log_reader import reading
from streamfw_kafka.protocol.nodes import Nodes
from streamfw_kafka.settings import parse_settings


async def test_a_failed_reader_does_not_fail_its_connection(monkeypatch):
    """If aiokafka's fetching has failed, its ``stop`` raises that error again."""

    async def fail(consumer):
        consumer._closed = True
        raise KafkaError("Unexpected error during data retrieval")

    monkeypatch.setattr(AIOKafkaConsumer, "start", fail)
    monkeypatch.setattr(AIOKafkaConsumer, "stop", fail)
    owner = Supervisor()
    with pytest.raises(BrokerError):
        async with reading(Nodes(parse_settings("kafka://127.0.0.1:1"), owner=owner), {}):
            pass
    assert owner.problem() is None

"""The conformance suite over KafkaBroker, on a real node."""

import secrets
from typing import Any

import pytest

from streamfw import App
from streamfw.broker import Broker
from streamfw.testing.conformance import BrokerConformance
from streamfw_kafka import KafkaBroker
from tests.brokers.kafka.kafka_cut import cut_everything
from tests.services.kafka import Kafka

from .inherited import GUARANTEES, repeats_inherited

QUICK: dict[str, Any] = {
    "create_topics": True,
    "partitions": 4,
    "heartbeat": 0.1,
    "session_timeout": 6.0,
    "commit_every": 0.05,
    "metadata_age": 2.0,
}


@pytest.mark.kafka
@repeats_inherited(*GUARANTEES)
class TestKafka(BrokerConformance):
    grace = 15.0
    quiet = 0.5
    patience = 60.0

    @pytest.fixture
    def broker(self, kafka: Kafka) -> Broker:
        return KafkaBroker(kafka.url, **QUICK)

    @pytest.fixture(autouse=True)
    def _own_group(self) -> None:
        """Tests that shared a group would wait for each other's rebalances, and for the sessions of dead members."""
        self._app_name = f"shop-{secrets.token_hex(4)}"

    def app(self, broker: Broker, *handlers: Any, **options: Any) -> App:
        return super().app(broker, *handlers, **{"name": self._app_name, **options})

    def another(self, broker: Broker) -> Broker:
        return KafkaBroker(broker.url, **QUICK)

    def unreachable(self, broker: Broker, password: str) -> Broker:
        return KafkaBroker(f"kafka://somebody:{password}@127.0.0.1:1/?sasl=PLAIN", **QUICK)

    async def interrupt(self, broker: Broker) -> bool:
        """Every connection of this process is cut, without a word."""
        cut_everything()
        return True

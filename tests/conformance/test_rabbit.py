"""The conformance suite over RabbitBroker, on a real node."""

import asyncio

import pytest

from streamfw.broker import Broker
from streamfw.testing.conformance import BrokerConformance
from streamfw_rabbit import RabbitBroker
from tests.services.rabbit import Rabbit

from .inherited import GUARANTEES, repeats_inherited

pytestmark = pytest.mark.rabbit


@repeats_inherited(*GUARANTEES)
class TestOnRabbit(BrokerConformance):
    grace = 15.0
    quiet = 0.5
    patience = 60.0

    @pytest.fixture
    def broker(self, rabbit: Rabbit) -> Broker:
        self.facts = rabbit
        return RabbitBroker(rabbit.url)

    def another(self, broker: Broker) -> Broker:
        return RabbitBroker(broker.url)

    async def interrupt(self, broker: Broker) -> bool:
        """The server closes every connection to the vhost, as an operator does."""
        await asyncio.to_thread(self.facts.close_connections)
        return True

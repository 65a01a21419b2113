"""The conformance suite over MemoryBroker."""

import pytest

from streamfw.broker import Broker
from streamfw.memory.broker import MemoryBroker
from streamfw.testing.conformance import BrokerConformance


class TestMemoryBroker(BrokerConformance):
    grace = 5.0

    @pytest.fixture
    def broker(self) -> Broker:
        return MemoryBroker(max_body=2 * 1024 * 1024)


@pytest.mark.repetition  # the same by another path
class TestNamedMemoryBroker(BrokerConformance):
    """Two broker objects of one name share their messages, as two processes share a server."""

    grace = 5.0

    @pytest.fixture
    def broker(self, name: str) -> Broker:
        return MemoryBroker(f"memory://{name}", max_body=2 * 1024 * 1024)

    def another(self, broker: Broker) -> Broker:
        return MemoryBroker(broker.url, max_body=2 * 1024 * 1024)

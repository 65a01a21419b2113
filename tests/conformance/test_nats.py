"""The conformance suite over NatsBroker, on a real server."""

import pytest

from streamfw.testing.conformance import BrokerConformance
from streamfw_nats import NatsBroker
from tests.services.proxy import Proxy

from .inherited import GUARANTEES, repeats_inherited


@pytest.mark.nats
@repeats_inherited(*GUARANTEES)
class TestNats(BrokerConformance):
    grace = 15.0
    patience = 60.0

    @pytest.fixture
    async def broker(self, own_nats):
        async with Proxy.to_tcp("127.0.0.1", own_nats.port) as self.proxy:
            yield NatsBroker(own_nats.url_at(self.proxy.port), command_timeout=60, connect_timeout=60)

    def another(self, broker):
        return NatsBroker(broker.url, command_timeout=60, connect_timeout=60)

    def unreachable(self, broker, password):
        return NatsBroker(f"nats://somebody:{password}@127.0.0.1:1")

    async def interrupt(self, broker):
        self.proxy.cut()
        return True

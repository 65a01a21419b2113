"""The conformance suite over RedisBroker, on a real server."""

import pytest

from streamfw.testing.conformance import BrokerConformance
from streamfw_redis import RedisBroker

from .inherited import GUARANTEES, repeats_inherited


@pytest.mark.redis
@repeats_inherited(*GUARANTEES)
class TestRedis(BrokerConformance):
    grace = 15.0
    patience = 60.0

    @pytest.fixture
    def broker(self, own_redis):
        self.server = own_redis
        return RedisBroker(own_redis.url, poll=0.2, command_timeout=60)

    def another(self, broker):
        return RedisBroker(broker.url, poll=0.2, command_timeout=60)

    def unreachable(self, broker, password):
        return RedisBroker(f"redis://somebody:{password}@127.0.0.1:1/0")

    async def interrupt(self, broker):
        with self.server.client() as client:
            client.client_kill_filter(_type="normal")
        return True

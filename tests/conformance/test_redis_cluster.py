"""The conformance suite over RedisBroker on a real cluster: with a slot that stays, and with one that keeps moving."""

from contextlib import asynccontextmanager
from functools import partial

import pytest

from streamfw.testing.conformance import BrokerConformance
from streamfw_redis import RedisBroker
from tests.services.redis_cluster import own_cluster

pytestmark = [pytest.mark.redis, pytest.mark.repetition, pytest.mark.timeout(1800)]  # one test waits for 70 leases


@pytest.fixture(scope="module")
def cluster(services_directory):
    with own_cluster(services_directory) as cluster:
        yield cluster


class TestRedisCluster(BrokerConformance):
    runs_promises = True
    grace = 15.0
    patience = 60.0

    @pytest.fixture
    def broker(self, cluster):
        self.cluster = cluster
        cluster.ask_all("FLUSHALL")
        return RedisBroker(cluster.url, poll=0.2, command_timeout=60)

    def another(self, broker):
        return RedisBroker(broker.url, poll=0.2, command_timeout=60)

    def factory(self, broker):
        return partial(RedisBroker, broker.url, poll=0.2, lease=3, command_timeout=60)

    @asynccontextmanager
    async def refusing(self, broker, name):
        self.cluster.ask_all("ACL", "SETUSER", "default", "-xadd")
        try:
            yield
        finally:
            self.cluster.ask_all("ACL", "SETUSER", "default", "+xadd")

    def unreachable(self, broker, password):
        return RedisBroker(f"redis+cluster://somebody:{password}@127.0.0.1:1")

    async def interrupt(self, broker):
        self.cluster.cut_clients()
        return True


class TestMovingSlot(TestRedisCluster):
    @pytest.fixture(autouse=True)
    def moving(self, cluster, broker):
        with cluster.moving("default", pause=0.02):
            yield

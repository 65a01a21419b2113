"""With Sentinel or a cluster, a publish is confirmed only when the connected replicas have it."""

import signal
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from streamfw import Broadcast
from streamfw.broker import Subscription
from streamfw.errors import OutcomeUnknown
from streamfw.testing.conformance._kit import outgoing
from streamfw_redis import RedisBroker
from tests.helpers import eventually
from tests.services import redis
from tests.services.redis_cluster import own_cluster

from .test_redis_sentinel import sentinel_of


@pytest.fixture
async def servers(request, services_directory):
    """A primary with two replicas."""
    with ExitStack() as stack:
        if request.param == "cluster":
            cluster = stack.enter_context(own_cluster(services_directory, shards=1, replicas=2))
            primary, *replicas = cluster.nodes
            url = f"{cluster.url}?"
        else:
            primary = stack.enter_context(redis.own(services_directory, repl_diskless_sync_delay=0))
            settings = {"requirepass": primary.password, "masterauth": primary.password}
            settings["replicaof"] = f"127.0.0.1 {primary.port}"
            replicas = [stack.enter_context(redis.own(services_directory, **settings)) for _ in range(2)]
        client = stack.enter_context(primary.client())
        await eventually(lambda: str(client.info("replication")).count("online") == 2)
        if request.param == "sentinel":
            sentinel = stack.enter_context(sentinel_of(primary, services_directory))
            at_sentinel = stack.enter_context(sentinel.client())
            await eventually(lambda: len(at_sentinel.sentinel_slaves("shop")) == 2)
            login = f":{primary.password}@127.0.0.1:{sentinel.port}"
            url = f"redis+sentinel://{login}/shop?sentinel_password={sentinel.password}"
        yield SimpleNamespace(url=url, primary=client, replicas=replicas)


async def publish(connection, name="orders"):
    (result,) = await connection.publish([outgoing(name)])
    return result


@pytest.mark.parametrize("servers", ["sentinel", "cluster"], indirect=True)
async def test_a_connected_replica_is_awaited_and_a_dead_one_is_not(servers):
    patient, hasty = RedisBroker(servers.url, command_timeout=600), RedisBroker(servers.url, command_timeout=1)
    async with patient.connect() as connection, hasty.connect() as other:
        await connection.open_broadcast(Subscription(Broadcast("news")))
        assert await publish(connection) is None
        servers.replicas[0].process.send_signal(signal.SIGSTOP)
        assert isinstance(await publish(other), OutcomeUnknown)
        assert await publish(connection, Broadcast("news")) is None  # it is not stored
        for replica in servers.replicas:
            replica.kill()
            assert await publish(connection) is None


@pytest.mark.parametrize("servers", ["sentinel"], indirect=True)
async def test_nothing_is_confirmed_between_a_promotion_and_its_announcement(servers):
    async with RedisBroker(servers.url, command_timeout=1).connect() as earlier:
        await publish(earlier)
        with servers.replicas[0].client() as promoted:
            promoted.replicaof("NO", "ONE")
        await eventually(lambda: servers.primary.info("replication")["connected_slaves"] == 1)
        async with RedisBroker(servers.url, command_timeout=1).connect() as later:
            for connection in (earlier, later):
                assert isinstance(await publish(connection), OutcomeUnknown)


@pytest.mark.parametrize("servers", ["sentinel"], indirect=True)
async def test_a_user_that_may_not_wait_still_publishes(servers, caplog):
    servers.primary.execute_command("ACL SETUSER default -wait")
    async with RedisBroker(servers.url).connect() as connection:
        assert [await publish(connection), await publish(connection)] == [None, None]
    assert caplog.text.count("cannot wait for replicas") == 1

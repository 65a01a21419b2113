"""With Sentinel or a cluster, a publish is confirmed only when the connected replicas have it."""

import asyncio
import re
import signal
from contextlib import ExitStack, suppress
from types import SimpleNamespace

import pytest
from redis import ResponseError

from streamfw import App, Broadcast
from streamfw.broker import Subscription
from streamfw.errors import Blocked, BrokerRefused, OutcomeUnknown
from streamfw.testing.conformance._kit import outgoing
from streamfw_redis import RedisBroker
from tests.helpers import PATIENCE, eventually
from tests.services import redis
from tests.services.redis_cluster import own_cluster

from .test_redis_sentinel import sentinel_of


@pytest.fixture
async def servers(request, services_directory):
    """A primary with two replicas."""
    with ExitStack() as stack:
        at_sentinel = None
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
        yield SimpleNamespace(url=url, primary=client, replicas=replicas, sentinel=at_sentinel)


async def publish(connection, name="orders"):
    (result,) = await connection.publish([outgoing(name)])
    return result


@pytest.mark.sampled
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


@pytest.mark.sampled
@pytest.mark.parametrize("servers", ["sentinel"], indirect=True)
@pytest.mark.parametrize("right", ["+info", "-info"])
async def test_nothing_is_confirmed_between_a_promotion_and_its_announcement(servers, right):
    async with RedisBroker(servers.url, command_timeout=1).connect() as earlier:
        await publish(earlier)
        with servers.replicas[0].client() as promoted:
            promoted.execute_command(f"ACL SETUSER default {right}")
            promoted.replicaof("NO", "ONE")
        await eventually(lambda: servers.primary.info("replication")["connected_slaves"] == 1)
        async with RedisBroker(servers.url, command_timeout=1).connect() as later:
            for connection in (earlier, later):
                assert isinstance(await publish(connection), OutcomeUnknown)


@pytest.mark.sampled
@pytest.mark.parametrize("servers", ["sentinel", "cluster"], indirect=True)
async def test_a_replica_that_counts_as_down_is_not_awaited(servers):
    vanished, healthy = servers.replicas
    servers.primary.config_set("repl-timeout", 10**6)  # so it stays connected
    patient, hasty = RedisBroker(servers.url, command_timeout=600), RedisBroker(servers.url, command_timeout=1)
    async with patient.connect() as connection, hasty.connect() as other:
        assert await publish(connection) is None
        vanished.process.send_signal(signal.SIGSTOP)
        if servers.sentinel is None:
            servers.primary.config_set("cluster-node-timeout", 2000)
        else:
            servers.sentinel.execute_command("SENTINEL SET shop quorum 2 down-after-milliseconds 2000")
        async with asyncio.timeout(PATIENCE):
            assert await publish(connection) is None
        assert str(servers.primary.info("replication")).count("online") == 2
        with healthy.client() as replica:
            await eventually(lambda: replica.info("keyspace"))
            replica.execute_command("CLIENT PAUSE 600000 WRITE")  # it still answers the others
        assert isinstance(await publish(other), OutcomeUnknown)


@pytest.mark.parametrize("servers", ["sentinel"], indirect=True)
async def test_a_replica_that_counts_as_down_cannot_confirm_for_another(servers):
    cut_off, lagging = servers.replicas
    with cut_off.client() as replica:  # it follows the primary, but fails the sentinel's checks
        replica.execute_command("ACL SETUSER default -ping")
    servers.sentinel.execute_command("SENTINEL SET shop quorum 2 down-after-milliseconds 2000")
    await eventually(lambda: [one for one in servers.sentinel.sentinel_slaves("shop") if one["is_sdown"]])
    with lagging.client() as replica:
        replica.execute_command("CLIENT PAUSE 600000 WRITE")
    async with RedisBroker(servers.url, command_timeout=1).connect() as connection:
        for _ in range(2):
            assert f":{lagging.port} has not confirmed" in str(await publish(connection))


@pytest.mark.parametrize("servers", ["sentinel"], indirect=True)
async def test_a_failover_to_a_replica_without_an_append_only_file_is_noticed(servers, caplog):
    for replica in servers.replicas:
        with replica.client() as client:
            client.config_set("appendonly", "no")

    def fail_over():
        with suppress(ResponseError):  # the sentinel does not know enough of the replicas yet
            return servers.sentinel.execute_command("SENTINEL FAILOVER shop")

    async with App(broker=servers.url).running() as app:
        await app.publish("orders", 1)
        await eventually(fail_over)
        await eventually(lambda: "has moved to" in caplog.text)
        with pytest.raises(OutcomeUnknown):  # it is the one that connects
            await app.publish("orders", 2)
        with pytest.raises(Blocked, match="appendonly is off"):
            await app.publish("orders", 3)


@pytest.mark.sampled
@pytest.mark.parametrize(("servers", "command"), [("sentinel", "info"), ("cluster", "wait")], indirect=["servers"])
async def test_a_user_that_cannot_wait_is_refused_unless_it_accepts_the_loss(servers, command, caplog, monkeypatch):
    async with App(broker=servers.url).running() as app:
        servers.primary.execute_command(f"ACL SETUSER default -{command}")
        for _ in range(2):
            with pytest.raises(OutcomeUnknown, match="Allow INFO and WAIT"):
                await app.publish("orders", 1)
    with pytest.raises(BrokerRefused, match=f"'{command}'") as refusal:
        async with App(broker=servers.url).running():
            pass

    (variable,) = re.findall(r"(STREAMFW_\w+)=true", str(refusal.value))
    monkeypatch.setenv(variable, "true")
    async with App(broker=servers.url).running() as app:
        for number in range(2):
            await app.publish("orders", number)
    assert caplog.text.count("publishes cannot wait for replicas") == 1
    monkeypatch.delenv(variable)

    (grant,) = re.findall("`(ACL [^`]+)`", str(refusal.value))
    servers.primary.execute_command(grant.replace("NAME", "default"))
    async with App(broker=servers.url).running() as app:
        await app.publish("orders", 1)

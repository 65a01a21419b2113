"""Clients find the cluster although addresses are silent or have changed."""

import asyncio
from contextlib import AsyncExitStack

import pytest
from aiokafka.client import AIOKafkaClient

from streamfw import App, subscriber
from streamfw_kafka import KafkaBroker, Topic
from streamfw_kafka.protocol.client_patches import use_links
from streamfw_kafka.protocol.link import Link
from tests.brokers.kafka.kafka_apps import QUICK, all_committed, app_of, fill, filled, numbers
from tests.brokers.kafka.kafka_kit import desk
from tests.helpers import eventually, pumps_of
from tests.services.proxy import Proxy

METADATA = 3
NEVER = {"connect_timeout": 600, "request_timeout": 600}


@pytest.fixture
async def new_proxy(kafka):
    host, _, port = kafka.bootstrap.partition(":")
    async with AsyncExitStack() as stack:

        async def new_proxy(silent=False):
            proxy = await stack.enter_async_context(Proxy.to_tcp(host, int(port)))
            if silent:
                proxy.hang()
            return proxy

        yield new_proxy


@pytest.fixture
def advertise(monkeypatch):
    """Return a function after which the server names these proxies as its nodes. The first one leads everything."""
    send = Link.send

    def advertise(*proxies, cluster_id=None):
        async def changing(link, request, expect_response=True):
            response = await send(link, request)
            if response.API_KEY == METADATA:
                response.brokers = [(number, one.host, one.port, None) for number, one in enumerate(proxies, 1)]
                response.cluster_id = cluster_id or response.cluster_id
            return response

        monkeypatch.setattr(Link, "send", changing)

    return advertise


async def test_nothing_waits_for_a_silent_first_server(kafka, new_proxy):
    name = await filled(kafka, 1, 1)
    silent = await new_proxy(silent=True)
    seen = []

    @subscriber(name)
    async def handle(number: int) -> None:
        seen.append(number)

    broker = KafkaBroker(f"kafka://{silent.host}:{silent.port},{kafka.bootstrap}", **QUICK, **NEVER)
    async with App(handle, name=name, brokers={"default": broker}).running() as app:
        await app.publish(name, 1)
        await eventually(lambda: seen == [0, 1])
    assert silent.accepted


async def test_silent_nodes_do_not_keep_a_request_from_the_servers_of_the_url(kafka, new_proxy, advertise):
    name = await filled(kafka, 1, 1)
    advertise(*[await new_proxy(silent=True) for _ in range(3)])
    async with desk(kafka.url, **NEVER) as opened, asyncio.TaskGroup() as tasks:
        await opened.cluster.nodes.discover()
        advertise(await new_proxy())
        asking = tasks.create_task(opened.cluster.partitions(name))
        await eventually(asking.done)
    assert asking.result() == range(1)


async def test_a_silent_node_delays_no_link_to_another(kafka, new_proxy, advertise):
    silent = await new_proxy(silent=True)
    advertise(await new_proxy(), silent)
    async with desk(kafka.url, **NEVER) as opened, AsyncExitStack() as stack, asyncio.TaskGroup() as tasks:
        client = await started_client(kafka, opened, stack)
        hanging = tasks.create_task(client.ready(2))
        await eventually(lambda: silent.accepted)
        connecting = tasks.create_task(client.ready(1))
        await eventually(connecting.done)
        hanging.cancel()
    assert connecting.result()


async def started_client(kafka, opened, stack):
    client = AIOKafkaClient(bootstrap_servers=kafka.bootstrap, request_timeout_ms=600_000)
    use_links(client, opened.cluster.nodes)
    stack.push_async_callback(client.close)
    await client.bootstrap()
    return client


async def test_a_client_does_not_take_its_positions_to_another_cluster(kafka, new_proxy, advertise, caplog):
    former = await new_proxy()
    advertise(former)
    async with desk(kafka.url) as opened, AsyncExitStack() as stack:
        client = await started_client(kafka, opened, stack)
        advertise(await new_proxy(), cluster_id="mirror")
        assert not await client.force_metadata_update()
        assert [node.port for node in client.cluster.brokers()] == [former.port]
    assert "now leads to cluster 'mirror'" in caplog.text


async def test_a_client_does_not_rely_on_the_metadata_of_one_node(kafka, new_proxy, advertise):
    nodes = [await new_proxy() for _ in range(3)]
    advertise(*nodes)
    async with desk(kafka.url) as opened, AsyncExitStack() as stack:
        client = await started_client(kafka, opened, stack)
        client.add_topic(await filled(kafka, 1, 1))
        for _ in range(60):
            assert await client.force_metadata_update()
    assert all(node.sent for node in nodes)


@pytest.mark.sampled
@pytest.mark.parametrize("former_is", ["refusing", pytest.param("silent", marks=pytest.mark.long)])
@pytest.mark.parametrize("kind", ["member", "fixed partitions", "transactional"])
async def test_a_subscriber_follows_nodes_that_change_their_addresses(kafka, new_proxy, advertise, kind, former_is):
    name = await filled(kafka, 1, 1)
    former = await new_proxy()
    seen = []

    @subscriber(
        Topic(name, partitions=[0] if kind == "fixed partitions" else None), transactional=kind == "transactional"
    )
    async def handle(number: int) -> None:
        seen.append(number)

    advertise(former)
    async with app_of(kafka, handle, name=name, session_timeout=120, request_timeout=4).running() as app:
        await all_committed(kafka, name, name)
        advertise(await new_proxy())
        if former_is == "silent":
            former.hang()
            former.forget()
        else:
            await former.refuse()
            former.cut()
        await fill(kafka, name, numbers([1]))
        await app.publish(name, 2)
        await eventually(lambda: 2 in seen)
        await all_committed(kafka, name, name)
        assert set(seen) == {0, 1, 2}
        assert seen.count(0) == 1
        assert pumps_of(app)[0].counters.reopened == 0

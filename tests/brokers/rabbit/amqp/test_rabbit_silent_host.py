"""A host that neither answers nor refuses keeps no connection from the next host."""

import asyncio

import pytest

from streamfw.brokerkit import hosts
from streamfw_rabbit import RabbitBroker
from streamfw_rabbit.topology import route_monitor
from tests.brokers.rabbit.rabbit_broker_kit import member, outgoing, send
from tests.helpers import eventually
from tests.services.proxy import Proxy


@pytest.fixture
async def first(rabbit, monkeypatch):
    monkeypatch.setattr(hosts, "_failed_at", {})
    async with Proxy.to_tcp(rabbit.host, rabbit.port) as proxy:
        yield proxy


def broker_of(rabbit, first, **options):
    return RabbitBroker(rabbit.url.replace("@", f"@{first.host}:{first.port},"), **options)


@pytest.mark.sampled
@pytest.mark.parametrize("since", ["the start", "later"])
async def test_further_connections_begin_with_the_host_that_answers(rabbit, first, other, monkeypatch, since):
    """The upkeep connects for each repair, and waits for one `connect_timeout`."""
    monkeypatch.setattr(route_monitor, "ROUND_SECONDS", 0.5)
    broker = broker_of(rabbit, first, connect_timeout=3)
    if since == "the start":
        first.hang()
    async with broker.connect() as connection:
        first.hang()
        first.cut()
        await eventually(lambda: connection.consuming.describe() == f"connected to {rabbit.host}:{rabbit.port}")

        async def is_routed():
            return await send(connection, outgoing("orders")) == [None]

        async with member(connection, "orders") as one:
            await (await other.channel()).exchange_delete("orders")
            await eventually(is_routed)
            await one.take(1)


async def test_a_caller_that_has_given_up_reaches_the_next_host_next_time(rabbit, first, monkeypatch):
    """The dashboard connects anew for each attempt, and has a time limit of its own."""
    monkeypatch.setattr(hosts, "UNRESPONSIVE_SECONDS", 0.0)
    broker = broker_of(rabbit, first, connect_timeout=600)
    first.hang()

    async def visit():
        async with broker.connect() as connection, broker.aio_pika():
            return connection.consuming.describe()

    async with asyncio.TaskGroup() as tasks:
        given_up = tasks.create_task(visit())
        await eventually(lambda: first.accepted)
        given_up.cancel()
    async with asyncio.TaskGroup() as tasks:
        again = tasks.create_task(visit())
        await eventually(again.done)
    assert again.result() == f"connected to {rabbit.host}:{rabbit.port}"


async def test_aio_pika_passes_a_silent_host(rabbit, first):
    first.hang()
    async with broker_of(rabbit, first, connect_timeout=3).aio_pika() as connection:
        assert connection.url.port == rabbit.port

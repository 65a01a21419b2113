"""A cluster of three, whose leaders change. tests/faults kills its nodes under load."""

import asyncio

import pytest

from streamfw import Message, subscriber
from streamfw.broker import Subscription
from streamfw.errors import OutcomeUnknown, Unavailable
from streamfw_nats import NatsBroker
from tests.helpers import eventually, worked_off

from .kit import app_of

STREAM, GROUP = "streamfw-orders", "orders==shop"


@pytest.mark.repetition
@pytest.mark.parametrize("order", [None, "key"])
@pytest.mark.parametrize("fault", ["election", "kill"])
async def test_a_new_leader_is_an_outage_and_uses_no_attempt(own_nats_cluster, order, fault):
    cluster, attempts = own_nats_cluster, {}

    @subscriber("orders", attempts=1, ordered_by=order)
    async def ship(number: int, message: Message) -> None:
        attempts.setdefault(number, message.attempt)

    async def publish(numbers):
        for number in numbers:

            async def is_accepted(number=number):
                try:
                    return await app.publish("orders", number, key="k")
                except (Unavailable, OutcomeUnknown):
                    return None

            await eventually(is_accepted)

    def disturb():
        if fault == "kill":
            cluster.leader(STREAM, GROUP).kill()
            return
        cluster.api(f"CONSUMER.LEADER.STEPDOWN.{STREAM}.{GROUP}")
        for stream in (STREAM, "KV_streamfw"):
            cluster.api(f"STREAM.LEADER.STEPDOWN.{stream}")

    async with app_of(cluster, ship, replicas=3, command_timeout=3).running() as app:
        await publish(range(10))
        await eventually(lambda: attempts)
        await asyncio.gather(asyncio.to_thread(disturb), publish(range(10, 30)))
        await publish(range(30, 40))
        await worked_off(lambda: 40 - len(attempts))
        await eventually(lambda: app.health().ok)
    assert set(attempts.values()) == {1}
    assert order is None or list(attempts) == list(range(40))
    assert [cluster.api(f"STREAM.INFO.{one}")["config"]["num_replicas"] for one in (STREAM, "KV_streamfw")] == [3, 3]


@pytest.mark.parametrize("replicas", [1, 3])
async def test_replicas_on_an_old_server_get_a_warning(own_nats_cluster, replicas):
    broker = NatsBroker(own_nats_cluster.url.partition("?")[0], replicas=replicas)
    async with broker.connect() as connection:
        warnings = await connection.expect([Subscription("orders", "shop")])
    is_old = "2.9." in own_nats_cluster.version()
    assert any("runs NATS 2.9" in text for text in warnings) == (is_old and replicas > 1)

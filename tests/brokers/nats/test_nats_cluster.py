"""A cluster of three, whose leaders change. tests/faults kills its nodes under load."""

import asyncio

import pytest

from streamfw import Message, subscriber
from streamfw.broker import Subscription
from streamfw.errors import BrokerRefused, OutcomeUnknown, Unavailable
from tests.helpers import eventually, worked_off
from tests.services import nats

from .kit import app_of, bodies, broker_of, member_of, outgoing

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
                except Unavailable, OutcomeUnknown:
                    return None

            await eventually(is_accepted)

    def disturb():
        if fault == "kill":
            cluster.leader(STREAM, GROUP).kill()
            return
        cluster.api(f"CONSUMER.LEADER.STEPDOWN.{STREAM}.{GROUP}")
        for stream in (STREAM, "KV_streamfw"):
            cluster.api(f"STREAM.LEADER.STEPDOWN.{stream}")

    async with app_of(cluster, ship, command_timeout=3).running() as app:
        await publish(range(10))
        await eventually(lambda: attempts)
        await asyncio.gather(asyncio.to_thread(disturb), publish(range(10, 30)))
        await publish(range(30, 40))
        await worked_off(lambda: 40 - len(attempts))
        await eventually(lambda: app.health().ok)
    assert set(attempts.values()) == {1}
    assert order is None or list(attempts) == list(range(40))
    assert [cluster.api(f"STREAM.INFO.{one}")["config"]["num_replicas"] for one in (STREAM, "KV_streamfw")] == [3, 3]


def replicas_of(cluster):
    return {one["config"]["name"]: one["config"]["num_replicas"] for one in cluster.api("STREAM.LIST")["streams"]}


async def test_new_streams_get_three_replicas_and_existing_ones_keep_theirs(own_nats_cluster):
    async with broker_of(own_nats_cluster, replicas=1).connect() as connection:
        assert await connection.publish([outgoing("mails", b"stored")]) == [None]
    async with member_of(broker_of(own_nats_cluster), "mails") as member:
        await member.send("orders", b"x")
        assert bodies(await member.take(1)) == [b"stored"]
    assert replicas_of(own_nats_cluster) == {"streamfw-mails": 1, "KV_streamfw": 3, STREAM: 3}


async def test_a_cluster_of_two_needs_a_choice_except_for_the_dead_letters_of_an_existing_stream(services_directory):
    orders = Subscription("orders", "shop", dead_letter="dead")
    with nats.own_cluster(services_directory, size=2) as cluster:
        async with broker_of(cluster).connect() as connection, broker_of(cluster, replicas=2).connect() as chosen:
            with pytest.raises(BrokerRefused, match="set replicas="):
                await connection.expect([orders])
            await chosen.expect([orders])
            await connection.create_group(orders, [])
        assert replicas_of(cluster) == {"KV_streamfw": 2, STREAM: 2, "streamfw-dead": 2}

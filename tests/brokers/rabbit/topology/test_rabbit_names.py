"""A name leads only to its own groups, and a queue that ends with its process leaves nothing behind."""

import aiormq
import pytest

from streamfw import App, DeadLetter, subscriber
from streamfw.errors import Unroutable
from streamfw.message import ORIGIN, ORIGIN_GROUP
from streamfw_rabbit import RabbitQueue
from tests.brokers.rabbit.rabbit_broker_kit import connected, member, outgoing, send
from tests.helpers import eventually


async def has_exchange(other, name):
    channel = await other.channel()
    try:
        await channel.exchange_declare(name, passive=True)
    except aiormq.exceptions.ChannelNotFoundEntity:
        return False
    await channel.close()
    return True


@pytest.mark.parametrize(("name", "group"), [("orders", "shipping"), ("orders", "retry"), ("orders.dead", "audit")])
async def test_the_queue_of_a_group_is_no_name(connection, rabbit, name, group):
    joined = f"{name}.{group}"
    async with member(connection, name, group) as first, connected(rabbit) as publisher:
        assert await send(publisher, outgoing(joined), outgoing(joined, delay=1)) == [Unroutable] * 2
        async with member(connection, joined, "own") as second:
            assert await send(publisher, outgoing(joined, b"joined"), outgoing(name, b"plain")) == [None] * 2
            assert [one.body for one in (*await first.take(1), *await second.take(1))] == [b"plain", b"joined"]


async def test_other_queues_with_such_a_name_are_reached(connection, other):
    async with member(connection, "orders", "shipping"), member(connection, "orders", "forgotten"):
        pass
    await connection.withdraw("orders", "forgotten")
    for queue in ("orders.urgent", "orders.forgotten"):
        await other.declare(queue)
        assert await send(connection, outgoing(queue)) == [None]
        await other.left(queue, 1)


async def test_a_letter_of_a_forgotten_group_goes_to_no_other(connection):
    async with member(connection, "orders", "shipping"), member(connection, "orders.shipping", "old", dead_letter="d"):
        pass
    await connection.withdraw("orders.shipping", "old")
    assert await send(connection, outgoing("d", headers={ORIGIN: "orders.shipping", ORIGIN_GROUP: "old"})) == [None]
    assert await (await connection.dead_letters("d")).requeue() == 0


async def test_a_delay_does_not_lead_to_a_queue_that_the_exchange_hides(connection, other):
    async with member(connection, "orders") as group:
        assert await send(connection, outgoing("orders", delay=1)) == [None]
        await group.acknowledge(await group.take(1))
        async with member(connection, "orders", source=RabbitQueue("orders")) as hidden:
            assert await send(connection, outgoing("orders", delay=1)) == [None]
            await group.take(1)
            await other.publish("", "orders", b"its own")
            assert (await hidden.take(1))[0].body == b"its own"


@pytest.mark.parametrize("option", [{"exclusive": True}, {"auto_delete": True}, {"expires": 600}], ids=str)
async def test_a_temporary_queue_gets_its_dead_letters_with_the_first(rabbit, other, option):
    got = []

    @subscriber(RabbitQueue("mine", type="classic", **option))
    async def handle(good: bool):
        got.append(good)
        return None if good else DeadLetter("no")

    async with App(handle, broker=rabbit.url).running() as app:
        await app.publish("mine", True)
        await eventually(lambda: got)
        assert not await other.exists("mine.dead")
        assert [await has_exchange(other, name) for name in ("mine.dead", "mine.dead.kept")] == [False, False]
        await app.publish("mine", False)
        await eventually(lambda: len(got) == 2)
    await other.left("mine.dead", 1)


async def test_dead_letters_of_the_server_are_kept_with_a_warning(connection, other, caplog):
    source = RabbitQueue("mine", type="classic", exclusive=True, max_length=0)
    async with member(connection, "mine", source=source, dead_letter="mine.dead"):
        assert await other.exists("mine.dead")
    assert "'mine.dead' stays when the queue is deleted" in caplog.text

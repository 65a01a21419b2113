"""Exchanges and bindings that somebody deletes while their subscribers run."""

import asyncio
import logging
from typing import Any

import aiormq
import pytest

from streamfw_rabbit import Exchange, MemoryOffsets, RabbitQueue, Stream
from streamfw_rabbit.amqp.supervisor import ConnectionSupervisor, Declarer
from streamfw_rabbit.topology import route_monitor
from streamfw_rabbit.topology.declarations import TopologyPlan, missing_exchanges, rebind
from tests.brokers.rabbit.rabbit_broker_kit import Raw, connected, member, outgoing, send
from tests.helpers import eventually
from tests.services.rabbit import Rabbit

EVENTS = Exchange("orders", "topic")


@pytest.fixture(autouse=True)
def often(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(route_monitor, "ROUND_SECONDS", 0.05)


@pytest.fixture
async def delete_exchange(other: Raw, monkeypatch: pytest.MonkeyPatch):
    """Return a function that deletes an exchange while no bind of the upkeep is under way.

    If a bind and a deletion overlap, RabbitMQ 4.2 can keep a binding that routes nothing, with any client. Binding
    again does not help then; see "A deleted exchange" in ``docs/brokers/rabbitmq-operation.md``.
    """
    channel, rpc, turn = await other.channel(), aiormq.Channel.rpc, asyncio.Lock()

    async def bind_in_turn(self: aiormq.Channel, frame: Any, timeout: Any = None) -> Any:
        if not frame.name.endswith(".Bind"):
            return await rpc(self, frame, timeout)
        async with turn:
            return await rpc(self, frame, timeout)

    async def delete(name: str) -> None:
        async with turn:
            await channel.exchange_delete(name)

    monkeypatch.setattr(aiormq.Channel, "rpc", bind_in_turn)
    return delete


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("name", "source", "queue", "key"),
    [
        ("orders", None, "orders.shop", ""),
        ("mail", RabbitQueue("mail", exchange=EVENTS, bind=["#"]), "mail", "#"),
        ("own", RabbitQueue("own", type="classic", exclusive=True, exchange=EVENTS, bind=["#"]), None, "#"),
        ("audit", Stream("audit", exchange=EVENTS, bind=["#"], offset="first", store=MemoryOffsets()), "audit", "#"),
    ],
    ids=["name", "queue", "exclusive", "stream"],
)
async def test_what_was_declared_comes_back(
    rabbit: Rabbit, other: Raw, name: str, source: object, queue: str | None, key: str, caplog, delete_exchange
) -> None:
    async with connected(rabbit) as connection, member(connection, name, source=source, dead_letter="dead") as one:

        async def arrives(name: str) -> None:
            async def routed() -> bool:
                return await send(connection, outgoing(name)) == [None]

            await eventually(routed)

        async def repairs_end(count: int) -> None:
            """Messages arrive before that, and health does not show a repair that a bind has begun."""
            await eventually(lambda: caplog.text.count("is now declared and bound again") >= count)

        channel = await other.channel()
        if queue is not None:
            await channel.queue_unbind(queue, "orders", key)
            await arrives("orders")
            await one.acknowledge(await one.take(1))
        await delete_exchange("orders")
        await arrives("orders")
        await one.acknowledge(await one.take(1))
        await repairs_end(1)
        await eventually(lambda: one.source.health().ok)
        await delete_exchange("dead.kept")
        await arrives("dead")
        await repairs_end(2)
        await other.delete("dead")
        await arrives("dead")
        await other.left("dead", 1)
        await eventually(lambda: one.source.health().ok)


@pytest.mark.sampled
@pytest.mark.parametrize("exclusive", [False, True])
async def test_an_exchange_that_is_deleted_during_the_repair_of_another_comes_back(
    rabbit: Rabbit, monkeypatch: pytest.MonkeyPatch, exclusive: bool, delete_exchange
) -> None:
    rpc, left = aiormq.Channel.rpc, -1

    async def delete_first(self: aiormq.Channel, frame: Any, timeout: Any = None) -> Any:
        nonlocal left
        if frame.name.endswith((".Declare", ".Bind")) and not getattr(frame, "passive", False):
            if left == 0:
                await delete_exchange("dead.kept")
            left -= 1
        return await rpc(self, frame, timeout)

    async def routed() -> bool:
        return await send(connection, outgoing("orders"), outgoing("dead")) == [None, None]

    monkeypatch.setattr(aiormq.Channel, "rpc", delete_first)
    source = RabbitQueue("own", type="classic", exclusive=exclusive, exchange=EVENTS, bind=["#"])
    async with connected(rabbit) as connection, member(connection, "own", source=source, dead_letter="dead") as one:
        for step in range(12):  # before each write of a repair
            left = step
            await delete_exchange("orders")
            await eventually(lambda: left < 0)  # noqa: B023 - `delete_first` counts it down
            await eventually(routed)
            await eventually(lambda: one.source.health().ok)


@pytest.mark.parametrize("declare", ["declare", "passive"])
async def test_health_names_an_exchange_that_may_not_be_declared(rabbit: Rabbit, other: Raw, declare: str) -> None:
    source = RabbitQueue("mail", exchange=Exchange("orders", "topic", declare="passive"), bind=["#"])
    channel = await other.channel()
    await channel.exchange_declare("orders", exchange_type="topic")
    if declare == "passive":
        await other.declare("mail")
    async with connected(rabbit, declare=declare) as connection, member(connection, "mail", source=source) as one:
        await channel.exchange_delete("orders")
        await eventually(lambda: not one.source.health().ok)
        assert "no exchange 'orders'" in one.source.health().detail
        await channel.exchange_declare("orders", exchange_type="topic")
        await eventually(lambda: one.source.health().ok)


async def test_only_an_idle_queue_is_bound_again_and_on_another_connection(
    rabbit: Rabbit, other: Raw, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, delete_exchange
) -> None:
    caplog.set_level(logging.INFO, "streamfw.rabbit")
    writes: list[Declarer] = []
    counts: list[int] = []  # of the writes, in each round with a message

    async def look(supervisor: ConnectionSupervisor, names: list[str]) -> object:
        if len(counts) < 10:
            await send(connection, outgoing("orders"))
            await one.acknowledge(await one.take(1))
            counts.append(len(writes))
        return await missing_exchanges(supervisor, names)

    async def renew(supervisor: Declarer, plan: TopologyPlan) -> None:
        writes.append(supervisor)
        if len(writes) == 2:  # like a cluster without a majority
            async with supervisor.declarations() as channel:
                await channel.basic_publish(b"", routing_key="mail", immediate=True, wait=False)  # 540
                await channel.basic_qos()
        await rebind(supervisor, plan)

    async def routed() -> bool:
        return await send(connection, outgoing("orders")) == [None]

    source = RabbitQueue("mail", exchange=EVENTS, bind=["#"])
    async with connected(rabbit) as connection, member(connection, "mail", source=source) as one:
        monkeypatch.setattr(route_monitor, "missing_exchanges", look)
        monkeypatch.setattr(route_monitor, "rebind", renew)
        await eventually(lambda: len(counts) == 10)
        assert len(set(counts[1:])) == 1
        channel = await other.channel()
        await delete_exchange("orders")
        await channel.exchange_declare("orders", exchange_type="topic", durable=True)
        await eventually(lambda: len(writes) > 2)
        await eventually(routed)
        await one.acknowledge(await one.take(1))
        assert (connection.consuming.connection_count, connection.publishing.connection_count) == (1, 1)
        told = [record.getMessage() for record in caplog.records if record.levelname == "INFO"]
        assert not any("queue 'mail'" in text for text in told), "an idle subscriber is no news"

"""Ordered queues move to the consumer with the highest priority, from RabbitMQ 4.0 on. Older servers are refused."""

import asyncio
import os
import re
import sys
from collections import defaultdict
from contextlib import AsyncExitStack
from pathlib import Path
from types import ModuleType

import pytest

from streamfw import App, Message, Retry, subscriber
from streamfw.errors import BrokerRefused
from streamfw_rabbit import RabbitBroker, RabbitQueue
from streamfw_rabbit.consume import prefetch_tuner
from streamfw_rabbit.settings import HIGH_DELIVERY_LIMIT
from tests.brokers.rabbit.rabbit_broker_kit import connected, version_of
from tests.helpers import eventually, pumps_of
from tests.manual.blocks import ROOT, Page

PAGE = Page(ROOT / "docs/brokers/rabbitmq.md")


async def is_refused_as_too_old(rabbit, app):
    async with connected(rabbit) as connection:
        if version_of(connection) >= (4,):
            return False
    with pytest.raises(BrokerRefused, match=r"needs RabbitMQ 4\.0"):
        async with app.running():
            pass
    return True


class Replicas:
    """Message 0 fails while `is_broken`. `handled` has pairs of a priority and a number."""

    def __init__(self, rabbit, pause):
        self.rabbit = rabbit
        self.pause = pause
        self.is_broken = True
        self.attempts = []
        self.handled = []

    def app(self, priority):
        @subscriber(RabbitQueue("orders", consumer_priority=priority), ordered_by="key", workers=2)
        async def ship(number: int, message: Message) -> None:
            if number == 0 and self.is_broken:
                self.attempts.append(message.attempt)
                await asyncio.sleep(0.3)
                raise Retry(after=self.pause)
            self.handled.append((priority, number))

        return App(ship, brokers={"default": RabbitBroker(self.rabbit.url)})


@pytest.mark.parametrize(("low", "pause"), [(1, 1.0), (0, 0.0)])
async def test_a_waiting_key_does_not_stop_a_queue_that_moves(rabbit, low, pause):
    replicas = Replicas(rabbit, pause)
    if await is_refused_as_too_old(rabbit, replicas.app(2)):
        return
    async with replicas.app(low).running() as former:
        await former.publish_many("orders", [0, 1, 2], key="waits")
        await eventually(lambda: replicas.attempts)
        async with replicas.app(2).running():
            await former.publish("orders", 3, key="waits")
            await former.publish("orders", 9, key="other")
            await eventually(lambda: replicas.handled == [(2, 9)])
            before = len(replicas.attempts)
            await eventually(lambda: len(replicas.attempts) > before)
            replicas.is_broken = False
            await eventually(lambda: len(replicas.handled) == 5)
        await former.publish("orders", 4, key="waits")
        await eventually(lambda: len(replicas.handled) == 6)
    assert replicas.handled == [(2, 9), (2, 0), (2, 1), (2, 2), (2, 3), (low, 4)]
    assert replicas.attempts == list(range(1, len(replicas.attempts) + 1))


async def test_a_replica_that_stops_while_it_is_displaced_leaves_no_consumer_behind(rabbit):
    """RabbitMQ 4.3 would keep that consumer, and activate it when the preferred replica stops."""
    replicas = Replicas(rabbit, 2.0)
    if await is_refused_as_too_old(rabbit, replicas.app(2)):
        return
    async with AsyncExitStack() as preferred:
        async with replicas.app(1).running() as former:
            await former.publish_many("orders", range(100), key="waits")
            await eventually(lambda: replicas.attempts)
            await preferred.enter_async_context(replicas.app(2).running())
        replicas.is_broken = False
        await eventually(lambda: len(replicas.handled) == 100)
    async with replicas.app(1).running() as restarted:
        await restarted.publish("orders", 100, key="waits")
        await eventually(lambda: len(replicas.handled) == 101)
    assert replicas.handled == [*((2, number) for number in range(100)), (1, 100)]


async def test_health_fails_if_the_waiting_messages_cannot_go_back(rabbit, monkeypatch):
    monkeypatch.setattr(prefetch_tuner, "_DELIVERIES_FOR_RESTARTS", HIGH_DELIVERY_LIMIT)
    replicas = Replicas(rabbit, 2.0)
    if await is_refused_as_too_old(rabbit, replicas.app(2)):
        return
    async with replicas.app(1).running() as former:
        (pump,) = pumps_of(former)
        await former.publish("orders", 0, key="waits")
        await eventually(lambda: replicas.attempts)
        async with replicas.app(2).running():
            await former.publish("orders", 9, key="other")
            await eventually(lambda: not pump.health().ok and "higher priority" in pump.health().detail)
            replicas.is_broken = False
            await eventually(lambda: replicas.handled == [(1, 0), (2, 9)] and pump.health().ok)


async def test_a_consumer_that_is_not_displaced_keeps_its_channel(rabbit):
    replicas = Replicas(rabbit, 1.0)
    async with replicas.app(0).running() as active, replicas.app(0).running():
        held = pumps_of(active)[0].source._state.unsettled
        await active.publish("orders", 0, key="waits")
        await eventually(lambda: len(replicas.attempts) > 3)
        assert pumps_of(active)[0].source._state.unsettled is held


@pytest.mark.long
@pytest.mark.timeout(300)
async def test_the_recipe_keeps_the_order_through_a_kill_and_a_deploy(rabbit, tmp_path, monkeypatch):
    monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__URL", rabbit.url)
    monkeypatch.delenv("PYTHONUNBUFFERED", raising=False)  # each line must be one write
    PAGE.write(tmp_path)
    audit = ModuleType("audit")  # a second service, which also publishes
    monkeypatch.setitem(sys.modules, "audit", audit)
    exec(PAGE.file("shop.py").replace("shipping-", "audit-"), vars(audit))
    audited = []
    audit.print = lambda line, flush: audited.append(line)
    if await is_refused_as_too_old(rabbit, audit.app):
        return
    output = tmp_path / "output"
    placed = []

    def shipped():
        lines = re.findall(r"replica (\d) ships order (\d+) of (\w+)\n", output.read_text())
        return [(int(replica), int(order), customer) for replica, order, customer in lines]

    async def start(replica):
        command = [Path(sys.executable).with_name("streamfw"), "run", "shop:app"]
        environment = {**os.environ, "REPLICA": str(replica)}
        with output.open("a") as file:
            process = await asyncio.create_subprocess_exec(
                *command, cwd=tmp_path, env=environment, stdout=file, stderr=file
            )
        stack.push_async_callback(kill, process)
        return process

    async def kill(process):
        if process.returncode is None:
            process.kill()
        await process.wait()

    async def traffic():
        while not enough.is_set():
            orders = range(len(placed), len(placed) + 16)
            await asyncio.gather(*(audit.place(order, f"customer{order % 16}") for order in orders))
            placed.extend(orders)

    async def until_shared_by(*replicas):
        since = len(placed)

        def is_shared():
            owners = {customer: replica for replica, order, customer in shipped() if order > since}
            return sorted(owners.values()) == sorted(replicas * (16 // len(replicas)))

        await eventually(is_shared)

    enough = asyncio.Event()
    async with AsyncExitStack() as stack, audit.app.running():
        first = await start(0)
        await eventually(lambda: "shop runs with" in output.read_text())
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(traffic())
            second = await start(1)
            await until_shared_by(0, 1)
            await kill(first)
            await until_shared_by(1)
            await start(0)
            await until_shared_by(0, 1)
            second.terminate()
            await second.wait()
            await start(1)
            await until_shared_by(0, 1)
            enough.set()
        await eventually(lambda: {order for _, order, _ in shipped()} == set(placed))
        await eventually(lambda: len(audited) == len(placed))

    by_customer = defaultdict(list)
    for _, order, customer in shipped():
        by_customer[customer].append(order)
    for orders in by_customer.values():
        assert list(dict.fromkeys(orders)) == sorted(set(orders))
    print(f"{len(placed)} orders, {len(shipped()) - len(placed)} repeated")

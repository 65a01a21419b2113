"""CPU per test of an app, beside FastStream's test brokers: ``python -m benchmarks.app_tests [SUBSCRIBERS ..]``.

A test starts the app in memory, publishes one message, checks that its handler has run, and stops the app. The app is
either declared anew in each test, or declared once, as at the level of a module. No side uses a server.
"""

import asyncio
import gc
import statistics
import sys
import time
from collections.abc import Awaitable, Callable
from functools import partial

from faststream.kafka import KafkaBroker, TestKafkaBroker
from faststream.rabbit import RabbitBroker, TestRabbitBroker
from pydantic import BaseModel

from streamfw import App, subscriber
from streamfw.testing import SyncTestApp, TestApp

SIZES = (1, 10, 200, 1000)
MIN_ROUNDS = 5
SUBSCRIBERS_PER_SIZE = 300  # small apps get more rounds, until so many subscribers have been tested


class Order(BaseModel):
    """The payload."""

    id: int
    item: str


ORDER = Order(id=1, item="tea")
handled: list[Order] = []


def new_handler(number: int) -> Callable[[Order], Awaitable[None]]:
    """Return a handler with a name of its own."""

    async def handle(order: Order) -> None:
        handled.append(order)

    handle.__name__ = f"handle_{number}"
    handle.__qualname__ = handle.__name__
    return handle


def new_app(size: int) -> App:
    """Declare an app of streamfw."""
    return App(*(subscriber(f"orders-{number}")(new_handler(number)) for number in range(size)), name="shop")


def new_broker[B: (KafkaBroker, RabbitBroker)](broker_class: type[B], size: int) -> B:
    """Declare the same app in FastStream."""
    broker = broker_class(logger=None)
    for number in range(size):
        broker.subscriber(f"orders-{number}")(new_handler(number))
    return broker


async def run_async_test(app: App) -> None:
    """Run one test with `TestApp`."""
    async with TestApp(app) as tb:
        await tb.publish("orders-0", ORDER)
        await tb.settle()


def run_blocking_test(app: App) -> None:
    """Run one test with `SyncTestApp`."""
    with SyncTestApp(app) as tb:
        tb.publish("orders-0", ORDER)
        tb.settle()


async def run_kafka_test(broker: KafkaBroker) -> None:
    """Run one test with FastStream's stand-in for Kafka."""
    async with TestKafkaBroker(broker):
        await broker.publish(ORDER, "orders-0")


async def run_rabbit_test(broker: RabbitBroker) -> None:
    """Run one test with FastStream's stand-in for RabbitMQ."""
    async with TestRabbitBroker(broker):
        await broker.publish(ORDER, "orders-0")


def cpu_per_test[A](declare: Callable[[int], A], run_test: Callable[[A], None], size: int, is_reused: bool) -> float:
    """Return the median of the tests after the first, in milliseconds."""
    shared = declare(size)
    run_test(shared)
    gc.collect()  # the garbage of the previous side
    rounds = []
    for _ in range(max(MIN_ROUNDS, SUBSCRIBERS_PER_SIZE // size)):
        handled.clear()
        began = time.process_time()
        run_test(shared if is_reused else declare(size))
        rounds.append((time.process_time() - began) * 1e3)
        assert handled == [ORDER]
    return statistics.median(rounds)


def main(*sizes: str) -> None:
    """Print a line for each size and each way to declare the app. Each async test has its own loop, as in pytest."""
    for size in map(int, sizes or SIZES):
        for is_reused in (False, True):
            measure = partial(cpu_per_test, size=size, is_reused=is_reused)
            figures = {
                "TestApp": measure(new_app, lambda app: asyncio.run(run_async_test(app))),
                "SyncTestApp": measure(new_app, run_blocking_test),
                "TestKafkaBroker": measure(
                    partial(new_broker, KafkaBroker), lambda broker: asyncio.run(run_kafka_test(broker))
                ),
                "TestRabbitBroker": measure(
                    partial(new_broker, RabbitBroker), lambda broker: asyncio.run(run_rabbit_test(broker))
                ),
            }
            sides = ", ".join(f"{side} {milliseconds:.1f} ms" for side, milliseconds in figures.items())
            print(f"{size} subscribers, {'one app' if is_reused else 'an app per test'}: {sides}")


if __name__ == "__main__":
    main(*sys.argv[1:])

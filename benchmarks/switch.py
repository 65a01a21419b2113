"""The CPU time that a case of a switch adds to a plain handler with a header: ``python -m benchmarks.switch``.

Both empty the memory broker, in alternating rounds. The goal for a case by header is at most 2 µs more.
"""

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Annotated

from benchmarks.common.apps import all_settled
from benchmarks.common.jobs import Order, noop
from benchmarks.counts import fill, stop_the_clock
from benchmarks.harness.stats import median
from streamfw import App, Drop, Header, Router, Switch
from streamfw.memory.broker import MemoryBroker
from streamfw.vocabulary.cases import By

ROWS = 50_000
ROUNDS = 7


def plain() -> Router:
    """Return a handler that takes the header."""
    router = Router()

    @router.subscriber("orders", prefetch=100)
    async def with_header(order: Order, tenant: Annotated[str, Header("tenant")]) -> None: ...

    return router


def switch(by: By, other_cases: int = 10) -> Router:
    """Return a switch whose last case gets all messages. Their bodies have no field for the type."""
    orders = Switch("orders", by=by, otherwise=Drop, prefetch=100)
    for number in range(other_cases):
        orders.case(f"other-{number}")(noop)
    orders.case(None if isinstance(by, str) else "acme")(noop)
    return orders


CASES: dict[str, Callable[[], Router]] = {
    "plain": plain,
    "by header": partial(switch, Header("tenant")),
    "by function": partial(switch, lambda message: message.headers["tenant"]),
    "by field": partial(switch, "type"),
}


async def consume(subscriber: Callable[[], Router], count: int, measured: AbstractContextManager[object]) -> None:
    """Handle `count` messages within `measured`."""
    broker = MemoryBroker()
    async with broker.connect():
        await fill(broker, count)
        app = App(subscriber(), name="default", brokers={"default": broker})
        stop_the_clock(app)
        with measured:
            async with app.running():
                await all_settled(app, count)


@contextmanager
def _timed(microseconds: list[float]) -> Iterator[None]:
    began = time.process_time()
    yield
    microseconds.append((time.process_time() - began) * 1e6 / ROWS)


def main() -> None:
    """Print the median of each case."""
    times: dict[str, list[float]] = {name: [] for name in CASES}
    for _ in range(ROUNDS):
        for name, subscriber in CASES.items():
            asyncio.run(consume(subscriber, ROWS, _timed(times[name])))
    for name, found in times.items():
        print(f"{name:12} {median(found):6.2f} µs per message ({median(found) - median(times['plain']):+.2f})")


if __name__ == "__main__":
    main()

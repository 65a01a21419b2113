"""The cost of a template's subscriptions: ``python -m benchmarks.tenants postgres|kafka|rabbit [--visits N]``.

Prints the CPU time and the connections of an idle process with 1, 10 and 100 tenants. Each has had one message. The
handler has 8 workers, an order by key, and a transaction in Postgres, which is the store beside the other brokers.
With ``--visits``, prints what stays in the process after that many tenants have come and gone.
"""

import argparse
import asyncio
import gc
import os
import time
from collections import defaultdict
from collections.abc import Mapping

import psutil

from benchmarks.scenarios.transports.servers import Servers
from streamfw import App, Subscribed, Template
from tests.services.rabbit import Vhosts

SETTLING = 5.0  # seconds before a measurement
SECONDS = 15.0
TOGETHER = 10  # tenants that come at the same time


class Shop:
    """An app with one template."""

    def __init__(self, brokers: Mapping[str, str]) -> None:
        self.app = App(name="shop", brokers=brokers, store="db" if "db" in brokers else None)
        self._handled = defaultdict[int, asyncio.Event](asyncio.Event)

        @self.app.subscriber(Template("orders.{tenant}"), transactional=True, ordered_by="key", workers=8)
        async def ship(order: int, tenant: int) -> None:
            self._handled[tenant].set()

    async def _add(self, tenant: int) -> Subscribed:
        subscribed = await self.app.subscribe("ship", tenant=tenant)
        await self.app.publish(f"orders.{tenant}", 1, key=1)
        await self._handled[tenant].wait()
        del self._handled[tenant]
        return subscribed

    async def serve(self, tenants: range, stay: bool) -> None:
        """Subscribe each tenant, and handle one message of it."""
        for first in range(0, len(tenants), TOGETHER):
            added = await asyncio.gather(*map(self._add, tenants[first : first + TOGETHER]))
            if not stay:
                await asyncio.gather(*(one.close() for one in added))
        await asyncio.sleep(SETTLING)


def _connections() -> int:
    return sum(one.status == psutil.CONN_ESTABLISHED for one in psutil.Process().net_connections("tcp"))


async def measure_idle(shop: Shop) -> None:
    """Print one line for each number of tenants."""
    foreign = _connections()
    async with shop.app.running():
        for tenants in (range(1), range(1, 10), range(10, 100)):
            await shop.serve(tenants, stay=True)
            began = time.process_time()
            await asyncio.sleep(SECONDS)
            share = (time.process_time() - began) / SECONDS
            cost = f"{share:.1%} of a core, {_connections() - foreign} connections"
            print(f"{tenants.stop} tenants: {cost} (load of the machine: {os.getloadavg()[0]:.1f})", flush=True)


async def measure_visits(shop: Shop, visits: int) -> None:
    """Print one line after the first visits, which fill the pools, and one after the others."""
    foreign = _connections()
    first = 2 * TOGETHER
    async with shop.app.running():
        for tenants in (range(first), range(first, first + visits)):
            await shop.serve(tenants, stay=False)
            gc.collect()
            memory = f"{len(gc.get_objects())} objects, {psutil.Process().memory_info().rss / 2**20:.0f} MiB"
            left = f"{len(asyncio.all_tasks())} tasks, {_connections() - foreign} connections, {memory}"
            print(f"after {tenants.stop} tenants: {left}", flush=True)


def main() -> None:
    """Start the servers, and measure."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("broker", choices=["postgres", "kafka", "rabbit"])
    parser.add_argument("--visits", type=int, metavar="N")
    options = parser.parse_args()
    with Servers({}) as servers:
        database = servers.databases.create(migrated=True).dsn
        brokers = {"default": database}
        if options.broker == "kafka":
            brokers = {"default": f"{servers.kafka.facts.url}?create_topics=true&partitions=1", "db": database}
        elif options.broker == "rabbit":
            brokers = {"default": Vhosts(servers.rabbit.facts, "tenants").create().url, "db": database}
        shop = Shop(brokers)
        asyncio.run(measure_visits(shop, options.visits) if options.visits else measure_idle(shop))


if __name__ == "__main__":
    main()

"""CPU of 200 idle subscribers and of their server: ``python -m benchmarks.idle redis`` or ``nats``."""

import asyncio
import os
import sys
import time
from typing import Any

from benchmarks.harness.proc import tree_cpu
from streamfw import App, subscriber
from tests.services import nats, redis
from tests.services._homes import run_directory

SUBSCRIBERS = 200
WARM_UP_SECONDS = 5
SECONDS = 20


def idle_subscriber(name: str) -> Any:
    async def handle(order: int) -> None: ...

    handle.__name__ = name
    handle.__qualname__ = name
    return subscriber(name)(handle)


async def measure(url: str, server_pid: int) -> str:
    """Return a line with the share of a core that the app and the server use."""
    subscribers = [idle_subscriber(f"orders{number}") for number in range(SUBSCRIBERS)]
    async with App(*subscribers, name="shop", broker=url).running():
        await asyncio.sleep(WARM_UP_SECONDS)
        app_before = time.process_time()
        server_before = tree_cpu(server_pid)
        await asyncio.sleep(SECONDS)
        app = (time.process_time() - app_before) / SECONDS
        server = (tree_cpu(server_pid) - server_before) / SECONDS
    return f"{SUBSCRIBERS} idle subscribers: app {app:.1%} of a core, server {server:.1%}, together {app + server:.1%}"


def main(broker: str) -> None:
    """Start a server, and print the figures."""
    directory = run_directory(f"command-{os.getpid()}")
    with {"redis": redis, "nats": nats}[broker].own(directory) as server:
        assert server.process is not None
        print(asyncio.run(measure(server.url, server.process.pid)))


if __name__ == "__main__":
    main(*sys.argv[1:])

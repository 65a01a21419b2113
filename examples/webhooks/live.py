"""The demo with its dashboard: webhooks arrive in waves until Ctrl-C, and no worker is killed."""

import asyncio
import itertools
import math
import os
import secrets
import socket
from contextlib import ExitStack
from typing import Final

import uvicorn
from rich.console import Console

from streamfw import App
from streamfw.dashboard import Dashboard

from .demo import DemoFailed, Running, running_on
from .traffic import Webhook, load, publish

__all__ = ["live"]

PORT: Final = 8090
WAVE: Final = 40  # seconds from one peak of the traffic to the next


async def live(broker: str, shared: bool, console: Console) -> None:
    """Run until it is cancelled. Raises `DemoFailed` when a worker ends."""
    description = App(brokers={"default": broker}).build().brokers["default"].describe()
    # The demo's workers and its dashboard share a token of their own, which may be printed.
    token = secrets.token_urlsafe(24)
    os.environ["STREAMFW_HTTP_TOKEN"] = token
    ports = free_ports(2)
    async with running_on(broker, description, shared, ports) as running:
        from .service import app  # reads the environment

        processes = [str(port) for port in ports if running.workers]
        dashboard = await asyncio.to_thread(Dashboard, app, processes=processes, late=10)  # compiles its templates
        with listening() as listener:
            config = uvicorn.Config(dashboard, log_config=None, ws="none", timeout_graceful_shutdown=1)
            server = uvicorn.Server(config)
            link = f"http://127.0.0.1:{listener.getsockname()[1]}/login?token={token}"
            console.print(f"The dashboard is at {link} until Ctrl-C.", soft_wrap=True)
            serving = asyncio.create_task(server.serve([listener]))
            try:
                await traffic(running, serving)
            finally:
                server.should_exit = True
                await serving


async def traffic(running: Running, serving: asyncio.Task[None]) -> None:
    """Publish GitHub's examples and the truncated body again and again, while the dashboard is served."""
    webhooks = (
        Webhook(f"{number:07}", one.owner, one.body) for number, one in enumerate(itertools.cycle(load(rounds=1)))
    )
    for second in itertools.count():
        burst = 400 if second % WAVE == WAVE // 4 else 0
        count = burst + round(25 + 20 * math.sin(2 * math.pi * second / WAVE))
        await publish(running.publisher, running.name, list(itertools.islice(webhooks, count)))
        if (await asyncio.wait([serving], timeout=1))[0]:
            return
        if running.workers is not None and (words := running.workers.failed()):
            raise DemoFailed(words)


def listening() -> socket.socket:
    """Listen at the dashboard's usual port, or at any other if that is taken."""
    try:
        return socket.create_server(("127.0.0.1", PORT))
    except OSError:
        return socket.create_server(("127.0.0.1", 0))


def free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]

"""The manual's web application takes orders through an outage of its broker, and through a restart in that outage."""

import os
import sqlite3
import sys
from asyncio import to_thread, wait_for
from asyncio.subprocess import STDOUT, create_subprocess_exec
from contextlib import asynccontextmanager, closing
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import pytest

from tests.helpers import eventually
from tests.services.proxy import Proxy

from .blocks import ROOT, Page
from .test_docs import empty_directory  # noqa: F401
from .test_examples import URL, free_port

pytestmark = [pytest.mark.timeout(280), pytest.mark.usefixtures("empty_directory")]
ROUTES = ("/health/live", "/health/ready", "/health")
LOG = Path("log")


@asynccontextmanager
async def web_process(broker):
    port = free_port()
    command = [sys.executable, "-m", "uvicorn", "web:api", "--port", str(port)]
    with LOG.open("ab") as log:  # noqa: ASYNC230
        environ = {**os.environ, "PYTHONPATH": str(ROOT), URL: broker}
        environ["STREAMFW_DRAIN_TIMEOUT"] = "1"  # in the outage, a drain may wait for the broker until this timeout
        process = await create_subprocess_exec(*command, env=environ, stdout=log, stderr=STDOUT)
    try:
        async with httpx.AsyncClient(base_url=f"http://127.0.0.1:{port}", timeout=60, trust_env=False) as client:
            yield client
    finally:
        process.terminate()
        try:
            await wait_for(process.wait(), 90)
        except TimeoutError:  # uvicorn ignores the signal while it starts
            process.kill()
            raise


async def answers(client, *expected):
    """Wait until the routes have these codes. A web process that serves stays alive and ready all the time."""

    async def has_them():
        try:
            codes = tuple([(await client.get(route)).status_code for route in ROUTES])
        except httpx.TransportError:
            return False
        assert codes[:2] == (200, 200), LOG.read_text()
        return codes == expected

    await eventually(has_them, 120)


async def order(client, item):
    assert (await client.post(f"/orders/{item}")).status_code == 202, LOG.read_text()


def shipped():
    return {line.removeprefix("shipped ") for line in LOG.read_text().splitlines() if line.startswith("shipped ")}


async def follow_the_page(url, take_away, bring_back):
    Page(ROOT / "docs/how-to/fastapi.md").write(Path())
    with closing(sqlite3.connect("shop.db")) as file:
        file.execute("create table sale (item text)")
    async with web_process(url) as client:
        await answers(client, 200, 200, 200)
        await order(client, "before")
        await eventually(lambda: "before" in shipped(), 120)
        await take_away()
        await order(client, "in-the-outage")
        await answers(client, 200, 200, 503)
    async with web_process(url) as client:
        await answers(client, 200, 200, 503)
        await order(client, "after-the-restart")
        assert shipped() == {"before"}
        await bring_back()
        await eventually(lambda: shipped() == {"before", "in-the-outage", "after-the-restart"}, 120)
        await answers(client, 200, 200, 200)


async def behind_a_proxy(url):
    address = urlsplit(url)
    async with Proxy.to_tcp(address.hostname, address.port) as proxy:

        async def take_away():
            await proxy.refuse()
            proxy.cut()

        await follow_the_page(url.replace(f":{address.port}", f":{proxy.port}"), take_away, proxy.listen)


@pytest.mark.redis
async def test_on_redis(own_redis):
    await behind_a_proxy(own_redis.url)


@pytest.mark.nats
async def test_on_nats(own_nats):
    await behind_a_proxy(own_nats.url)


@pytest.mark.long
@pytest.mark.rabbit
async def test_on_rabbitmq(rabbit):
    await behind_a_proxy(rabbit.url)


@pytest.mark.long
@pytest.mark.kafka
async def test_on_kafka(own_kafka):
    url = f"{own_kafka.facts.url}?create_topics=true&session_timeout=6"  # the first process cannot leave its group
    await follow_the_page(url, lambda: to_thread(own_kafka.stop), lambda: to_thread(own_kafka.start))

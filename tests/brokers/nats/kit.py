"""Helpers for the tests of NatsBroker."""

import json
from contextlib import asynccontextmanager

import nats

from streamfw import App
from streamfw.broker import Subscription
from streamfw.testing.conformance import Member
from streamfw.testing.conformance._kit import bodies, outgoing
from streamfw_nats import NatsBroker
from tests.helpers import PATIENCE, eventually
from tests.services.nats import USER

__all__ = [
    "GROUP",
    "STREAM",
    "Storage",
    "app_of",
    "bodies",
    "broker_of",
    "existing",
    "has_counted",
    "limit_account",
    "member_of",
    "other_client",
    "outgoing",
]

STREAM, GROUP = "streamfw-orders", "orders==default"  # of the name "orders"


def broker_of(server, **options):
    """Return a broker for a server or a URL, whose leases and timeouts no load can end."""
    patient = {"lease": 600, "command_timeout": 60, "connect_timeout": 60}
    return NatsBroker(getattr(server, "url", server), **(patient | options))


def app_of(server, *handlers, **options):
    return App(*handlers, name="shop", broker=broker_of(server, **options))


@asynccontextmanager
async def member_of(broker, name="orders", group="default", **options):
    async with broker.connect() as connection:
        subscription = Subscription(getattr(name, "name", name), group, workers=100, **options)
        subscription.source = None if isinstance(name, str) else name
        member = Member(connection, await connection.open(subscription), PATIENCE)
        member.subscription = subscription
        try:
            yield member
        finally:
            await member.close()


@asynccontextmanager
async def other_client(server):
    client = await nats.connect(
        f"nats://127.0.0.1:{server.port}", user=USER, password=server.password, connect_timeout=60
    )
    try:
        yield client
    finally:
        await client.close()


async def has_counted(server, stream, consumer, count):
    """Wait until a consumer has this many new messages. The server confirms a publish before it tells consumers."""
    await eventually(lambda: server.api(f"CONSUMER.INFO.{stream}.{consumer}")["num_pending"] == count)


def existing(server, stream=None, **consumer):
    """Create the stream SHOP for ``orders.*`` and its consumer `billing`, as another team would."""
    config = {"durable_name": "billing", "ack_policy": "explicit", "ack_wait": 600 * 10**9, **consumer}
    for answer in (
        server.api("STREAM.CREATE.SHOP", {"name": "SHOP", "subjects": ["orders.*"], **(stream or {})}),
        server.api("CONSUMER.DURABLE.CREATE.SHOP.billing", {"stream_name": "SHOP", "config": config}),
    ):
        assert "error" not in answer, json.dumps(answer)


def limit_account(server, **limits):
    """Restart an empty server, with its user in an account that has these limits of JetStream."""
    account = {"users": [{"user": USER, "password": server.password}], "jetstream": limits}
    server.settings |= {"authorization": {"timeout": 120}, "accounts": {"SHOP": account}}
    server.stop()
    server.start()


class Storage:
    """Limits the storage of an empty server, or of its account. A neighbour's stream uses it up on demand."""

    def __init__(self, server, of_account):
        self._server = server
        self.url = server.url
        if of_account:
            limit_account(server, max_file=1_000_000)
        else:
            server.settings["jetstream"] = {"store_dir": str(server.home / "data"), "max_file_store": 1_000_000}
            server.stop()
            server.start()
        server.api("STREAM.CREATE.N", {"name": "N", "subjects": ["n"]})

    async def fill(self):
        async with other_client(self._server) as client:
            for size in (900_000, 30_000, 1000, 0):
                while b"error" not in (await client.request("n", bytes(size), timeout=60)).data:
                    pass

    async def free(self):
        self._server.api("STREAM.PURGE.N")

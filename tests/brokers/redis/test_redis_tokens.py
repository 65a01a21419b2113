"""A new password reaches the open connections. Azure closes each one whose token has expired."""

import asyncio
import re
from types import SimpleNamespace

import pytest

from streamfw.broker import Subscription
from streamfw.contracts.supervisor import supervisor_of
from streamfw.testing.conformance._kit import bodies, numbered, outgoing
from streamfw_redis import Channel
from tests.helpers import eventually
from tests.services.redis_cluster import own_cluster

from .kit import broker_of, calls, member
from .test_redis_sentinel import sentinel_of


@pytest.fixture(params=["single", "sentinel", pytest.param("cluster", marks=pytest.mark.slow)])
def site(request, own_redis, services_directory):
    """A primary, and its URL for the user "shop"."""
    if request.param == "single":
        yield SimpleNamespace(primary=own_redis, url=f"redis://shop@127.0.0.1:{own_redis.port}")
    elif request.param == "sentinel":
        with sentinel_of(own_redis, services_directory) as sentinel:
            url = f"redis+sentinel://shop@127.0.0.1:{sentinel.port}/shop?sentinel_password={sentinel.password}"
            yield SimpleNamespace(primary=own_redis, url=url)
    else:
        with own_cluster(services_directory, shards=1) as cluster:
            primary = cluster.primary()
            yield SimpleNamespace(primary=primary, url=f"redis+cluster://shop@127.0.0.1:{primary.port}")


def accept_only(client, token):
    client.execute_command(f"ACL SETUSER shop on resetpass >{token} ~* &* +@all")


def connections(client):
    """Return the flags of the user's connections, by their port."""
    return {one["addr"].split(":")[1]: one["flags"] for one in client.client_list() if one["user"] == "shop"}


def until_each_logs_in(monitor, ports):
    while ports:
        seen = monitor.next_command()
        if seen["command"].startswith("AUTH"):
            ports.discard(seen["client_port"])


@pytest.mark.sampled
async def test_shared_blocked_and_subscribed_connections_log_in_again(site, monkeypatch, caplog):
    monkeypatch.setattr("streamfw_redis.consume.watcher._BLOCK_SECONDS", 600)
    token = "first"
    broker = broker_of(site, password=lambda: token, password_refresh=0.1, poll=600)
    with site.primary.client() as client:
        accept_only(client, token)
        async with broker.connect() as connection:
            stream = await connection.open(Subscription("orders"))
            channel = await connection.open(Subscription("prices", source=Channel("prices")))
            fetches = asyncio.gather(stream.fetch(1, 1000), channel.fetch(1, 1000))
            await eventually(lambda: set(connections(client).values()) == {"N", "b", "P"})
            ports = set(connections(client))

            for token in ("second", "third"):
                client.execute_command(f"ACL SETUSER shop >{token}")
                with client.monitor() as monitor:
                    await asyncio.to_thread(until_each_logs_in, monitor, set(ports))

            assert await connection.publish([outgoing("orders", b"1"), outgoing("prices", b"2")]) == [None, None]
            assert list(map(bodies, await fetches)) == [[b"1"], [b"2"]]
            assert ports <= set(connections(client))
    assert "renewing" not in caplog.text


async def test_a_busy_channel_misses_nothing_while_a_token_is_refused_and_then_accepted(own_redis, client, caplog):
    caplog.set_level("INFO")
    token = "first"
    accept_only(client, token)
    site = SimpleNamespace(url=f"redis://shop@127.0.0.1:{own_redis.port}")
    settings = {"password": lambda: token, "password_refresh": 0.1}
    async with member(site, settings=settings, name="prices", source=Channel("prices")) as listener:
        count = 2  # the shared connection and the channel's
        await listener.send("prices", *numbered(1000))
        await eventually(listener.source._is_full)
        await listener.send("prices", *numbered(1000, 1000))  # these lie before the answer to AUTH
        token = "too-early"
        await eventually(lambda: listener.source._socket.pending)
        assert bodies(await listener.take(2000)) == numbered(2000)

        await eventually(lambda: len(re.findall(r"secret .* refuses the login.*failure 1\)", caplog.text)) == count)
        accept_only(client, token)
        await eventually(lambda: len(re.findall("secret .* works again", caplog.text)) == count)
    assert token not in caplog.text


async def test_an_unchanged_password_is_not_sent_and_a_lost_connection_leaves_no_task(own_redis, client):
    reads = []

    async def password():
        reads.append(None)
        return own_redis.password

    site = SimpleNamespace(url=f"redis://127.0.0.1:{own_redis.port}")
    async with broker_of(site, password=password, password_refresh=0.1).connect() as connection:
        logins = calls(client)["auth"]
        await eventually(lambda: len(reads) > 3)
        assert calls(client)["auth"] == logins
        client.client_kill_filter(_type="normal")
        await eventually(lambda: not supervisor_of(connection).tasks)

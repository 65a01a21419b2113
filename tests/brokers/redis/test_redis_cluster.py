"""Redis Cluster: URLs, keys, migrations, failovers, and other clients."""

import asyncio
import itertools
import logging
import re
import secrets
import subprocess
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st
from redis.crc import key_slot

from streamfw import App, Retry
from streamfw.broker import Subscription
from streamfw.config.brokers import make_broker
from streamfw.contracts.administration import Removal
from streamfw.errors import Blocked, BrokerRefused, BrokerUnavailable
from streamfw.testing.conformance._kit import numbered, outgoing
from streamfw.util.addresses import same_broker
from streamfw_redis import Channel, RedisBroker
from streamfw_redis.client import Script
from streamfw_redis.layout import SHARED_KEYS
from streamfw_redis.slots import HashSlot, slot_of
from tests.helpers import PATIENCE, eventually
from tests.publish_results import results_of
from tests.services._homes import free_port
from tests.services.redis_cluster import own_cluster

from .kit import broker_of, member

pytestmark = pytest.mark.xdist_group("redis-cluster")


@pytest.fixture(scope="module")
def cluster(services_directory):
    with own_cluster(services_directory) as cluster:
        yield cluster


@pytest.fixture
def tag():
    return f"shop{secrets.token_hex(4)}"


def refusals(cluster, *codes):
    """Count the commands that the nodes have refused with these errors."""
    stats = b"".join(cluster.ask_all("INFO", "errorstats")).decode()
    return sum(map(int, re.findall(rf"errorstat_(?:{'|'.join(codes)}):count=(\d+)", stats)))


async def until_refused(cluster):
    before = refusals(cluster, "TRYAGAIN", "ASK")
    await eventually(lambda: refusals(cluster, "TRYAGAIN", "ASK") > before)


@pytest.mark.long
@given(st.lists(st.text("{}a:", max_size=5).map(str.encode), unique=True))
def test_keys_lie_in_one_slot_and_differ(names):
    slot = HashSlot("a")
    keys = [slot.key(key) for name in names for key in (name, b"streamfw:later:" + name)]
    assert all(key_slot(key) == slot.number for key in keys)
    assert len(set(keys)) == len(keys)
    assert list(map(slot_of, names)) == list(map(key_slot, names))


def test_an_address_is_a_cluster_and_a_tag():
    urls = ("redis+cluster://a,b", "rediss+cluster://:s3cret@b/0?hash_tag=default", "redis+cluster://b?hash_tag=shop")
    one, same, other = (make_broker("brokers.default", url).address() for url in urls)
    assert (same_broker(one, same), same_broker(one, other)) == (True, False)


def test_a_description_names_the_tag():
    url = "redis+cluster://:s3cret@a,b"
    brokers = RedisBroker(url), RedisBroker(f"{url}?lease=5&hash_tag=shop"), RedisBroker(url, hash_tag="a&b")
    assert [one.describe() for one in brokers] == [
        f"redis+cluster://@a,b?hash_tag={tag}" for tag in ("default", "shop", "a%26b")
    ]


async def test_a_url_of_the_wrong_kind_names_the_right_one(cluster, own_redis):
    for url, says in (
        (cluster.nodes[0].url, "write redis+cluster://"),
        (f"{cluster.nodes[0].url}/1", "write redis+cluster://"),
        (own_redis.url.replace("redis://", "redis+cluster://"), "write redis://"),
        (cluster.url.replace(cluster.password, "s3cret"), "refuses the login"),
    ):
        with pytest.raises(BrokerRefused, match=re.escape(says)) as error:
            async with RedisBroker(url).connect():
                pass
        assert "s3cret" not in str(error.value)


async def test_one_running_node_of_the_url_is_enough(cluster, tag):
    down = f"redis+cluster://:{cluster.password}@127.0.0.1:{free_port()}"
    with pytest.raises(BrokerUnavailable, match=r"no node of the cluster .* cannot be reached"):
        async with RedisBroker(down).connect():
            pass
    url = f"{down},127.0.0.1:{cluster.other_primaries(tag)[0].port}?hash_tag={tag}"
    async with RedisBroker(url).connect() as connection:
        assert await connection.publish([outgoing("orders")]) == [None]
    assert f"streamfw:{{{tag}}}:orders".encode() in cluster.keys(cluster.primary(tag), tag)


async def test_a_password_that_cannot_be_read_any_more_is_reported(cluster, tmp_path):
    (file := tmp_path / "password").write_text(cluster.password)
    url = f"redis+cluster://127.0.0.1:{cluster.primary().port}"
    async with RedisBroker(url, password_file=str(file), connect_timeout=600).connect() as connection:
        file.unlink()
        with pytest.raises(BrokerUnavailable):
            await connection._client.connect()
        assert "password_file" in connection.locked_out()


@pytest.mark.parametrize("name", ["orders", "{other}orders"])
async def test_a_service_with_the_documented_permissions(cluster, name):
    page = (Path(__file__).parents[3] / "docs/brokers/redis.md").read_text()
    rule = re.findall(r"^ACL SETUSER .*", page, re.M)[1].replace("orders", name)
    for command in (("FLUSHALL",), ("ACL", "DELUSER", "shop"), rule.split()):
        cluster.ask_all(*command)
    url = cluster.url.replace(f":{cluster.password}@", "shop:PASSWORD@")
    app = App(name="shop", broker=RedisBroker(url, hash_tag="shop", poll=0.05, command_timeout=PATIENCE))
    seen = []

    @app.subscriber(name, attempts=2)
    async def ship(number: int):
        seen.append(number)
        return Retry(0.01) if number else "done"

    @app.subscriber(Channel("prices"))
    async def note(number: int):
        seen.append(number)

    async with app.running():
        assert await app.request(name, 0, str, timeout=PATIENCE) == "done"
        await app.publish(name, 1, delay=0.01)
        await app.publish("prices", 2)
        letters = await app.connection().dead_letters(f"{name}.dead")
        await eventually(letters.list)
        await eventually(lambda: sorted(seen) == [0, 1, 1, 2])
        assert {one.name for one in await app.connection().queues()} == {name, f"{name}.dead", "prices"}
        assert await letters.requeue() == 1
        (letter,) = await eventually(letters.list)
        assert await letters.purge([letter.message_id]) == 1
    assert not [key for key in cluster.keys(cluster.primary("shop"), "shop") if b"streamfw.reply" in key]


async def test_tags_keep_services_apart_and_a_purge_finds_everything(cluster, tag):
    subscription = Subscription("orders", "billing")
    async with (
        broker_of(cluster, hash_tag=tag).connect() as ours,
        broker_of(cluster, hash_tag=f"{tag}-2").connect() as theirs,
    ):
        for connection in (ours, theirs):
            await connection.create_group(subscription, ())
            assert await connection.publish([outgoing("orders"), outgoing("orders", delay=600)]) == [None, None]
        assert len(await ours.peek(subscription)) == 2
        async for _ in ours.remove(subscription, Removal()):
            pass
        counts = [(one.waiting, one.delayed) for connection in (ours, theirs) for one in await connection.queues()]
        assert counts == [(0, 0), (1, 1)]


@pytest.mark.parametrize("form", ["%s", "app:{%s}:orders"])
async def test_a_stream_of_another_client_is_shared_by_its_tag(cluster, tag, form):
    name = form % tag
    with cluster.client() as client:
        client.xadd(name, {"body": "theirs"})
        async with broker_of(cluster, connect_timeout=600).connect() as with_another_tag:
            assert await with_another_tag.publish([outgoing(name)]) == [None]
        async with member(cluster, name=name, settings={"hash_tag": tag, "trim": False}) as one:
            await one.send(name, b"ours")
            assert [delivery.body for delivery in await one.take(2)] == [b"theirs", b"ours"]
        assert [fields[b"body"] for _, fields in client.xrange(name)] == [b"theirs", b"ours"]


async def test_commands_wait_at_each_step_of_a_migration_and_run_once(cluster, tag):
    async with member(cluster, settings={"hash_tag": tag}, ordered_by="key") as one:
        await one.send("orders", b"held", key="k")
        held = await one.take(1)
        steps = cluster.migration(tag)
        next(steps)
        sending = asyncio.create_task(one.send("orders", *numbered(3), key="k"))
        settling = asyncio.create_task(one.acknowledge(held))
        await until_refused(cluster)
        while await asyncio.to_thread(next, steps, False):
            await until_refused(cluster)
            assert not sending.done()
        await asyncio.gather(sending, settling)
        taken = await one.take(3)
        assert [(delivery.body, delivery.attempt) for delivery in taken] == [(body, 1) for body in numbered(3)]
        await one.acknowledge(taken)
        (status,) = await one.connection.queues()
        assert (status.waiting, status.in_work) == (0, 0)


async def test_a_migration_stops_no_script_half_done(cluster, tag):
    script = Script("call('DEL', KEYS[1]); return call('INCR', KEYS[1])")
    async with broker_of(cluster, hash_tag=tag).connect() as connection:
        client = connection._client
        for key in (b"counter", *SHARED_KEYS):
            await client.call("SET", client.key(key), 7)
        steps = cluster.migration(tag)
        next(steps)
        running = asyncio.create_task(client.run(script, (b"counter",)))
        await until_refused(cluster)
        await asyncio.to_thread(list, steps)
        assert await running == 1


async def test_a_migration_that_does_not_end_blocks_with_the_remedy(cluster, tag, monkeypatch):
    async with broker_of(cluster, hash_tag=tag).connect() as connection:
        steps = cluster.migration(tag)
        next(steps)
        with monkeypatch.context() as patch:
            clock = itertools.count(time.monotonic(), PATIENCE)
            patch.setattr("streamfw_redis.client.time", SimpleNamespace(monotonic=lambda: next(clock)))
            (error,) = await connection.publish([outgoing("orders")])
        await asyncio.to_thread(list, steps)
        assert (type(error), "--cluster fix" in str(error)) == (Blocked, True)
        assert await connection.queues() == []


async def test_a_redirection_fails_no_command_that_waits_for_a_connection(cluster, tag, monkeypatch):
    async with broker_of(cluster, hash_tag=tag).connect() as connection:
        client, opened = connection._client, []
        connect = client.connect

        async def connect_during_a_redirection():
            opened.append(socket := await connect())
            if len(opened) == 1:
                asyncio.get_running_loop().call_soon(socket.retire)  # as `Client.ask` does after another's MOVED
            return socket

        monkeypatch.setattr(client, "connect", connect_during_a_redirection)
        await asyncio.to_thread(cluster.move, tag)
        assert await connection.publish([outgoing("orders")]) == [None]
        assert [socket.is_retired for socket in opened] == [True, False]


async def test_an_idle_source_and_a_channel_follow_the_slot(cluster, tag):
    async with (
        member(cluster, settings={"hash_tag": tag, "poll": 600}) as idle,
        member(cluster, name=tag, settings={"hash_tag": tag}, source=Channel(tag)) as listener,
        broker_of(cluster, hash_tag=tag, connect_timeout=600).connect() as publisher,
    ):
        await idle.expect_nothing(0.05)
        await asyncio.to_thread(cluster.move, tag)
        assert await publisher.publish([outgoing("orders"), outgoing(tag, b"ours", kept=False)]) == [None, None]
        await idle.acknowledge(await idle.take(1))
        assert (await listener.take(1))[0].body == b"ours"
        cluster.ask(cluster.other_primaries(tag)[-1], "PUBLISH", tag, "theirs")
        assert (await listener.take(1))[0].body == b"theirs"
        assert {one.name: one.consumers for one in await publisher.queues()}[tag] == 1


async def test_a_publish_waits_while_the_cluster_is_down(cluster, tag):
    async with broker_of(cluster, hash_tag=tag).connect() as connection:
        primary, before = cluster.primary(tag), refusals(cluster, "CLUSTERDOWN")
        slot = key_slot(tag.encode())
        cluster.ask(primary, "CLUSTER", "DELSLOTS", slot)
        publishing = asyncio.create_task(connection.publish([outgoing("orders")]))
        await eventually(lambda: refusals(cluster, "CLUSTERDOWN") > before)
        cluster.ask(primary, "CLUSTER", "ADDSLOTS", slot)
        assert await publishing == [None]
    await asyncio.to_thread(cluster.until_well)


@pytest.mark.long
@pytest.mark.parametrize("fault", ["frozen", pytest.param("killed", marks=pytest.mark.repetition)])
async def test_a_failover_and_the_way_back(services_directory, fault, caplog):
    """The URL names only the primary that fails. No command times out, and no lease ends."""
    caplog.set_level(logging.INFO, "streamfw.redis")
    with own_cluster(services_directory, replicas=3) as cluster:
        old = cluster.primary()
        app = App(name="default", broker=RedisBroker(cluster.url_of(old), poll=0.2, command_timeout=3600, lease=3600))
        seen = []

        @app.subscriber("orders", ordered_by="key")
        async def ship(number: int):
            seen.append(number)

        async def pass_on(number):
            async def accepted():
                return not isinstance(
                    (await results_of(app.publish_many("orders", [number], key_of=lambda _: "k")))[0], Exception
                )

            async def is_finished():
                return number in seen and not any(one.waiting + one.in_work for one in await app.connection().queues())

            await eventually(accepted)
            await eventually(is_finished)

        async with app.running():
            await pass_on(0)
            replica = await asyncio.to_thread(cluster.stop, old, freeze=fault == "frozen")
            passing = asyncio.create_task(pass_on(1))
            await asyncio.to_thread(cluster.fail_over, replica, elected=fault == "killed")
            await passing
            await asyncio.to_thread(cluster.bring_back, old)
            await asyncio.to_thread(cluster.switch_over)
            await pass_on(2)
        assert (seen, cluster.primary()) == ([0, 1, 2], old)
    assert "had not replicated is lost" in caplog.text


@pytest.mark.long
async def test_tls_to_nodes_that_announce_addresses_or_host_names(services_directory, tmp_path):
    cert, key = tmp_path / "cert", tmp_path / "key"  # for a name alone; the nodes also show it to each other as clients
    request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=localhost -addext subjectAltName=DNS:localhost"
    subprocess.run([*request.split(), "-out", cert, "-keyout", key], check=True, capture_output=True)
    tls = {"tls_cert_file": cert, "tls_key_file": key, "tls_ca_cert_file": cert, "tls_auth_clients": "no"}
    with own_cluster(
        services_directory, ca=cert, tls_cluster="yes", cluster_announce_hostname="localhost", **tls
    ) as cluster:
        url = f"rediss+cluster://:{cluster.password}@localhost:{cluster.other_primaries()[0].port}?ca={cert}"
        with pytest.raises(BrokerRefused, match="ssl_check_hostname=false"):
            async with RedisBroker(url.replace("localhost", "127.0.0.1")).connect():
                pass
        for endpoint in ("ip", "hostname", "unknown-endpoint"):
            cluster.ask_all("CONFIG", "SET", "cluster-preferred-endpoint-type", endpoint)
            async with RedisBroker(url).connect() as connection:
                assert await connection.publish([outgoing("orders")]) == [None]

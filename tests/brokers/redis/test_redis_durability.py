"""A server whose settings lose whole streams is refused, unless nothing depends on it."""

import asyncio
import re
import sqlite3
from contextlib import closing

import pytest

from streamfw import App, Broadcast, Template, subscriber
from streamfw.broker import Subscription
from streamfw.errors import Blocked, BrokerRefused, OutcomeUnknown
from streamfw.outbox import Outbox, Tracked
from streamfw.testing.conformance._kit import outgoing
from streamfw_redis import Channel, RedisBroker
from streamfw_redis.client import RedisClient
from tests.features.commands.cli_kit import commands_on
from tests.helpers import eventually
from tests.services import redis

NO_FILE = ("appendonly", "no")
EVICTION = ("maxmemory", "1gb", "maxmemory-policy", "allkeys-lru")


def reader(source, handled, **options):
    @subscriber(source, **options)
    async def ship(number: int) -> None:
        handled.append(number)

    return ship


async def refusal_of(url):
    with pytest.raises(BrokerRefused) as refusal:
        async with App(reader("orders", []), name="shop", broker=url).running():
            pass
    return str(refusal.value)


async def warnings_of(url, *subscriptions):
    async with RedisBroker(url).connect() as connection:
        return [warning.split(":")[0] for warning in await connection.expect(subscriptions)]


@pytest.mark.parametrize("settings", [NO_FILE, EVICTION, NO_FILE + EVICTION])
async def test_the_advice_of_the_refusal_keeps_the_stored_messages(own_redis, client, settings):
    client.config_set(*settings)
    async with RedisBroker(own_redis.url).connect() as command:  # as the commands that move messages
        assert await command.publish([outgoing("orders", b"1")]) == [None]
    advice = await refusal_of(own_redis.url)
    assert "Never restart first" in advice and own_redis.password not in advice
    assert client.xinfo_groups("orders") == []

    for step in re.findall("`(CONFIG [^`]+)`", advice):
        client.execute_command(*step.split())
    handled = []
    async with App(reader("orders", handled), name="shop", broker=own_redis.url).running():
        await eventually(lambda: handled == [1])


async def test_the_url_can_accept_the_loss(own_redis, client):
    client.config_set(*NO_FILE, *EVICTION)
    (option,) = re.findall(r"with --broker add (\w+=\w+)", await refusal_of(own_redis.url))
    handled = []
    async with App(reader("orders", handled), name="shop", broker=f"{own_redis.url}?{option}").running() as app:
        await app.publish("orders", 1)
        await eventually(lambda: handled == [1])


async def test_a_broker_that_the_code_makes_is_told_its_argument(own_redis, client):
    client.config_set(*NO_FILE)
    first_remedy = (await refusal_of(RedisBroker(own_redis.url))).split(". ")[1]
    assert first_remedy.endswith("pass accept_data_loss=True to RedisBroker")


async def test_a_publisher_is_refused_until_the_server_is_mended(own_redis, client, tmp_path):
    client.config_set(*NO_FILE)
    brokers = {"default": own_redis.url, "db": f"sqlite:///{tmp_path}/shop.db"}
    async with App(name="shop", brokers=brokers, outbox=Outbox("db")).running() as app:
        with closing(sqlite3.connect(tmp_path / "shop.db")) as file, file:
            file.execute("begin immediate")
            await app.publish("mails", 1, using=file)
        for delay in (0, 60):
            with pytest.raises(Blocked, match="CONFIG SET appendonly yes"):
                await app.publish("orders", 1, delay=delay)
        assert client.keys() == []
        client.config_set("appendonly", "yes")
        await app.publish("orders", 2)
        await eventually(lambda: client.xlen("mails") == 1)  # the outbox has kept it


def test_the_command_publish_is_refused_like_an_app(own_redis, client, tmp_path, monkeypatch):
    run = commands_on(own_redis.url, tmp_path, monkeypatch, columns=2000, secret=own_redis.password)
    (tmp_path / "lines").write_text("1\n2\n")
    assert run("publish", "orders", "0")[0] == 0
    client.config_set(*NO_FILE)
    for words in (["1"], ["1", "--delay", "60"], ["@lines", "--lines"]):
        code, _, errors = run("publish", "orders", *words)
        assert (code, "CONFIG SET appendonly yes" in errors) == (1, True)
    assert (client.xlen("orders"), client.zcard("streamfw:later:orders")) == (1, 0)
    assert run("publish", "streamfw.broadcast.news", "1")[0] == 0
    assert [run("status")[0], run("peek", "orders")[0], run("purge", "orders", "--yes")[0]] == [0, 0, 0]


async def test_a_restart_that_forgets_the_settings_is_noticed(services_directory, caplog):
    with redis.own(services_directory, appendonly="no") as server, server.client() as client:
        client.config_set("appendonly", "yes")
        async with App(name="shop", broker=server.url).running() as app:
            await app.publish("orders", 0)
            await eventually(lambda: not client.info("persistence")["aof_rewrite_in_progress"])
            server.kill()
            await asyncio.to_thread(server.start)
            with pytest.raises((Blocked, OutcomeUnknown)):  # it may be the one that connects
                await app.publish("orders", 1)
            for _ in range(2):
                with pytest.raises((Blocked, OutcomeUnknown), match="appendonly is off") as refusal:
                    await app.publish("orders", 2)
            assert refusal.type is Blocked
            assert caplog.text.count("refused from now on") == 1
            await app.publish(Broadcast("news"), 3)
            with server.client() as operator:
                operator.config_set("appendonly", "yes")
            await app.publish("orders", 4)


async def test_a_template_is_refused_when_it_subscribes(own_redis, client):
    client.config_set(*NO_FILE)
    template = Template("orders.{tenant}")
    ship = reader(template, [])
    async with App(ship, name="shop", broker=own_redis.url).running() as app:
        with pytest.raises(BrokerRefused, match="appendonly is off"):
            await app.subscribe(ship, tenant="acme")


async def test_tracked_names_channels_and_broadcasts_pass(own_redis, client, tmp_path):
    client.config_set(*NO_FILE, *EVICTION)
    brokers = {"default": own_redis.url, "db": f"sqlite:///{tmp_path}/shop.db"}
    handled = []
    readers = (
        reader("orders", handled, middleware=[Tracked("db")], dead_letter=None),
        reader(Channel("prices"), handled),
        reader(Broadcast("news"), handled),
    )
    publisher = App(name="till", brokers=brokers, publish_middleware=[Tracked("db", ["orders"])])
    async with App(*readers, name="shop", brokers=brokers).running(), publisher.running():
        for number, name in enumerate(("orders", "prices", Broadcast("news"))):
            await publisher.publish(name, number)
        await eventually(lambda: sorted(handled) == [0, 1, 2])
        with pytest.raises(Blocked):
            await publisher.publish("mails", 3)

    with pytest.raises(BrokerRefused, match="appendonly is off"):
        async with App(
            reader("mails", []), name="shop", brokers=brokers, middleware=[Tracked("db", ["orders"])]
        ).running():
            pass


@pytest.mark.parametrize("source", ["orders", Channel("orders")], ids=["stream", "channel"])
async def test_a_tracked_subscriber_with_dead_letters_is_refused(own_redis, client, tmp_path, source):
    def shop(url):
        brokers = {"default": url, "db": f"sqlite:///{tmp_path}/shop.db"}
        return App(reader(source, [], middleware=[Tracked("db")]), name="shop", brokers=brokers)

    client.config_set(*NO_FILE)
    with pytest.raises(BrokerRefused, match=r"appendonly is off.*dead letters of 'orders'.*dead_letter=None"):
        async with shop(own_redis.url).running():
            pass
    async with shop(f"{own_redis.url}?accept_data_loss=true").running():
        pass


async def test_a_refusal_needs_a_reading(own_redis, client):
    orders = Subscription("orders")
    assert await warnings_of(own_redis.url, orders) == []
    client.config_set("appendfsync", "everysec", "maxmemory-policy", "allkeys-lru")  # no limit, so no eviction
    assert await warnings_of(own_redis.url, orders) == ["appendfsync is everysec"]
    assert await warnings_of(own_redis.url, Subscription("prices", source=Channel("prices"))) == []
    client.config_set(*NO_FILE, *EVICTION)
    client.execute_command("ACL SETUSER default -config")
    assert re.search("appendonly is off.*allkeys-lru", await refusal_of(own_redis.url))
    client.execute_command("ACL SETUSER default -info")
    assert "were not checked" in (await warnings_of(own_redis.url, orders))[0]


async def test_a_server_that_shows_only_some_settings(own_redis, client, monkeypatch):
    call = RedisClient.call

    async def with_few_settings(self, *command):
        return await call(self, *(("CONFIG", "GET", "maxmemory") if command[0] == "CONFIG" else command))

    monkeypatch.setattr(RedisClient, "call", with_few_settings)
    client.config_set(*NO_FILE, *EVICTION)
    assert re.search("appendonly is off.*allkeys-lru", await refusal_of(own_redis.url))


async def test_a_server_without_the_command_config(services_directory):
    with redis.own(services_directory, rename_command='CONFIG ""', appendonly="no") as server:
        assert "appendonly is off" in await refusal_of(server.url)
        with server.client() as client:  # a new connection is refused that command too, and still works
            async with App(name="shop", broker=server.url).running() as app:
                client.client_kill_filter(_type="normal")
                await eventually(lambda: app.connection()._client._idle_sockets == [])
                with pytest.raises(Blocked, match="appendonly is off"):
                    await app.publish("orders", 1)

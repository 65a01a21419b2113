"""Pub/Sub: at most once, and at least once with `Tracked`."""

from types import SimpleNamespace

import pytest

from streamfw import App, Backoff, Message
from streamfw.errors import BrokerRefused, BrokerUnavailable, NotPutBack, Rejected
from streamfw.outbox import Tracked
from streamfw.testing.conformance._kit import bodies, numbered, outgoing
from streamfw_postgres import PostgresBroker
from streamfw_redis import Channel, RedisBroker
from tests.features.commands.cli_kit import commands_on
from tests.helpers import eventually
from tests.services.proxy import Proxy

from .kit import broker_of, member


def listener(server, **options):
    return member(server, name="prices", source=Channel("prices"), **options)


async def test_each_process_gets_every_message_and_nothing_is_stored(own_redis, client):
    async with listener(own_redis) as one, listener(own_redis) as two:
        headers = outgoing("").headers.merged({"tenant": b"\xff"})
        (sent,) = await one.send("prices", b"1", key="", headers=headers)
        client.publish("prices", "2")
        for process in (one, two):
            ours, foreign = await process.take(2)
            assert (ours.body, ours.message_id, ours.key, ours.headers) == (b"1", sent, "", headers)
            assert (foreign.body, foreign.key, bool(foreign.message_id)) == (b"2", None, True)
        (error,) = await one.connection.publish([outgoing("prices", delay=1)])
        assert type(error) is Rejected and "a channel has no delays" in str(error)
        await one.close()
        await two.close()
        await one.send("prices", b"unheard")
        assert not client.exists("prices")


async def test_the_first_subscriber_gets_what_was_published_before(own_redis, client):
    async with App(broker=broker_of(own_redis)).running() as app:
        await app.publish_many("prices", range(3))
    async with listener(own_redis) as one:
        await one.send("prices", *numbered(2000, 3))
        assert bodies(await one.take(2003)) == numbered(2003)
    assert client.xlen("prices") == 0


async def test_another_clients_stream_of_the_same_name_is_left_alone(own_redis, client):
    client.xadd("prices", {"tea": "3"})
    async with listener(own_redis) as one:
        await one.send("prices", b"1")
        assert bodies(await one.take(1)) == [b"1"]
        await one.close()
        assert await one.connection.withdraw("prices", "(channel)") == 0
    assert client.xlen("prices") == 1


async def test_a_stop_during_the_first_look_ends_the_fetch(own_redis):
    async with listener(own_redis, settings={"command_timeout": 3600}) as one:
        await one.expect_nothing(0)
        assert await one.stop() == []


async def test_a_name_is_a_channel_or_a_stream(own_redis):
    async with listener(own_redis) as one, member(own_redis):
        with pytest.raises(BrokerRefused, match="'prices' is a channel"):
            async with member(own_redis, name="prices"):
                pass
        with pytest.raises(BrokerRefused, match="groups read a stream of this name"):
            async with member(own_redis, source=Channel("orders")):
                pass
        await one.close()
        await one.connection.withdraw("prices", (await one.connection.queues())[1].group)
        async with member(own_redis, name="prices"):
            pass


async def test_a_silent_connection_is_noticed_and_a_quiet_one_is_kept(own_redis, client):
    async with Proxy.to_tcp("127.0.0.1", own_redis.port) as proxy:
        url = own_redis.url_at(proxy.port)
        async with listener(SimpleNamespace(url=url)) as one:
            one.connection._client._settings = broker_of(own_redis)._settings  # only the subscription is behind it
            for socket in one.connection._client._idle_sockets:
                socket.drop()
            await one.expect_nothing(0)
            client.flushall()
            for _ in range(3):
                await eventually(one.source._arrived.set)  # as if its patience had ended
                await eventually(lambda: one.source._arrived.waiter and not one.source._awaits_pong)
            assert (one.source.health().ok, client.smembers("streamfw:channels")) == (True, {b"prices"})
            proxy.black_hole()
            for _ in range(2):
                await eventually(one.source._arrived.set)
            with pytest.raises(BrokerUnavailable, match="does not answer"):
                await one._pending_fetch


async def test_retries_dead_letters_and_replies(own_redis):
    app = App(broker=broker_of(own_redis))

    @app.subscriber(Channel("prices"), attempts=2, backoff=Backoff(first=0.01))
    async def quote(price: int, message: Message) -> int:
        if not price or message.attempt == 1:
            raise ValueError("no price")
        return 2 * price

    async with app.running():
        assert await app.request("prices", 4, int, timeout=60) == 8
        await app.publish("prices", 0)
        letters = await app.connection().dead_letters("prices.dead")
        await eventually(letters.list)
        with pytest.raises(NotPutBack, match="came from a channel"):
            await letters.requeue()


@pytest.mark.postgres
async def test_tracked_messages_survive_an_absent_and_a_cut_subscriber(own_redis, client, database):
    def brokers():
        return {"default": broker_of(own_redis), "db": PostgresBroker(database.dsn, auto_migrate=True)}

    handled, consumer = set(), App(brokers=brokers())

    @consumer.subscriber(Channel("prices"), middleware=[Tracked("db")])
    async def note(price: int):
        handled.add(price)

    async with listener(own_redis):
        pass
    tracked = Tracked("db", ["prices"], again=1)
    async with App(brokers=brokers(), publish_middleware=[tracked]).running() as publisher:
        await publisher.publish("prices", 1)
        await eventually(lambda: "cmdstat_publish" in client.info("commandstats"))
        async with consumer.running():
            client.client_kill_filter(_type="pubsub")
            await publisher.publish("prices", 2)
            await eventually(lambda: handled == {1, 2})


SERVICE = """
from streamfw import App
from streamfw.outbox import Tracked
from streamfw_redis import Channel

app = App(brokers={{"db": "memory://"}})

@app.subscriber(Channel("prices"), middleware=[{}])
async def note(price: int): ...
"""


@pytest.mark.parametrize(("layer", "says"), [("", "at most once:"), ("Tracked('db')", "at least once for what is")])
def test_check_says_how_often_a_message_arrives(layer, says, tmp_path, monkeypatch):
    module = f"prices_{len(layer)}"
    (tmp_path / f"{module}.py").write_text(SERVICE.format(layer))
    code, out, error = commands_on("redis://127.0.0.1:1", tmp_path, monkeypatch, columns=300)("check", f"{module}:app")
    assert (code, error) == (0, "")
    assert says in next(line for line in out.splitlines() if "delivery" in line)


@pytest.mark.parametrize(
    ("source", "options", "says"),
    [
        (Channel("prices"), {"ordered_by": "key"}, "the broker keeps no order"),
        (Channel("orders"), {"group": "other"}, "'orders' is both a Channel and a stream"),
        ("prices", {"ordered_by": "partition"}, "the broker keeps 'key'"),
        ("prices", {"transactional": True}, "the broker has no transactions"),
        ("streamfw:names", {}, "are reserved"),
        ("prices", {"group": "\ud800"}, "lone surrogates"),
    ],
)
def test_refused_at_build(source, options, says):
    app = App(broker=RedisBroker("redis://127.0.0.1:1"))

    @app.subscriber("orders")
    async def plain(number: int): ...

    @app.subscriber(source, **options)
    async def wrong(number: int): ...

    with pytest.raises(ExceptionGroup, match=says):
        app.build()

"""Other programs on the same server: their streams stay whole, and their trims and deletions leave the counts right."""

import random
from contextlib import AsyncExitStack, nullcontext

import pytest

from streamfw import App, Broadcast, DeadLetter, subscriber
from streamfw.broker import Subscription
from streamfw.outcome import RELEASE
from streamfw.testing.conformance._kit import numbered, outgoing
from streamfw_redis import Channel, RedisBroker
from streamfw_redis.slots import DEFAULT_TAG
from tests.features.commands.cli_kit import commands_on
from tests.helpers import eventually
from tests.services.redis_cluster import own_cluster

from .kit import broker_of, member


def add(client, count, name="orders"):
    pipeline = client.pipeline()
    for number in range(count):
        pipeline.xadd(name, {"body": number, "id": number})
    return pipeline.execute()


@pytest.mark.parametrize("first_use", ["subscribe", "publish", "two groups", "create a group", "dead letter"])
async def test_a_stream_of_another_program_is_neither_trimmed_nor_deleted(own_redis, client, first_use):
    add(client, 3)
    async with broker_of(own_redis).connect() as connection:
        if first_use == "publish":
            await connection.publish([outgoing("orders")])
        elif first_use == "two groups":
            await connection.expect([Subscription("orders"), Subscription("orders", "other")])
            await connection.withdraw("orders", "other")
        elif first_use == "create a group":
            await connection.create_group(Subscription("orders"), [])
        elif first_use == "dead letter":
            async with member(own_redis, name="mails", dead_letter="orders") as one:
                await one.send("mails", b"1")
                await one.settle(await one.take(1), DeadLetter("no"))
        entries = client.xrange("orders")
        async with member(own_redis) as one:
            await one.acknowledge(await one.take(len(entries)))
        assert client.xrange("orders") == entries
        await connection.withdraw("orders", "default")
        await connection.publish([outgoing("orders")])
        assert await connection.withdraw("orders", "") == 0
    assert client.xrange("orders")[:-1] == entries
    assert not client.exists("streamfw:foreign")


@pytest.mark.parametrize("server_kind", ["single", "cluster"])
async def test_the_first_entry_decides_whose_stream_it_is(own_redis, services_directory, server_kind):
    async def remaining_after(name, *writes):
        async with member(server, name=name, dead_letter=f"{name}.dead") as one:
            for write in writes:
                if write == "other":
                    add(client, 1, prefix + name)
                elif write == "dead letter":
                    async with member(server, name=f"to-{name}", dead_letter=name) as source:
                        await source.send(f"to-{name}", b"1")
                        await source.settle(await source.take(1), DeadLetter("no"))
                else:
                    await one.send(name, b"1", delay=0.001 if write == "delayed" else 0)
                if write != "delayed" or len(writes) == 1:
                    await one.acknowledge(await one.take(1))
        return client.xlen(prefix + name)

    is_cluster = server_kind == "cluster"
    with (
        own_cluster(services_directory, shards=1) if is_cluster else nullcontext(own_redis) as server,
        (server.nodes[0] if is_cluster else server).client() as client,
    ):
        prefix = f"streamfw:{{{DEFAULT_TAG}}}:" if is_cluster else ""
        assert await remaining_after("theirs", "other", "publish", "dead letter") == 3
        assert await remaining_after("published", "publish", "other") == 0
        assert await remaining_after("delayed", "delayed") == 0
        assert await remaining_after("letters", "dead letter", "other") == 0


@pytest.mark.parametrize("first_use", ["delayed publish", "their group"])
async def test_a_stream_is_not_ours_by_a_delayed_message_or_if_another_program_has_made_it(
    own_redis, client, first_use
):
    async with broker_of(own_redis).connect() as connection:
        if first_use == "their group":
            client.xgroup_create("orders", "default", mkstream=True)
            await connection.publish([outgoing("orders")])
        else:
            await connection.publish([outgoing("orders", delay=3600)])
            add(client, 1)
    async with member(own_redis) as one:
        await one.acknowledge(await one.take(1))
    assert client.xlen("orders") == 1


@pytest.mark.parametrize("entries", [0, 3])
async def test_forget_deletes_a_stream_that_we_have_created_only_if_nobody_has_written(own_redis, client, entries):
    async with broker_of(own_redis).connect() as connection:
        await connection.create_group(Subscription("orders"), [])
        add(client, entries)
        await connection.withdraw("orders", "default")
    assert (client.keys(), client.xlen("orders")) == ([b"orders"] if entries else [], entries)


async def test_a_channel_takes_nothing_from_a_stream_of_another_program(own_redis, client):
    add(client, 3)
    async with member(own_redis, source=Channel("orders")) as one:
        await one.expect_nothing(0.05)
    assert client.xlen("orders") == 3


@pytest.mark.parametrize("reason", ["listed", "trim"])
async def test_a_stream_is_trimmed_if_it_is_listed_or_the_option_says_so(own_redis, client, reason):
    add(client, 3)
    if reason == "listed":
        client.sadd("streamfw:names", "orders")
    async with member(own_redis, settings={"trim": True} if reason == "trim" else {}) as one:
        await one.acknowledge(await one.take(3))
    assert client.xlen("orders") == 0


@pytest.mark.parametrize("way_out", [None, "forget", "trim"])
async def test_a_name_stays_ours_when_another_program_creates_its_stream_again(own_redis, client, way_out):
    async with broker_of(own_redis).connect() as connection:
        await connection.create_group(Subscription("orders"), [])
        await connection.publish([outgoing("orders")])
        if way_out == "forget":
            await connection.withdraw("orders", "default")
    client.delete("orders")
    add(client, 3)
    async with member(own_redis, settings={"trim": False} if way_out == "trim" else {}) as one:
        await one.acknowledge(await one.take(3))
    assert client.xlen("orders") == (0 if way_out is None else 3)


def test_no_command_empties_a_stream_that_another_program_reads_without_a_group(
    own_redis, client, tmp_path, monkeypatch
):
    run = commands_on(own_redis.url, tmp_path, monkeypatch, columns=2000)
    add(client, 3, "events")
    assert run("publish", "events", "1")[0] == 0
    assert "events" not in "".join(run("status")[1:])
    run("purge", "events", "--yes")
    run("discard", "events", "1", "--yes")
    assert client.xlen("events") == 4

    assert run("publish", "events", "1", "--delay", "600")[0] == 0  # this one is still ours
    assert "events" in run("status")[1]
    assert "STREAMFW_BROKERS__DEFAULT__TRIM=true" in "".join(run("purge", "events", "--yes")[1:])
    assert (client.xlen("events"), client.zcard("streamfw:later:events")) == (4, 0)

    monkeypatch.setenv("STREAMFW_BROKERS__DEFAULT__TRIM", "true")
    assert run("purge", "events", "--yes")[0] == 0
    assert client.xlen("events") == 0


@pytest.mark.parametrize("name", ["mails.dead", "errors"])
async def test_dead_letters_in_a_stream_of_another_program_are_counted(own_redis, client, name):
    client.xdel(name, *add(client, 1, name))
    async with member(own_redis, name="mails", dead_letter=name) as one:
        await one.send("mails", b"1")
        await one.settle(await one.take(1), DeadLetter("no"))
        statuses = await one.connection.queues([Subscription("mails", dead_letter="errors")])
    assert [status.waiting for status in statuses if status.name == name] == [1]


async def counts(connection):
    (status,) = await connection.queues()
    return status.waiting, status.in_work


@pytest.mark.long
async def test_the_counts_follow_random_trims_and_deletions(own_redis, client):
    async with broker_of(own_redis).connect() as connection:
        for seed in range(20):
            client.flushall()
            await connection.create_group(Subscription("orders"), [])
            chance = random.Random(seed)
            for step in range(25):
                present = [entry_id for entry_id, _ in client.xrange("orders")]
                count = chance.choice([1, 2, 7, 150])
                match chance.choice(["add", "add", "trim", "delete", "finish", "release"]):
                    case "add":
                        add(client, count)
                    case "trim":
                        client.xtrim("orders", maxlen=chance.randint(0, len(present)), approximate=False)
                    case "delete" if present:
                        client.xdel("orders", chance.choice([present[0], present[-1], chance.choice(present)]))
                    case "finish":
                        client.xreadgroup("default", "other", {"orders": ">"}, count=count, noack=True)
                    case "release":
                        client.xreadgroup("default", "released", {"orders": ">"}, count=count)
                pending = {one["message_id"] for one in client.xpending_range("orders", "default", "-", "+", 10**6)}
                position = client.xinfo_groups("orders")[0]["last-delivered-id"]
                waiting = len(client.xrange("orders", b"(" + position))
                waiting += len(pending.intersection(entry_id for entry_id, _ in client.xrange("orders")))
                assert await counts(connection) == (waiting, 0), (seed, step)


async def test_the_counts_of_a_long_backlog_after_a_trim_and_a_deletion(own_redis, client):
    async with member(own_redis) as one:
        await one.send("orders", *numbered(2))
        await one.settle(await one.take(2), RELEASE)
        entry_ids = add(client, 12_000)
        client.xtrim("orders", maxlen=11_500, approximate=False)
        client.xreadgroup("default", "other", {"orders": ">"}, count=10, noack=True)
        assert await counts(one.connection) == (11_490, 0)
        client.xdel("orders", entry_ids[-5])
        assert await counts(one.connection) == (11_489, 0)


@pytest.mark.parametrize("apart", ["databases", "hash tags"])
async def test_each_database_and_hash_tag_has_its_own_channels(own_redis, services_directory, apart):
    with own_cluster(services_directory, shards=1) if apart == "hash tags" else nullcontext(own_redis) as server:
        places = ("", "/1", "/2") if apart == "databases" else ("", "?hash_tag=staging", "?hash_tag=1")
        heard = [[] for _ in places]

        def app_at(number):
            @subscriber(Broadcast("news"))
            async def read(sender: int) -> None:
                heard[number].append(("news", sender))

            @subscriber(Channel("prices"))
            async def note(sender: int) -> None:
                heard[number].append(("prices", sender))

            return App(read, note, name="shop", broker=RedisBroker(server.url + places[number]))

        async with AsyncExitStack() as stack:
            apps = [await stack.enter_async_context(app_at(number).running()) for number in range(len(places))]
            for number, app in enumerate(apps):
                await app.publish(Broadcast("news"), number)
                await app.publish("prices", number)
            with (server.nodes[0] if apart == "hash tags" else server).client() as other:
                other.publish("streamfw.broadcast.news", "8")  # the first place keeps the plain name
                other.publish("prices", "9")
            for app in apps:
                await app.publish(Broadcast("news"), 9)
            await eventually(lambda: all({("news", 9), ("prices", 9)} <= set(messages) for messages in heard))
            assert [status.consumers for status in await apps[1].connection().queues()] == [1, 1]
        heard[0].remove(("news", 8))
        for number, messages in enumerate(heard):
            assert sorted(messages) == [("news", number), ("news", 9), ("prices", number), ("prices", 9)]

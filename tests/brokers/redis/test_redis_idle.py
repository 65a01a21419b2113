"""Idle subscribers leave their polls to one script, and still find everything that a poll of their own would."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager

import pytest

from streamfw import App, subscriber
from streamfw.testing.conformance._kit import bodies
from streamfw_redis.client import RedisClient
from streamfw_redis.consume import scripts, source
from streamfw_redis.layout import group_keys
from tests.helpers import eventually

from .kit import broker_of, expire, member


@pytest.fixture(autouse=True)
def no_own_polls(monkeypatch):
    """A source that rests never polls by itself, which would hide a fault of the shared check."""
    monkeypatch.setattr(source, "_MAX_RESTING_POLLS", 10**6)
    monkeypatch.setattr(source, "_MAX_RESTING_SECONDS", 10**6)


@pytest.fixture
def sent(monkeypatch):
    """How often each script was sent."""
    counts = Counter()
    run = RedisClient.run

    def counting(client, script, *arguments):
        counts[script] += 1
        return run(client, script, *arguments)

    monkeypatch.setattr(RedisClient, "run", counting)
    return counts


async def further_checks(sent, count):
    expected = sent[scripts.CHECK_IDLE] + count
    await eventually(lambda: sent[scripts.CHECK_IDLE] >= expected)


@asynccontextmanager
async def resting(server):
    """Yield a member that rests, and the task that takes its first message."""
    async with member(server) as idle:
        taking = asyncio.create_task(idle.take(1))
        try:
            await eventually(lambda: idle.source.reader._idle_group is not None)
            yield idle, taking
        finally:
            taking.cancel()
            await asyncio.wait({taking})


async def test_idle_subscribers_send_no_commands_of_their_own(own_redis, client, sent, monkeypatch):
    monkeypatch.setattr("streamfw_redis.consume.idle_groups._MIN_TIMEOUT_SECONDS", 600)
    handled = []

    def subscriber_of(name):
        async def handle(number: int) -> None:
            handled.append(number)

        handle.__name__ = name
        handle.__qualname__ = name
        return subscriber(name)(handle)

    async def are_all_resting():
        before = sent[scripts.SWEEP], sent[scripts.CLAIM]
        await further_checks(sent, 20)
        return (sent[scripts.SWEEP], sent[scripts.CLAIM]) == before

    subscribers = [subscriber_of(f"orders{number}") for number in range(60)]
    async with App(*subscribers, name="shop", brokers={"default": broker_of(own_redis)}).running() as app:
        await eventually(are_all_resting)
        for number in range(60):
            await app.publish(f"orders{number}", number, delay=0.3)
        await eventually(lambda: len(handled) == 60)
        await eventually(are_all_resting)


async def test_a_new_message_waits_for_no_check(own_redis, client, monkeypatch):
    async def find_nothing(self, groups):
        return set()

    monkeypatch.setattr("streamfw_redis.consume.idle_groups.IdleGroups._find_work", find_nothing)
    async with resting(own_redis) as (_, taking):
        client.xadd("orders", {"body": b"new"})
        assert bodies(await taking) == [b"new"]


@pytest.mark.parametrize("stream", ["orders", group_keys("orders", "default")[1]], ids=["shared", "own"])
@pytest.mark.parametrize("left_by", ["a silent watcher", "a crashed process"])
async def test_the_check_finds_what_no_wake_up_announces(own_redis, client, monkeypatch, stream, left_by):
    async with resting(own_redis) as (idle, taking):
        monkeypatch.setattr(
            idle.source.reader._watcher,
            "_wake_sources",
            lambda first_ids: idle.source.reader._watcher._positions.clear(),
        )
        client.xadd(stream, {"body": b"left"})
        if left_by == "a crashed process":
            client.xreadgroup("default", "crashed", {stream: ">"})
            expire(client, name=stream)
        assert bodies(await taking) == [b"left"]


async def test_a_lease_that_expires_during_the_rest_is_reclaimed(own_redis, client, sent):
    client.xgroup_create("orders", "default", "0", mkstream=True)
    client.xadd("orders", {"body": b"left"})
    client.xreadgroup("default", "crashed", {"orders": ">"})
    async with resting(own_redis) as (_, taking):
        expire(client)
        assert bodies(await taking) == [b"left"]


async def test_a_message_that_another_process_has_delayed_comes(own_redis):
    async with resting(own_redis) as (_, taking), member(own_redis, name="other") as sender:
        await sender.send("orders", b"later", delay=0.5)
        assert bodies(await taking) == [b"later"]


async def test_a_source_that_rests_stays_present(own_redis, client, sent):
    members = group_keys("orders", "default")[2]
    async with resting(own_redis):
        before = client.hgetall(members)
        await further_checks(sent, 3)
        after = client.hgetall(members)
        assert all(after[consumer] != before[consumer] for consumer in before)


async def test_a_source_that_rests_learns_of_a_new_group(own_redis, client):
    """It creates the groups that it knows again if the server loses them."""
    async with resting(own_redis) as (idle, _), member(own_redis, "other"):
        await eventually(lambda: b"other" in idle.source.reader.table._streamfw_groups)


async def test_a_source_that_rests_learns_of_other_processes(own_redis):
    """While its workers are busy, it leaves new messages to them."""
    async with resting(own_redis) as (idle, _):
        async with resting(own_redis):
            await eventually(lambda: idle.source.reader.has_others)
        await eventually(lambda: not idle.source.reader.has_others)


async def test_a_lost_group_is_created_again(own_redis, client):
    handled = []

    @subscriber("orders")
    async def handle(body: bytes) -> None:
        handled.append(body)

    async with App(handle, name="shop", brokers={"default": broker_of(own_redis)}).running():
        await eventually(lambda: client.info("commandstats").get("cmdstat_xlen"))  # only the check counts entries
        client.xgroup_destroy("orders", "shop")
        await eventually(lambda: client.xinfo_groups("orders"))

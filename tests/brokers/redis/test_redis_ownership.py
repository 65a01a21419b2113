"""An entry changes only for its owner, and leaves its place only when its copy is stored."""

import asyncio

import pytest

from streamfw import DeadLetter, Drop, Retry
from streamfw.broker import Settlement
from streamfw.errors import BrokerError, BrokerUnavailable, LeaseLost, SettleBlocked
from streamfw.outcome import RELEASE
from streamfw.testing.conformance._kit import bodies, ids
from streamfw_redis.consume import scripts
from streamfw_redis.layout import script_keys

from .kit import expire, member


def owners(client):
    """Return id, consumer and delivery count of each pending entry."""
    found = client.xpending_range("orders", "default", "-", "+", 100)
    return [(one["message_id"], one["consumer"], one["times_delivered"]) for one in found]


async def test_a_former_owner_changes_nothing(own_redis, client):
    async with member(own_redis, dead_letter="orders.dead") as former, member(own_redis) as heir:
        await former.send("orders", b"x")
        (old,) = await former.take(1)
        expire(client)
        await heir.take(1)
        recovered = script_keys("orders", "default")[3]
        before = owners(client), client.hgetall(recovered)
        assert not await former.source.reader.table.renew([old])
        old.attempt = 7
        await former.source.reader.table.store_attempts([old])
        await former.source.reader.table.store_recovered(old, 5)
        for outcome in (Retry(0), Retry(3600), RELEASE, Drop(), DeadLetter("late")):
            assert [type(error) for error in await former.settle([old], outcome)] == [LeaseLost]
        await former.close()
        assert (owners(client), client.hgetall(recovered)) == before
        assert [(one.name, one.waiting, one.delayed) for one in await heir.connection.queues()] == [("orders", 0, 0)]


@pytest.mark.parametrize("outcome", [Retry(0), RELEASE, Drop()], ids=["retry", "release", "drop"])
async def test_a_lost_delivery_does_not_settle_the_next_one_of_its_process(own_redis, client, outcome):
    async with member(own_redis) as one:
        await one.send("orders", b"x")
        (old,) = await one.take(1)
        expire(client)
        old.claim.until = 0.0
        one.source._check_leases()
        await one.source.reader.table.sweep()
        assert [type(error) for error in await one.settle([old], Retry(0))] == [LeaseLost]
        (new,) = await one.take(1)
        before = owners(client)
        assert [type(error) for error in await one.settle([old], outcome)] == [LeaseLost]
        assert owners(client) == before
        assert one.source.in_flight.rows == {new.id: new}, "it is still renewed"


async def test_an_entry_that_no_handler_has_seen_is_released_before_the_next_claim(own_redis):
    async with member(own_redis, ordered_by="key") as process:
        await process.send("orders", b"first", key="a")
        process.source.claims.abandon(await process.take(1))
        await process.send("orders", b"second", key="a")
        (entry,) = await process.source.fetch(1, 10**6)
        assert (entry.body, entry.attempt) == (b"first", 1)


async def test_a_join_that_arrives_late_releases_nothing(own_redis, client):
    async with member(own_redis) as one:
        pending = one.source.reader.table
        late = pending.epoch, pending._lease_ms, pending._presence_ms, 0, 0
        await one.source.reopen()
        await one.send("orders", b"x")
        await one.take(1)
        before = owners(client)
        await pending.run(scripts.JOIN, *late)
        assert owners(client) == before


@pytest.mark.parametrize(
    ("outcome", "command"), [(Retry(0), "xadd"), (Retry(0.01), "zadd"), (DeadLetter("no"), "xadd")], ids=repr
)
async def test_an_entry_stays_while_its_copy_is_refused(own_redis, client, outcome, command):
    async with member(own_redis, dead_letter="orders.dead") as one:
        sent = await one.send("orders", b"x")
        taken = await one.take(1)
        before = owners(client)
        client.execute_command("ACL", "SETUSER", "default", f"-{command}")
        assert [type(error) for error in await one.settle(taken, outcome)] == [SettleBlocked]
        assert owners(client) == before
        client.execute_command("ACL", "SETUSER", "default", f"+{command}")
        assert await one.settle(taken, outcome) == []
        if isinstance(outcome, Retry):
            assert ids(await one.take(1)) == sent
        else:
            assert client.xlen("orders.dead") == 1


async def test_a_delayed_entry_stays_while_its_stream_refuses_it(own_redis, client):
    async with member(own_redis) as one:
        await one.send("orders", b"x", delay=0.001)
        client.execute_command("ACL", "SETUSER", "default", "-xadd")
        with pytest.raises(BrokerError, match="permissions"):
            await one.take(1)
        client.execute_command("ACL", "SETUSER", "default", "+xadd")
        assert bodies(await one.take(1)) == [b"x"]


async def test_a_repeated_release_spares_a_claim_whose_answer_is_on_its_way(own_redis, monkeypatch):
    async with member(own_redis) as one:
        await one.send("orders", b"x")
        (old,) = await one.take(1)
        pending = one.source.reader.table
        run = pending.run
        repeats = []

        async def interleaved(script, *arguments, **options):
            answer = await run(script, *arguments, **options)
            if script is scripts.SETTLE and not repeats:
                raise BrokerUnavailable("the answer is lost")
            if script is scripts.CLAIM and not repeats:
                repeats.append(asyncio.create_task(one.settle([old], RELEASE)))
                await asyncio.wait(repeats, timeout=0.2)
            return answer

        monkeypatch.setattr(pending, "run", interleaved)
        with pytest.raises(BrokerUnavailable):
            await one.source.settle([Settlement(old, RELEASE)])
        (new,) = await one.take(1)
        await repeats[0]
        assert await pending.renew([new]) == {new.id}

"""What the server stores after a source has acknowledged, retried or swept its entries."""

import time
from types import SimpleNamespace

import pytest

from streamfw import Retry
from streamfw.testing.conformance._kit import numbered
from streamfw_redis.consume import pending_entries
from streamfw_redis.layout import group_keys

from .kit import expire, member

SHARED, OWN, _, RECOVERED, _, _ = group_keys("orders", "default")
MANY = 40  # enough for an acknowledgement without a script


@pytest.mark.parametrize("history", ["retried", "recovered"])
async def test_many_acknowledgements_leave_nothing_of_an_entry_with_a_history(own_redis, client, history):
    async with member(own_redis) as worker:
        await worker.send("orders", *numbered(MANY))
        first, *others = await worker.take(MANY)
        if history == "retried":
            assert await worker.settle([first], Retry(0)) == []
            (first,) = await worker.take(1)
        else:
            first.recovered = 1
            await worker.source.reader.table.store_recovered(first, 1)
        await worker.acknowledge([*others, first])
        assert [client.xpending(stream, "default")["pending"] for stream in (SHARED, OWN)] == [0, 0]
        assert not client.hgetall(RECOVERED)


async def test_a_copy_has_only_the_counted_attempts(own_redis, client):
    async with member(own_redis) as first, member(own_redis) as heir:
        await first.send("orders", b"x")
        (entry,) = await first.take(1)
        for counted, next_attempt in [(True, 2), (False, 2), (True, 3)]:
            assert await first.settle([entry], Retry(0, counted=counted)) == []
            (entry,) = await first.take(1)
            assert entry.attempt == next_attempt

        # Its process tries it once more by itself, and dies.
        entry.attempt = 4
        first.source.pump.pause_left = lambda delivery: 0
        await first.source.reader.table.store_attempts([entry])
        expire(client, name=OWN)
        assert [entry.attempt for entry in await heir.take(1)] == [5]


async def test_a_delayed_sweep_spares_the_leases_that_have_expired_meanwhile(own_redis, client, monkeypatch):
    def owners():
        return [entry["consumer"] for entry in client.xpending_range(SHARED, "default", "-", "+", 10)]

    async with member(own_redis) as owner, member(own_redis) as other:
        await owner.send("orders", b"x")
        (entry,) = await owner.take(1)
        (consumer,) = owners()
        await other.source.reader.table.sweep()  # learns the server's clock
        client.xclaim(SHARED, "default", consumer, 0, [entry.id], idle=3600_000, justid=True)

        with monkeypatch.context() as patch:
            patch.setattr(pending_entries, "time", SimpleNamespace(monotonic=lambda: time.monotonic() - 3600))
            await other.source.reader.table.sweep()  # as if it had been sent an hour ago
        assert owners() == [consumer]
        await other.source.reader.table.sweep()
        assert owners() == [b"released"]

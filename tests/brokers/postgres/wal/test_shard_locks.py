"""A shard that a process has given up is free for the others, whatever was cancelled before."""

import asyncio

import pytest

from streamfw_postgres.sessions.dedicated import DedicatedConnection
from streamfw_postgres.wal.shards import ShardShare

pytestmark = pytest.mark.slow


class Interrupted(DedicatedConnection):
    """Raises a cancellation once, either "before" a statement is sent or "after" the server has run it."""

    when = None

    async def _call(self, work, timeout):
        when, self.when = self.when, None
        if when == "before":
            raise asyncio.CancelledError
        result = await super()._call(work, timeout)
        if when == "after":
            raise asyncio.CancelledError
        return result


@pytest.fixture
async def shares(database):
    roles = [Interrupted("locking", lambda purpose, settings: database.connect(), 60) for _ in range(2)]
    yield [ShardShare(role, "slot", 4) for role in roles]
    for role in roles:
        await role.close()


@pytest.mark.parametrize("locks_again", [False, True])
@pytest.mark.parametrize("when", ["before", "after"])
@pytest.mark.parametrize("call", ["own", "disown"])
async def test_a_cancelled_call_leaves_no_lock_behind(shares, call, when, locks_again):
    ours, theirs = shares
    assert await ours.own(0)
    if call == "disown":
        assert await ours.own(1)
    ours.connection.when = when
    with pytest.raises(asyncio.CancelledError):
        await getattr(ours, call)(1)
    if locks_again:
        assert await ours.own(1)
        assert not await theirs.own(1)
    await ours.disown(1)
    assert await theirs.own(1)
    assert not await theirs.own(0)


async def test_two_calls_at_once_lock_a_shard_only_once(shares):
    ours, theirs = shares
    assert await asyncio.gather(ours.own(1), ours.own(1)) == [True, True]
    await ours.disown(1)
    assert await theirs.own(1)

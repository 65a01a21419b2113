"""The journal of attempts that a killed release has left. The tokens of 3bc780cc are random."""

import asyncio

import pytest

from tests.brokers.postgres.postgres_kit import kit
from tests.helpers import eventually

from .conftest import since
from .history import HERE

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.timeout(300)]


@pytest.mark.cases("repetition", count=1)
@since("3bc780cc")
@pytest.mark.parametrize(("first_id", "count"), [(1, 1), (2**62, 3)])
async def test_the_crash_of_a_release_counts_as_an_attempt(release, database, first_id, count):
    async def attempt_in(run):
        return (await asyncio.to_thread(run, HERE / "storing_claims.py", database.dsn)).strip()

    async def is_unlocked():
        return not await on.locked()

    async with kit(database) as on:
        await on.sql.execute("select setval('streamfw.message_id_seq', $1, false)", first_id)
        await on.publish("q", *[b"x"] * count)
        assert await attempt_in(release.then) == "1"
        await eventually(is_unlocked)
        assert await on.sql.fetchval("select count(*) from streamfw.claim_journal") == 1
        assert await attempt_in(release.now) == "2"

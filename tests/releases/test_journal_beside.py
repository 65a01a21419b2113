"""The journal of attempts beside a release. The tokens of 3bc780cc are random."""

import asyncio

import pytest

from tests.brokers.postgres.postgres_kit import kit
from tests.helpers import eventually

from .conftest import HERE, SUPPORTED, cases_since

pytestmark = [pytest.mark.slow, pytest.mark.postgres, pytest.mark.timeout(300), pytest.mark.xdist_group("releases")]


@pytest.mark.parametrize(
    ("release", "first", "second"),
    [*cases_since("3bc780cc", "then", "now", special="3bc780cc"), *cases_since(SUPPORTED[0], "now", "then")],
    indirect=["release"],
)
@pytest.mark.parametrize(("first_id", "count"), [(1, 1), (2**62, 3)])
async def test_each_release_counts_the_crash_of_the_other(release, database, first, second, first_id, count):
    async def attempt_in(run):
        return (await asyncio.to_thread(getattr(release, run), HERE / "journal_beside.py", database.dsn)).strip()

    async def is_unlocked():
        return not await on.locked()

    async with kit(database) as on:
        await on.sql.execute("select setval('streamfw.message_id_seq', $1, false)", first_id)
        await on.publish("q", *[b"x"] * count)
        assert await attempt_in(first) == "1"
        await eventually(is_unlocked)
        assert await on.sql.fetchval("select count(*) from streamfw.claim_journal") == 1
        assert await attempt_in(second) == "2"

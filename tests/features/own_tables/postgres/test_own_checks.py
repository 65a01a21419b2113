"""The rules that only Postgres has for a `QueueTable`, and their advice."""

import re

import pytest

from streamfw import App, subscriber
from streamfw.errors import BrokerRefused
from streamfw_postgres import PostgresBroker

from .kit import Job, fill, finished, jobs, running

pytestmark = pytest.mark.slow

NOWHERE = "postgres://127.0.0.1:1/none"


def handler_of(table, **options):
    async def handle(job: Job) -> None: ...

    return subscriber(table, **options)(handle)


async def refusal(database, table, **options):
    with pytest.raises(BrokerRefused) as raised:
        async with running(database, handler_of(table, **options)):
            pass
    return str(raised.value)


def test_connections_are_counted():
    def connections(form, **options):
        built = App(handler_of(jobs(form), **options), broker=NOWHERE).build()
        return PostgresBroker(NOWHERE).connections([one.subscription for one in built.subscribers])

    assert [connections("lease"), connections("advisory"), connections("rowlock", workers=4)] == [11, 12, 16]


@pytest.mark.parametrize(
    ("change", "roles", "words"),
    [
        ("create table child () inherits (job)", {}, "other tables inherit"),
        ("alter table job enable row level security, force row level security", {}, "bypassrls"),
        ("", {"query": "select * from claimed, effect"}, "query= returns several columns 'n'"),
    ],
)
async def test_the_start_names_the_mistake(database, db, change, roles, words):
    await db.execute(change or "select")
    assert words in await refusal(database, jobs("lease", **roles))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("change", "options", "advice"),
    [
        ("revoke update on job from current_user", {}, r"grant update on .*"),
        ("drop index job_customer_id_idx", {"ordered_by": "key"}, r"create index .*"),
    ],
)
async def test_the_advice_works(database, db, change, options, advice):
    await fill(db, 3, "'a'")
    await db.execute(change)
    await db.execute(re.search(advice, await refusal(database, jobs("advisory"), **options))[0])
    async with running(database, handler_of(jobs("advisory"), **options)):
        await finished(db, 3)


async def test_a_policy_for_all_rows_is_enough(database, db):
    await fill(db, 3)
    await db.execute("alter table job enable row level security, force row level security")
    await db.execute("create policy worker on job for all using (true)")
    async with running(database, handler_of(jobs("lease"))):
        await finished(db, 3)


async def test_a_time_without_a_zone_needs_utc(database, db):
    await db.execute("alter table job alter run_at type timestamp")
    await db.execute(f"alter database {await db.fetchval('select current_database()')} set timezone = 'Europe/London'")
    assert "due='run_at': the column has no time zone" in await refusal(database, jobs("lease"))

"""The age of rows that a process has fetched and does not run."""

import time

import pytest

from streamfw import Batch, subscriber
from tests.helpers import eventually, pumps_of

from .kit import Job, bare, jobs, without

HOUR = 3600


async def first_age(db, table):
    """Return the age of a row as soon as a process has it. The row waits for its batch to fill."""

    @subscriber(table, batch=Batch(2, wait=HOUR))
    async def handle(rows: list[Job]) -> None: ...

    async with db.running(handle) as app:
        (pump,) = pumps_of(app)
        await eventually(lambda: pump.fetched.unstarted_count_and_age()[0])
        return pump.fetched.unstarted_count_and_age()[1]


@pytest.mark.sampled
@pytest.mark.cases("slow", due=[-3600, None])
@pytest.mark.parametrize(("made", "due"), [(-2 * HOUR, -HOUR), (-HOUR, -2 * HOUR), (-HOUR, None), (None, -HOUR)])
async def test_a_fetched_row_ages_from_the_later_of_its_times(db, made, due):
    began = time.time()
    times = ", ".join("null" if seconds is None else db.at(seconds) for seconds in (made, due))
    await db.sql(
        "create table t (id int primary key not null, n int, held $time null, made $time null, due $time null)",
        f"insert into t (id, n, made, due) values (1, 1, {times})",
    )
    age = await first_age(db, bare("lease", created="made", due="due"))
    assert HOUR <= age <= HOUR + time.time() - began


@pytest.mark.sampled
@pytest.mark.parametrize("due", [0, 5 * HOUR, -(2**62)])
async def test_a_due_time_that_means_at_once_is_no_age(db, due):
    began = time.time()
    await db.sql(
        "create table t (id int primary key not null, n int, held $time null, due bigint)",
        f"insert into t (id, n, due) values (1, 1, {due})",
    )
    assert await first_age(db, bare("lease", due="due")) <= time.time() - began


async def test_the_time_before_an_expired_lease_is_no_age(db):
    began = time.time()
    await db.sql(f"insert into job (run_at, locked_until) values ({db.at(-HOUR)}, {db.at(-1)})")
    assert await first_age(db, jobs()) <= 1 + time.time() - began


@without("sqlite", "mysql")
@pytest.mark.parametrize("zone", ["UTC+5", "UTC-9"])
async def test_a_time_without_a_zone_has_that_of_the_session(db, zone):
    began = time.time()
    (name,) = await db.column("select current_database()")
    await db.sql(
        f"alter database {name} set timezone = '{zone}'",
        "create table t (id int primary key not null, n int, held $time null, made timestamp)",
        f"insert into t (id, n, made) values (1, 1, ({db.at(-HOUR)}) at time zone '{zone}')",
    )
    assert HOUR <= await first_age(db, bare("lease", created="made")) <= HOUR + time.time() - began

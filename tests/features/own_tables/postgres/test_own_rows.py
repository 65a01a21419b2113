"""The types of Postgres in rows, and claims that meet its clock and its locks."""

import asyncio
import dataclasses
import datetime as dt
import uuid
from decimal import Decimal

import msgspec
import pydantic
import pytest

from streamfw import subscriber
from streamfw.broker import Subscription
from streamfw.errors import BrokerClosed
from streamfw_postgres import QueueTable
from streamfw_postgres.own_tables.rows import OwnRows
from tests.helpers import eventually

from .kit import Job, broker_of, every_form, finished, jobs, running

pytestmark = pytest.mark.slow


def emptied(db, table="t"):
    return eventually(lambda: db.fetchval(f"select not exists (select from {table})"))


@dataclasses.dataclass
class Wide:
    id: uuid.UUID
    blob: bytes
    price: Decimal
    wait: dt.timedelta
    at: dt.datetime
    tags: list[str]
    extra: dict[str, int]
    ratio: float


@pytest.mark.sampled
@pytest.mark.parametrize(
    "kind",
    [
        Wide,
        msgspec.defstruct("WideStruct", list(Wide.__annotations__.items())),
        pydantic.create_model("WideModel", **Wide.__annotations__),
    ],
)
async def test_the_row_is_the_message(database, db, kind):
    values = uuid.uuid4(), bytes(range(100)), Decimal("0.123456789012345678901"), -dt.timedelta(days=2, microseconds=5)
    values += dt.datetime(2026, 1, 2, tzinfo=dt.UTC), ["a", "ü"]
    await db.execute("""create table t (id uuid primary key, blob bytea, price numeric, wait interval, at timestamptz,
        tags text[], extra jsonb default '{"a": 1}', ratio float8 default 'infinity',
        ignored json default '"\\u0000"')""")
    await db.execute("insert into t values ($1, $2, $3, $4, $5, $6)", *values)
    seen = []

    @subscriber(QueueTable("t", id="id"))
    async def handle(row: kind) -> None:
        seen.append(tuple(getattr(row, name) for name in Wide.__annotations__))

    async with running(database, handle):
        await emptied(db)
    assert seen == [(*values, {"a": 1}, float("inf"))]


@pytest.mark.sampled
@every_form
async def test_a_row_that_becomes_due_just_after_a_claim_does_not_wait_for_the_poll(database, db, form, monkeypatch):
    next_due, looks = OwnRows.next_due, []

    async def after_the_claim(rows, *arguments):
        await rows._claim_connection.fetch("update job set run_at = now() where run_at > now()")
        looks.append(await next_due(rows, *arguments))
        return looks[-1]

    monkeypatch.setattr(OwnRows, "next_due", after_the_claim)

    @subscriber(jobs(form))
    async def handle(job: Job) -> None: ...

    async with running(database, handle, poll=60) as app:
        for number in (1, 2):
            await app.publish("job", {"n": number}, delay=3600)
            await finished(db, number)
        await eventually(lambda: looks[-1] is None)
    assert any(seconds is not None and seconds <= 0 for seconds in looks)


@every_form
async def test_a_claim_that_closing_cuts_off_ends_as_closed(database, db, form):
    async with db.transaction():
        async with broker_of(database).connect() as connection:
            source = await connection.open(Subscription("job", source=jobs(form)))
            await db.execute("lock table job")
            fetching = asyncio.create_task(source.fetch(1, 1000))
            waits = """select count(*) from pg_locks where relation = 'job'::regclass and not granted
                and database = (select oid from pg_database where datname = current_database())"""
            await eventually(lambda: fetching.done() or db.fetchval(waits))
        with pytest.raises(BrokerClosed):
            await fetching

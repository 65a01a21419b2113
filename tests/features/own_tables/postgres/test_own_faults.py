"""Fences, locks and refusals in a service's own table."""

from contextlib import asynccontextmanager

import pytest

from streamfw.broker import Subscription
from streamfw.errors import BrokerRefused
from tests.brokers.postgres.advisory.test_advisory import holds
from tests.brokers.postgres.postgres_kit import ack, fetch

from .kit import broker_of, fill, jobs

pytestmark = pytest.mark.slow


@asynccontextmanager
async def opened(database, table, **options):
    async with broker_of(database).connect() as connection:
        options = {"workers": 10, "dead_letter": "job.dead", **options}
        yield await connection.open(Subscription(table.name, source=table, **options))


async def test_advisory_locks_are_released_and_a_claim_writes_nothing(database, db):
    await fill(db, 30)
    versions = "select array_agg(xmin::text || xmax::text) from job"
    before = await db.fetchval(versions)
    async with opened(database, jobs("advisory")) as source:
        rows = await fetch(source, 10)
        assert await db.fetchval(versions) == before
        await holds(db, 10)
        await ack(source, rows[:7])
        await holds(db, 3)
    await holds(db, 0)


async def test_a_dropped_column_does_not_ask_for_a_migration(database, db):
    async with opened(database, jobs("lease", where="n > 0", payload="why", error=None)) as source:
        await db.execute("alter table job drop n")
        with pytest.raises(BrokerRefused, match=r"n. does not exist.*; the table or its SQL has changed"):
            await fetch(source)

"""The rights that docs/brokers/postgres-operation.md advises are enough, and no more."""

import re
from dataclasses import replace

import asyncpg
import pytest

from streamfw import App, subscriber
from streamfw.errors import BrokerRefused
from streamfw.jobs import Jobs, JobStore
from streamfw.jobs.listing import list_jobs
from streamfw_postgres import PostgresBroker, migrate
from tests.manual.blocks import ROOT
from tests.services.postgres import Postgres


@pytest.mark.slow
async def test_a_role_that_may_only_publish(database: Postgres) -> None:
    text = (ROOT / "docs/brokers/postgres-operation.md").read_text()
    (recipe,) = re.findall(r"```sql\n(create role web.*?)```", text, re.DOTALL)
    await migrate(PostgresBroker(database.dsn))
    admin = await database.as_superuser().connect()
    try:
        await admin.execute(recipe)
        web = replace(database, user="web", password="secret")
        async with App(broker=web.dsn).running() as app:
            await app.publish("orders", 1)
            await app.publish("orders", 2, delay=1)
        jobs = Jobs("exports")
        async with App(broker=web.dsn, components=[jobs]).running() as app:
            ids = [await app.publish("exports", 1), await jobs.publish_all("exports", [2], then="end", unique_key="k")]
            ids.append((await app.publish_unique("exports", 3, "u", if_waiting="replace")).message_id)
            assert [await jobs.cancel(id) for id in ids] == [True] * 3
            assert (await jobs.get(f"{ids[1]}.then")).state == "waiting"
            assert len((await list_jobs(app.connection())).jobs) == 4
            assert await JobStore.of(app.connection()).jobs().prune(1) == 0
        sql = await web.connect()
        try:
            await sql.execute("select streamfw.publish('orders', 'x'::bytea)")
            with pytest.raises(asyncpg.InsufficientPrivilegeError):
                await sql.execute("delete from streamfw.message")
        finally:
            await sql.close()

        @subscriber("orders")
        async def take(number: int) -> None: ...

        with pytest.raises(BrokerRefused, match="the user lacks a right"):
            async with App(take, name="default", broker=web.dsn).running():
                pass
    finally:
        await admin.execute("drop owned by web; drop role web")
        await admin.close()

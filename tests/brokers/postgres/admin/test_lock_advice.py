"""The statement with which the troubleshooting page looks for locks."""

import asyncio

import pytest

from tests.helpers import eventually
from tests.manual.blocks import ROOT, Page

pytestmark = pytest.mark.postgres


async def test_it_leads_from_a_handler_past_the_migration_to_the_report(database):
    (statement,) = [block.code for block in Page(ROOT / "docs/troubleshooting.md").blocks if "blocking" in block.code]
    operator, report, migration, handler = sessions = [await database.connect() for _ in range(4)]

    async def waits_for(waiting, blocking):
        blockers = {row["pid"]: row["waits_for"] for row in await operator.fetch(statement)}
        assert report.get_server_pid() not in blockers
        return blockers.get(waiting.get_server_pid()) == [blocking.get_server_pid()]

    await operator.execute("create table orders (id int)")
    await report.execute("begin; select from orders")
    altering = asyncio.create_task(migration.execute("alter table orders add note text"))
    await eventually(lambda: waits_for(migration, report))
    inserting = asyncio.create_task(handler.execute("insert into orders values (1)"))
    await eventually(lambda: waits_for(handler, migration))
    await operator.execute("select pg_terminate_backend($1)", report.get_server_pid())
    assert await asyncio.gather(altering, inserting) == ["ALTER TABLE", "INSERT 0 1"]
    await asyncio.gather(*(session.close() for session in sessions))

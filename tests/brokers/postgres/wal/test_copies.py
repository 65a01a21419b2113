"""Rows that exist already, copied while their table changes."""

import asyncio
from collections import Counter
from typing import Any

import asyncpg
import pytest

from streamfw import subscriber
from streamfw_postgres import Change, Wal
from streamfw_postgres.sessions.settings import Session
from streamfw_postgres.wal.tables import unseen_by
from tests.helpers import eventually, worked_off
from tests.services.postgres import Postgres

from .kit import Order, app_of

pytestmark = [pytest.mark.slow, pytest.mark.cases("repetition", server="database15")]  # another version


@pytest.mark.sampled
@pytest.mark.cases("repetition", identity="using index by_item")  # another driver or path
@pytest.mark.parametrize("identity", ["default", "full", "using index by_item"])
async def test_rows_that_exist_come_before_their_changes(
    server: Postgres, sql: asyncpg.Connection[Any], identity: str
) -> None:
    """While they are copied, rows are changed, added and deleted. Whoever applies all changes in order has the
    table."""
    copy: dict[int, str] = {}
    operations: Counter[str] = Counter()

    @subscriber(Wal("orders", snapshot=True))
    async def handle(change: Change[Order]) -> None:
        operations[change.operation] += 1
        if change.after is None:
            copy.pop(change.key["id"], None)
        else:
            copy[change.after.id] = change.after.item

    await sql.execute("insert into orders select g, 'old' from generate_series(1, 10000) g")
    await sql.execute("create unique index by_item on orders (item, id)")
    await sql.execute(f"alter table orders replica identity {identity}")
    async with app_of(server, handle).running():
        for turn in range(40):
            await sql.execute("update orders set item = $2 where id % 97 = $1", turn, f"new {turn}")
            await sql.execute("delete from orders where id = $1", 9000 + turn)
            await sql.execute("insert into orders values ($1, 'added')", 20_000 + turn)
            await asyncio.sleep(0.01)

        table = dict(map(tuple, await sql.fetch("select id, item from orders")))
        await worked_off(lambda: len(copy.items() ^ table.items()))
        # The mirror can be complete before the last chunk, whose rows came as inserts too.
        await eventually(lambda: sql.fetchval("select finished from streamfw.table_copy"))
        assert operations["snapshot"] > 5000
        before = operations["snapshot"]
    async with app_of(server, handle).running():  # it is copied once
        await sql.execute("insert into orders values (0, 'last')")
        await eventually(lambda: copy == {**table, 0: "last"})
    assert operations["snapshot"] == before


async def test_a_copy_goes_on_while_there_are_always_changes(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    copied = 0
    going = True

    @subscriber(Wal("orders", snapshot=True), workers=10)
    async def handle(change: Change[Order]) -> None:
        nonlocal copied
        copied += change.operation == "snapshot"
        await asyncio.sleep(0.01)

    async def write() -> None:
        while going:
            await sql.execute("update orders set item = 'new' where id <= 5")
            await asyncio.sleep(0.01)

    await sql.execute("insert into orders select g, 'old' from generate_series(1, 3000) g")
    async with app_of(server, handle).running():
        writing = asyncio.create_task(write())
        try:
            await worked_off(lambda: 2900 - copied)
        finally:
            going = False
            await writing


async def test_a_copy_goes_on_if_the_log_is_cut_as_a_chunk_begins(server, sql, monkeypatch):
    copied, began, execute = set(), asyncio.Event(), Session.execute

    async def answer_to_begin_is_late(session, query, *args, **options):
        answer = await execute(session, query, *args, **options)
        if query == "BEGIN;" and "copying" in session.get_settings().application_name and not began.is_set():
            began.set()
            await asyncio.Future()
        return answer

    @subscriber(Wal("orders", snapshot=True))
    async def handle(order: Order) -> None:
        copied.add(order.id)

    monkeypatch.setattr(Session, "execute", answer_to_begin_is_late)
    await sql.execute("insert into orders select g, 'old' from generate_series(1, 3) g")
    async with app_of(server, handle).running():
        await eventually(began.is_set)
        await sql.execute(
            "select pg_terminate_backend(active_pid) from pg_replication_slots where database = current_database()"
        )
        await eventually(lambda: copied == {1, 2, 3})


def test_what_a_snapshot_does_not_see() -> None:
    unseen = unseen_by("100:110:103,105")
    assert [xid for xid in range(98, 113) if unseen(xid)] == [103, 105, 110, 111, 112]
    unseen = unseen_by(f"{2**32 + 5}:{2**32 + 8}:")  # the log has only 32 bits
    assert [xid for xid in (2**32 - 1, 5, 7, 8, 9) if unseen(xid)] == [8, 9]

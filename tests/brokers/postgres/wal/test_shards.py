"""Changes of one table that several processes read, because its rows are divided into shards."""

import asyncio
from collections import defaultdict
from typing import Any

import asyncpg
import pytest

from streamfw import App, subscriber
from streamfw.errors import BrokerRefused
from streamfw_postgres import Change, Wal
from streamfw_postgres.sessions.dedicated import DedicatedConnection
from streamfw_postgres.wal.reader import _SLOT_AND_START_TIME
from streamfw_postgres.wal.shards import _MEMBERS
from tests.helpers import eventually, pumps_of
from tests.services.postgres import Postgres

from .kit import Order, app_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.usefixtures("migrated"),
    pytest.mark.cases("repetition", server="database15"),  # another version
]

SHARDS = 4


def _shards(app: App) -> float:
    return app.snapshot().subscribers[0].source["shards"]


def _difference(found: list[str], expected: list[str]) -> str:
    """Say what is wrong with the versions of a row."""
    missing = [one for one in expected if one not in found]
    place = next((at for at, pair in enumerate(zip(found, expected, strict=False)) if pair[0] != pair[1]), 0)
    return f"missing {missing[:5]}, {len(found) - len(set(found))} twice, at {place}: {found[place : place + 8]}"


@pytest.mark.long
async def test_processes_share_the_changes_of_a_table(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    """More of them join while rows change. Every change is handled once, and those of a row in order. When they leave,
    the others take over."""
    seen: dict[int, list[str]] = defaultdict(list)
    by: dict[str, int] = defaultdict(int)

    def member(name: str) -> App:
        @subscriber(Wal("orders", shards=SHARDS), ordered_by="key", workers=8)
        async def handle(change: Change[Order]) -> None:
            by[name] += 1
            after = change.after
            await asyncio.sleep(0.001)
            seen[change.key["id"]].append("deleted" if after is None else after.item)

        return app_of(server, handle)

    rows = range(200)
    versions = 0

    async def write(seconds: float) -> None:
        nonlocal versions
        end = asyncio.get_running_loop().time() + seconds
        while asyncio.get_running_loop().time() < end:
            versions += 1
            await sql.execute("update orders set item = $1", str(versions))
            await asyncio.sleep(0.05)

    first, second, third = member("first"), member("second"), member("third")
    async with first.running():
        await sql.execute("insert into orders select g, '0' from generate_series(0, 199) g")
        await write(0.5)
        await eventually(lambda: _shards(first) == 4)
        async with second.running():
            writing = asyncio.create_task(write(5.0))
            await eventually(lambda: (_shards(first), _shards(second)) == (2, 2))
            async with third.running():
                await eventually(lambda: sorted(map(_shards, (first, second, third))) == [1, 1, 2])
                await writing
                await write(0.5)  # the third may have joined after the last change
                await eventually(lambda: all(seen[row][-1:] == [str(versions)] for row in rows))
                expected = [*map(str, range(versions + 1))]
                assert [_difference(found, expected) for found in seen.values() if found != expected] == []
                assert all(by[name] > 0 for name in ("first", "second", "third"))
            await eventually(lambda: (_shards(first), _shards(second)) == (2, 2))
        await sql.execute("delete from orders")
        await eventually(lambda: all(seen[row][-1:] == ["deleted"] for row in rows))


async def test_a_process_with_its_share_does_not_ask_for_other_shards(server, sql, monkeypatch):
    def member():
        @subscriber(Wal("orders", shards=SHARDS))
        async def handle(change: Change[Order]) -> None: ...

        return app_of(server, handle)

    statements, fetch = [], DedicatedConnection.fetch
    monkeypatch.setattr(
        DedicatedConnection, "fetch", lambda role, *what: statements.append(what[0]) or fetch(role, *what)
    )

    async def rests():
        statements.clear()
        await eventually(lambda: statements.count(_MEMBERS) >= 4)
        return _SLOT_AND_START_TIME not in statements

    async with member().running() as first, member().running() as second:
        await eventually(lambda: (_shards(first), _shards(second)) == (2, 2))
        await eventually(rests)


async def test_a_paused_subscriber_leaves_its_shards_to_others(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    def member() -> App:
        @subscriber(Wal("orders", shards=SHARDS))
        async def handle(order: Order) -> None: ...

        return app_of(server, handle)

    first, second = member(), member()
    async with first.running(), second.running():
        await eventually(lambda: (_shards(first), _shards(second)) == (2, 2))
        await first.pause("handle")
        await eventually(lambda: _shards(second) == 4)
        await first.resume("handle")
        await eventually(lambda: (_shards(first), _shards(second)) == (2, 2))


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("columns", "row"),
    [
        ("id bigint primary key", "g"),
        ("id text primary key", "'order ' || g"),
        ("id varchar(20) primary key", "'order ' || g"),
        ("id uuid primary key", "gen_random_uuid()"),
        ("id numeric primary key", "g / 7.0"),
        ("tenant int, id int, primary key (tenant, id)", "1, g"),
    ],
)
async def test_keys_of_many_types(server: Postgres, sql: asyncpg.Connection[Any], columns: str, row: str) -> None:
    seen: list[str] = []

    @subscriber(Wal("thing", shards=SHARDS))
    async def handle(change: Change) -> None:  # type: ignore[type-arg]
        seen.append(str(change.key))

    await sql.execute(f"create table thing ({columns})")
    async with app_of(server, handle).running():
        await sql.execute(f"insert into thing select {row} from generate_series(1, 100) g")
        await eventually(lambda: len(seen) == 100)
        assert len(set(seen)) == 100
        # Each slot has some of them.
        filters = await sql.fetch("select (to_jsonb(p) ->> 'rowfilter') from pg_publication_tables p")
        for (condition,) in filters:
            assert 5 < await sql.fetchval(f"select count(*) from thing where {condition}") < 60


async def test_a_row_that_moves_to_another_shard(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    """It leaves one shard as a delete, and arrives in the other one as an insert."""
    seen: list[tuple[str, Any]] = []

    @subscriber(Wal("orders", shards=SHARDS))
    async def handle(change: Change[Order]) -> None:
        seen.append((change.operation, change.key["id"] if change.after is None else change.after.id))

    await sql.execute("insert into orders select g, 'tea' from generate_series(1, 20) g")
    async with app_of(server, handle).running():
        await sql.execute("update orders set id = id + 100")
        await eventually(lambda: {key for _, key in seen} >= set(range(101, 121)))
        moved = {key for operation, key in seen if operation == "delete"}
        arrived = {key - 100 for operation, key in seen if operation == "insert"}
        assert moved == arrived
        assert 0 < len(moved) < 20


async def test_a_key_that_cannot_be_divided(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    @subscriber(Wal("thing", shards=2))
    async def handle(change: Change) -> None: ...  # type: ignore[type-arg]

    await sql.execute("create type color as enum ('red'); create table thing (id color primary key)")
    with pytest.raises(BrokerRefused, match="cannot divide"):
        async with app_of(server, handle).running():
            pass
    await sql.execute("drop table thing; create table thing (id int); alter table thing replica identity full")
    with pytest.raises(BrokerRefused, match="has no primary key"):
        async with app_of(server, handle).running():
            pass


async def test_existing_rows_of_all_shards(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    copy: dict[int, str] = {}
    operations: list[str] = []

    @subscriber(Wal("orders", shards=2, snapshot=True), ordered_by="key")
    async def handle(change: Change[Order]) -> None:
        operations.append(change.operation)
        if change.after is not None:
            copy[change.after.id] = change.after.item

    await sql.execute("insert into orders select g, 'old' from generate_series(1, 3000) g")
    async with app_of(server, handle).running():
        await sql.execute("update orders set item = 'new' where id % 7 = 0")
        await eventually(lambda: len(copy) == 3000)
        await eventually(lambda: sum(item == "new" for item in copy.values()) == 3000 // 7)
    assert operations.count("snapshot") <= 3000


@pytest.mark.sampled
@pytest.mark.parametrize("step", ["resume", "lose"])
async def test_a_suspended_shard_begins_nothing_when_another_one_goes_on(server, sql, step):
    begun = []

    @subscriber(Wal("orders", shards=2), ordered_by="key")
    async def handle(order: Order) -> None:
        begun.append(order.id)

    async with app_of(server, handle).running() as app:
        await eventually(lambda: _shards(app) == 2)
        first, second = pumps_of(app)[0].source.feeds
        first.suspend()
        second.suspend()
        getattr(first, step)()
        await sql.execute("insert into orders select n, 'tea' from generate_series(1, 20) n")
        await eventually(lambda: begun or first.in_flight or second.in_flight)
        await asyncio.sleep(0.1)
        assert not begun
        second.resume()
        await eventually(lambda: len(begun) == 20)

"""Changes of tables, from the write-ahead log, and messages in it."""

import asyncio
import datetime as dt
import enum
import time
import uuid
from collections import Counter
from contextlib import AsyncExitStack
from decimal import Decimal
from typing import Annotated, Any

import asyncpg
import msgspec
import pytest

from streamfw import App, Limit, Message, UnitConnection, subscriber
from streamfw.errors import BrokerRefused
from streamfw.inbox import Inbox
from streamfw.testing import TestApp
from streamfw_postgres import Change, PostgresBroker, SlotWatch, Wal, WalMessages, migrate, slot_watch
from streamfw_postgres.wal import columns, distribution, reader, readers
from streamfw_postgres.wal.values import built_in_types
from tests.helpers import PATIENCE, eventually, pumps_of
from tests.services.postgres import Postgres
from tests.services.proxy import Proxy

from .kit import Order, app_of

pytestmark = [
    pytest.mark.usefixtures("migrated"),
    pytest.mark.cases("repetition", server="database15"),  # another version
]


async def test_changes_arrive_after_their_commit(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    seen: list[Change[Order]] = []

    @subscriber(Wal("orders"))
    async def handle(change: Change[Order]) -> None:
        seen.append(change)

    async with app_of(server, handle).running():
        await sql.execute("insert into orders values (1, 'tea'), (2, 'milk')")
        await sql.execute("update orders set item = 'coffee' where id = 1; delete from orders where id = 2")
        async with sql.transaction():
            await sql.execute("insert into orders values (3, 'never')")
            await eventually(lambda: len(seen) >= 4)
            await asyncio.sleep(0.1)
            assert len(seen) == 4
            await sql.execute("truncate orders")
        await eventually(lambda: len(seen) == 6)
    assert [(one.operation, one.after, one.key) for one in seen] == [
        ("insert", Order(1, "tea"), {"id": 1}),
        ("insert", Order(2, "milk"), {"id": 2}),
        ("update", Order(1, "coffee"), {"id": 1}),
        ("delete", None, {"id": 2}),
        ("insert", Order(3, "never"), {"id": 3}),
        ("truncate", None, {}),
    ]
    assert seen[0].xid == seen[1].xid != seen[2].xid
    assert abs(seen[0].committed_at - dt.datetime.now(dt.UTC)) < dt.timedelta(minutes=1)


class Kind(enum.Enum):
    NEW = "new"
    OLD = "old"


class Everything(msgspec.Struct):
    id: int
    price: Decimal
    ratio: float
    done: bool
    kind: Kind
    code: uuid.UUID
    at: dt.datetime
    day: dt.date
    hour: dt.time
    lasts: dt.timedelta
    raw: bytes
    numbers: list[int]
    texts: list[str | None]
    address: dict[str, Any]
    note: str | None
    domain: int
    later: str = "default"


async def test_values_of_many_types(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    """Also with a changed row, whose values take another way."""
    seen: list[Everything] = []

    @subscriber(Wal("shop.everything"))
    async def handle(row: Everything) -> None:
        seen.append(row)

    await sql.execute("""
create schema shop; create type shop.kind as enum ('new', 'old'); create domain shop.positive as int check (value > 0);
create table shop.everything (id bigint primary key, unused text default 'x', price numeric(20, 10), ratio float8,
  done bool, kind shop.kind, code uuid, at timestamptz, day date, hour time, lasts interval, raw bytea, numbers int[],
  texts text[], address jsonb, note text, domain shop.positive)""")
    async with app_of(server, handle).running():
        await sql.execute("""
insert into shop.everything values (1, null, 1.5000000001, 0.1, true, 'old', '0193e5a0-0000-7000-8000-000000000001',
  '2026-12-22 12:00:00.5+02', '2026-12-22', '12:30', '1 day 2 hours', '\\x00ff', '{1,2}', '{a,null,"b \\"c\\", {d}"}',
  '{"city": "Berlin"}', null, 7)""")
        await sql.execute("update shop.everything set done = true")
        await eventually(lambda: len(seen) == 2)
    assert seen[0] == seen[1]
    assert seen[0] == Everything(
        id=1,
        price=Decimal("1.5000000001"),
        ratio=0.1,
        done=True,
        kind=Kind.OLD,
        code=uuid.UUID("0193e5a0-0000-7000-8000-000000000001"),
        at=dt.datetime(2026, 12, 22, 10, 0, 0, 500_000, dt.UTC),
        day=dt.date(2026, 12, 22),
        hour=dt.time(12, 30),
        lasts=dt.timedelta(days=1, hours=2),
        raw=b"\x00\xff",
        numbers=[1, 2],
        texts=["a", None, 'b "c", {d}'],
        address={"city": "Berlin"},
        note=None,
        domain=7,
    )


@pytest.mark.slow
async def test_another_process_takes_over(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    seen: list[tuple[str, int]] = []

    def member(name: str) -> App:
        @subscriber(Wal("orders"), ordered_by="key")
        async def handle(order: Order) -> None:
            seen.append((name, order.id))

        return app_of(server, handle)

    first, second = member("first"), member("second")
    async with second.running():
        await eventually(lambda: "retained_bytes" in second.snapshot().subscribers[0].source)  # it reads
        async with first.running():
            await sql.execute("insert into orders select g, 'tea' from generate_series(1, 100) g")
            await eventually(lambda: len(seen) == 100)
            assert {name for name, _ in seen} == {"second"}
            await eventually(lambda: "standing by" in str(first.health()))
        async with first.running():
            await second.pause("handle")
            await sql.execute("insert into orders select g, 'tea' from generate_series(101, 200) g")
            await eventually(lambda: len(seen) == 200)
    assert seen[100:] == [("first", number) for number in range(101, 201)]


@pytest.mark.slow
async def test_processes_that_create_the_slot_together(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    seen: list[int] = []

    def member() -> App:
        @subscriber(Wal("orders"))
        async def handle(order: Order) -> None:
            seen.append(order.id)

        return app_of(server, handle)

    async with AsyncExitStack() as stack:
        await asyncio.gather(*(stack.enter_async_context(member().running()) for _ in range(5)))
        await sql.execute("insert into orders values (1, 'tea')")
        await eventually(lambda: seen == [1])


@pytest.mark.slow
async def test_a_lost_connection_repeats_nothing(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    """Changes that are here already are not taken again."""
    seen: Counter[int] = Counter()

    @subscriber(Wal("orders"), workers=20)
    async def handle(order: Order) -> None:
        await asyncio.sleep(0.01)
        seen[order.id] += 1

    async with app_of(server, handle).running():
        for start in range(0, 2000, 100):
            await sql.execute("insert into orders select g, 'tea' from generate_series($1::int, $1 + 99) g", start)
            await sql.execute(
                "select pg_terminate_backend(active_pid) from pg_replication_slots "
                "where active and database = current_database()"
            )
            await asyncio.sleep(0.05)
        await eventually(lambda: len(seen) == 2000)
    assert set(seen.values()) == {1}


@pytest.mark.slow
async def test_what_is_not_settled_comes_again(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    """With the rest of its transaction, because only a finished beginning is skipped."""
    seen: list[int] = []
    hold = asyncio.Event()

    @subscriber(Wal("orders"), workers=5)
    async def handle(order: Order) -> None:
        if order.id == 7:
            await hold.wait()
        seen.append(order.id)

    async with app_of(server, handle, drain_timeout=0.3).running():
        await sql.execute("insert into orders select g, 'tea' from generate_series(1, 5) g")
        await sql.execute("insert into orders select g, 'tea' from generate_series(6, 8) g")
        await eventually(lambda: sorted(seen) == [1, 2, 3, 4, 5, 6, 8])
    seen.clear()
    hold.set()
    async with app_of(server, handle).running():
        await eventually(lambda: {7, 8} <= set(seen))
    assert sorted(seen) == [7, 8]


@pytest.mark.slow
async def test_effects_in_the_same_database_happen_once(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    await sql.execute("create table shipped (id int)")
    await migrate(PostgresBroker(server.dsn))

    @subscriber(Wal("orders"), transactional="default", workers=4)
    async def ship(order: Order, db: Annotated[Any, UnitConnection]) -> None:
        await db.execute("insert into public.shipped values ($1)", order.id)

    await sql.execute("select 1")
    for turn in range(3):
        async with app_of(server, ship, middleware=[Inbox()], drain_timeout=0.0).running():
            await sql.execute("insert into orders select g, 'tea' from generate_series($1::int, $1 + 99) g", turn * 100)
            await asyncio.sleep(0.05)
    async with app_of(server, ship, middleware=[Inbox()]).running():

        async def shipped() -> bool:
            return await sql.fetchrow("select count(*), count(distinct id) from shipped") == (300, 300)

        await eventually(shipped)


@pytest.mark.repetition
async def test_nothing_is_confirmed_before_it_was_handled(
    server: Postgres, sql: asyncpg.Connection[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also if everything before it ends while the types of its table are looked up."""
    monkeypatch.setattr(readers, "_SILENCE_TIMEOUT", 3.0)
    ask = columns.RelationCompleter._load_types

    async def slowly(self: columns.RelationCompleter, unknown: Any) -> None:
        await asyncio.sleep(0.2)
        await ask(self, unknown)

    monkeypatch.setattr(columns.RelationCompleter, "_load_types", slowly)
    hold, slot = asyncio.Event(), f"{server.database}_both"
    begun = 0

    @subscriber(Wal("orders", slot=slot))
    async def order(order: Order) -> None: ...

    @subscriber(Wal("moods", slot=slot))
    async def mood(row: dict[str, Any]) -> None:
        nonlocal begun
        begun += 1
        await hold.wait()

    await sql.execute("create type mood as enum ('good'); create table moods (id int primary key, mood mood)")
    await sql.execute("create table others (id int)")
    async with app_of(server, order, mood, drain_timeout=0.3).running():
        await sql.execute(
            "begin; insert into orders values (1, 'tea'); commit; begin; insert into moods values (1, 'good'); commit"
        )
        await eventually(lambda: begun == 1)
        await sql.execute("insert into others values (1)")  # the log goes on, and the server says so
        await asyncio.sleep(2.5)
    hold.set()
    async with app_of(server, order, mood).running():
        await eventually(lambda: begun == 2)


@pytest.mark.slow
async def test_a_blocked_event_loop_loses_nothing(
    server: Postgres, sql: asyncpg.Connection[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Changes that wait in the old connection must not hide those that come again."""
    monkeypatch.setattr(readers, "_SILENCE_TIMEOUT", 1.0)
    monkeypatch.setattr(distribution, "_MAX_WAITING", 50)
    monkeypatch.setattr(reader, "_MAX_BATCH", 20)
    seen: set[int] = set()
    blocked = False

    @subscriber(Wal("orders"), workers=3)
    async def handle(order: Order) -> None:
        nonlocal blocked
        await asyncio.sleep(0)
        if order.id == 30 and not blocked:
            blocked = True
            time.sleep(1.5)  # noqa: ASYNC251
        seen.add(order.id)

    async with app_of(server, handle).running():
        await sql.execute("insert into orders select g, 'tea' from generate_series(1, 1000) g")
        await eventually(lambda: len(seen) == 1000)


async def test_the_primary_key_identifies_rows_of_full_identity(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    """The log says that all columns do. Then a changed row would have another key, and no order."""
    seen: list[tuple[str | None, Change[Order]]] = []

    @subscriber(Wal("orders"), ordered_by="key")
    async def handle(change: Change[Order], message: Message) -> None:
        seen.append((message.key, change))

    await sql.execute("alter table orders replica identity full")
    async with app_of(server, handle).running():
        await sql.execute("insert into orders values (1, 'tea')")
        await sql.execute("update orders set item = 'milk'; delete from orders")
        await eventually(lambda: len(seen) == 3)
    assert [(key, change.key) for key, change in seen] == [("1", {"id": 1})] * 3
    assert seen[1][1].before == seen[0][1].after == Order(1, "tea")


async def test_a_publication_of_some_rows_and_columns(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    """It also limits the copy of existing rows."""
    seen: list[dict[str, Any]] = []

    @subscriber(Wal("orders", snapshot=True, publication="few"))
    async def handle(row: dict[str, Any]) -> None:
        seen.append(row)

    await sql.execute("create publication few for table orders (id) where (id > 5)")
    await sql.execute("insert into orders select g, 'old' from generate_series(1, 7) g")
    async with app_of(server, handle).running():
        await eventually(lambda: len(seen) == 2)
        await sql.execute("insert into orders values (0, 'new'), (8, 'new')")
        await eventually(lambda: len(seen) == 3)
    assert seen == [{"id": 6}, {"id": 7}, {"id": 8}]


@pytest.mark.long
async def test_a_large_transaction_waits_outside(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    """Far larger than what may wait in the process."""
    seen = 0

    @subscriber(Wal("orders"), workers=10)
    async def handle(order: Order) -> None:
        nonlocal seen
        seen += 1

    app = app_of(server, handle)
    async with app.running():
        await sql.execute("insert into orders select g, repeat('x', 1000) from generate_series(1, 60000) g")
        await eventually(lambda: seen == 60_000, 60)


@pytest.mark.slow
async def test_two_tables_of_one_slot(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    seen: list[tuple[str, int]] = []
    slot = f"{server.database}_both"

    @subscriber(Wal("orders", slot=slot))
    async def orders(order: Order) -> None:
        seen.append(("order", order.id))

    @subscriber(Wal("items", slot=slot, operations=("insert",)))
    async def items(item: Order) -> None:
        seen.append(("item", item.id))

    await sql.execute("create table items (id int primary key, item text not null)")
    async with app_of(server, orders, items).running():
        await sql.execute("insert into orders values (1, 'tea'); insert into items values (1, 'tea')")
        await sql.execute("update orders set item = 'x'; update items set item = 'x'")
        await eventually(lambda: sorted(seen) == [("item", 1), ("order", 1), ("order", 1)])

    async def alone() -> None:
        async with app_of(server, orders).running() as app:
            await sql.execute("insert into items values (2, 'tea')")
            await eventually(lambda: app.failure)

    with pytest.raises(BrokerRefused, match="no subscriber of this process takes its changes"):
        await alone()
    assert len(seen) == 3


async def until_the_slot_has_caught_up(sql):
    """Other tests write to this server too, so the goal is a fixed position, for the slot of this database."""
    written = await sql.fetchval("select pg_current_wal_insert_lsn()")
    await sql.execute("create table flushing ()")  # its commit writes the log up to there
    passed = "select confirmed_flush_lsn >= $1 from pg_replication_slots where database = current_database()"
    await eventually(lambda: sql.fetchval(passed, written))


@pytest.mark.slow
async def test_messages_without_a_table(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    """They belong to the transaction, and come in order with the changes of tables."""
    seen: list[Any] = []
    slot = f"{server.database}_both"

    @subscriber(WalMessages("placed", slot=slot), ordered_by="partition")
    async def placed(order: Order, message: Message) -> None:
        seen.append(order)
        assert abs(message.timestamp - time.time()) < 60

    @subscriber(Wal("orders", slot=slot))
    async def handle(order: Order) -> None: ...

    emit = "select pg_logical_emit_message($1, $2, $3)"
    async with app_of(server, placed, handle).running():
        async with sql.transaction():
            await sql.execute("insert into orders values (1, 'tea')")
            await sql.fetch(emit, True, "placed", '{"id": 1, "item": "tea"}')
            await sql.fetch(emit, True, "another prefix", "{}")
            await asyncio.sleep(0.1)
            assert seen == []
        transaction = sql.transaction()
        await transaction.start()
        await sql.fetch(emit, True, "placed", '{"id": 2, "item": "never"}')
        await transaction.rollback()
        await sql.fetch(emit, True, "placed", '{"id": 3, "item": "milk"}')
        await eventually(lambda: seen == [Order(1, "tea"), Order(3, "milk")])
        await sql.fetch(emit, False, "another prefix", "x" * 100_000)
        await until_the_slot_has_caught_up(sql)


async def test_messages_alone_need_no_table(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    seen: list[int] = []

    @subscriber(WalMessages("numbers"))
    async def handle(number: int) -> None:
        seen.append(number)

    async with app_of(server, handle).running():
        await sql.fetch("select pg_logical_emit_message(true, 'numbers', g::text) from generate_series(1, 100) g")
        await eventually(lambda: sorted(seen) == list(range(1, 101)))


async def test_dead_letters_are_json(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    letters: list[Message] = []

    @subscriber(Wal("orders"), attempts=1)
    async def handle(order: Order) -> None:
        raise ValueError("no stock")

    @subscriber("orders.dead", group="archive")
    async def bury(message: Message) -> None:
        letters.append(message)

    async with app_of(server, handle, bury).running():
        await sql.execute("insert into orders values (1, 'tea')")
        await eventually(lambda: letters)
    change = msgspec.json.decode(letters[0].body, type=Change[Order])
    assert (change.operation, change.after, letters[0].key) == ("insert", Order(1, "tea"), "1")


async def test_a_column_that_is_gone_stops_the_app(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    """A new column does not."""
    seen: list[int] = []

    @subscriber(Wal("orders"))
    async def handle(order: Order) -> None:
        seen.append(order.id)

    async def altered() -> None:
        async with app_of(server, handle).running() as app:
            await sql.execute("alter table orders add column more text; insert into orders values (1, 'tea', 'more')")
            await eventually(lambda: seen == [1])
            await sql.execute("alter table orders drop column item; insert into orders values (2)")
            await eventually(lambda: app.failure)

    with pytest.raises(BrokerRefused, match="has no column 'item', which Order needs"):
        await altered()


async def test_a_table_that_was_created_again_stops_the_app(
    server: Postgres, sql: asyncpg.Connection[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """It has left the publication, so its changes would be missed in silence."""
    monkeypatch.setattr(reader, "_STATUS_INTERVAL", 0.2)

    @subscriber(Wal("orders"))
    async def handle(order: Order) -> None: ...

    async def run() -> None:
        async with app_of(server, handle).running():
            await sql.execute("begin; drop table orders; create table orders (id int primary key, item text); commit")
            await asyncio.sleep(15)

    with pytest.raises(BrokerRefused, match=r"has changed, so changes are missed: execute `alter publication .* add"):
        await run()


@pytest.mark.slow
async def test_nobody_reads_on_while_a_handler_of_a_living_process_runs(
    server: Postgres, sql: asyncpg.Connection[Any]
) -> None:
    """Although the slot is free, because the connection for the log was lost."""
    seen: list[tuple[str, int]] = []
    hold = asyncio.Event()

    def member(name: str) -> App:
        @subscriber(Wal("orders"))
        async def handle(order: Order) -> None:
            seen.append((name, order.id))
            await hold.wait()

        return app_of(server, handle)

    first, second = member("first"), member("second")
    end = "select pg_terminate_backend(active_pid) from pg_replication_slots where database = current_database()"
    async with first.running():
        await eventually(lambda: "retained_bytes" in first.snapshot().subscribers[0].source)
        async with second.running():
            await sql.execute("insert into orders values (1, 'tea')")
            await eventually(lambda: seen)
            for order in range(2, 7):
                await sql.execute(end)
                await sql.execute("insert into orders values ($1, 'tea')", order)
                await asyncio.sleep(0.3)
            assert seen == [("first", 1)]
            hold.set()
            await eventually(lambda: len(seen) == 6)
    assert seen == [("first", order) for order in range(1, 7)]


@pytest.mark.slow
async def test_a_handler_of_a_lost_change_settles_no_other_one(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    """Changes come again when another subscriber of the slot was paused, while the first handler still runs."""
    seen: list[int] = []
    hold = asyncio.Event()

    @subscriber(Wal("orders", slot=f"both_{server.database}"[:63]), workers=2)
    async def handle(order: Order) -> None:
        seen.append(order.id)
        if len(seen) == 1:
            await hold.wait()
        else:
            await asyncio.sleep(0.5)

    @subscriber(Wal("others", slot=f"both_{server.database}"[:63]))
    async def other(row: dict[str, int]) -> None: ...

    await sql.execute("create table others (id int primary key)")
    app = app_of(server, handle, other)
    async with app.running():
        await sql.execute("insert into orders values (1, 'tea')")
        await eventually(lambda: seen == [1])
        await app.pause("other")
        await app.resume("other")
        await eventually(lambda: seen == [1, 1])
        hold.set()  # it ends before the second one
        await sql.execute("create table more as select generate_series(1, 10000)")
        await until_the_slot_has_caught_up(sql)


async def test_a_forgotten_slot_makes_an_app_unhealthy(
    server: Postgres, sql: asyncpg.Connection[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(slot_watch, "_POLL_INTERVAL_SECONDS", 0.1)
    await sql.execute("select pg_create_logical_replication_slot($1, 'pgoutput')", f"forgotten_{server.database}"[:63])
    app = app_of(server, components=[SlotWatch(max_retained=1_000_000)])
    async with app.running():
        await sql.execute("create table others as select repeat('x', 1000) from generate_series(1, 2000)")
        await eventually(lambda: "of its log for slot" in str(app.health()))
        gauges = app.snapshot().components[0].gauges
        assert gauges["unread_slots"] >= 1
        assert gauges["retained_bytes"] > 1_000_000
    with pytest.raises(ExceptionGroup) as caught:
        App(broker="memory://", components=[SlotWatch()]).build()
    assert "on Postgres in the app" in str(caught.value.exceptions)


async def test_a_slot_that_was_dropped_is_no_secret(
    server: Postgres, sql: asyncpg.Connection[Any], caplog: pytest.LogCaptureFixture
) -> None:
    """With ``auto_migrate``, the app creates it again, and has missed changes."""

    @subscriber(Wal("orders"))
    async def handle(order: Order) -> None: ...

    async with app_of(server, handle).running():
        pass
    assert "created again" not in caplog.text
    drop = "select pg_drop_replication_slot(slot_name) from pg_replication_slots where database = current_database()"
    await eventually(lambda: sql.fetch(f"{drop} and not active"))
    async with app_of(server, handle).running():
        assert "was created again: its subscribers have missed all changes" in caplog.text


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize("prefetch", [1, 100], ids=["full", "with room"])
async def test_a_suspended_subscriber_ends_if_its_slot_is_gone_after_the_outage(server, sql, prefetch):
    begun = asyncio.Event()
    suspended = asyncio.Event()
    drop = "select pg_drop_replication_slot(slot_name) from pg_replication_slots where database = current_database()"

    @subscriber(Wal("orders"), ordered_by="key", prefetch=prefetch)
    async def handle(order: Order) -> None:
        begun.set()
        await suspended.wait()

    async def run(proxy):
        async with app_of(server.at(proxy.host, proxy.port), handle).running() as app:
            await sql.execute("insert into orders select n, 'tea' from generate_series(1, 9) n")
            await begun.wait()
            await proxy.refuse()
            proxy.cut()
            await eventually(lambda: pumps_of(app)[0].source.feeds[0].is_pausing)
            suspended.set()
            await eventually(lambda: sql.fetch(f"{drop} and not active"))
            await proxy.listen()
            await asyncio.sleep(PATIENCE)

    async with Proxy.to_tcp("127.0.0.1", server.port) as proxy:
        with pytest.raises(BrokerRefused, match="was dropped"):
            await run(proxy)


@pytest.mark.repetition
async def test_an_idle_slot_does_not_hold_back_the_log(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    @subscriber(Wal("orders"))
    async def handle(order: Order) -> None: ...

    await sql.execute("create table others (text text)")
    async with app_of(server, handle).running():
        await sql.execute("insert into others select repeat('x', 1000) from generate_series(1, 5000)")
        await until_the_slot_has_caught_up(sql)


@pytest.mark.parametrize(
    ("prepare", "source", "said"),
    [
        ("select 1", Wal("unknown"), "there is no table 'unknown'"),
        ("create table bare (id int)", Wal("bare"), "has no primary key"),
        ("select 1", Wal("orders"), "the log is not prepared"),
    ],
)
async def test_mistakes(server: Postgres, sql: asyncpg.Connection[Any], prepare: str, source: Wal, said: str) -> None:
    await sql.execute(prepare)
    await migrate(PostgresBroker(server.dsn))

    @subscriber(source)
    async def handle(order: Order) -> None: ...

    with pytest.raises(BrokerRefused, match=said):
        async with App(handle, name="default", broker=PostgresBroker(server.dsn)).running():
            pass


@pytest.mark.parametrize(
    ("first", "second", "said"),
    [
        (Wal("orders", slot="one"), Wal("orders", slot="one"), "two subscribers take the changes of 'orders'"),
        (Wal("orders", slot="one"), Wal("items", slot="one", publication="all"), "has publications 'one' and 'all'"),
    ],
)
def test_subscribers_that_cannot_share_a_slot(first: Wal, second: Wal, said: str) -> None:
    @subscriber(first)
    async def one(order: Order) -> None: ...

    @subscriber(second, group="others")
    async def another(order: Order) -> None: ...

    with pytest.raises(ExceptionGroup) as caught:
        App(one, another, name="default", broker="postgres://localhost/shop").build()
    assert said in str(caught.value.exceptions)


async def test_in_a_test_app() -> None:
    """Without a server: tests publish rows, or changes."""
    rows: list[Order] = []
    changes: list[Change[Order]] = []

    @subscriber(Wal("orders"))
    async def take_row(order: Order) -> None:
        rows.append(order)

    @subscriber(Wal("items"))
    async def take_change(change: Change[Order]) -> None:
        changes.append(change)

    change = Change(operation="insert", table="items", after=Order(1, "tea"), committed_at=dt.datetime.now(dt.UTC))
    async with TestApp(App(take_row, take_change, broker="postgres://localhost/shop")) as tb:
        await tb.publish("orders", Order(1, "tea"))
        await tb.publish("items", change)
        await tb.settle()
    assert (rows, changes) == ([Order(1, "tea")], [change])


@pytest.mark.slow
async def test_a_partitioned_table(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    seen: list[int] = []

    @subscriber(Wal("parted", snapshot=True))
    async def handle(order: Order) -> None:
        seen.append(order.id)

    await sql.execute("""
create table parted (id int primary key, item text not null) partition by range (id);
create table low partition of parted for values from (0) to (10);
create table high partition of parted for values from (10) to (20);
insert into parted values (1, 'a'), (11, 'b')""")
    async with app_of(server, handle).running():
        await eventually(lambda: sorted(seen) == [1, 11])
        await sql.execute("insert into parted values (2, 'a'), (12, 'b')")
        await eventually(lambda: sorted(seen) == [1, 2, 11, 12])


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.parametrize(("shards", "turns"), [(1, 0), (3, 0), (3, 3)])
async def test_a_process_that_was_suspended_begins_nothing_old(
    server: Postgres, sql: asyncpg.Connection[Any], monkeypatch: pytest.MonkeyPatch, shards: int, turns: int
) -> None:
    """The server has given the log to another process meanwhile."""
    monkeypatch.setattr(readers, "_SILENCE_TIMEOUT", 3.0)
    seen: Counter[int] = Counter()
    before: set[int] = set()

    def member() -> App:
        @subscriber(Wal("orders", shards=shards))
        async def handle(order: Order) -> None:
            seen[order.id] += 1
            if order.id == 3 and seen[3] == 1:
                before.update(seen)
                time.sleep(4.5)  # noqa: ASYNC251 - as a suspended process
                for _ in range(turns):  # in which its late timers tell the server that it is alive
                    await asyncio.sleep(0)

        return app_of(server, handle)

    async with member().running(), member().running():
        await sql.execute("insert into orders select g, 'tea' from generate_series(1, 50) g")
        await eventually(lambda: len(seen) == 50)
        await asyncio.sleep(1.0)
    # A transaction comes again as a whole, so what was done before may come twice, and nothing else.
    assert {order for order, times in seen.items() if times > 1} <= before
    assert max(seen.values()) <= 2


@pytest.mark.slow
async def test_no_limited_handler_begins_while_another_process_may_have_the_slot(server, sql):
    begun = []
    may_end = asyncio.Event()

    @subscriber(Wal("orders"), workers=1, limit=Limit(1))
    async def handle(order: Order) -> None:
        begun.append(order.id)
        await may_end.wait()

    others = "select pg_terminate_backend(pid) from pg_stat_activity where datname = $1 and pid <> pg_backend_pid()"
    async with app_of(server, handle).running() as app:
        (pump,) = pumps_of(app)
        await sql.execute("insert into orders values (1, 'tea'), (2, 'milk')")
        await eventually(lambda: begun and pump.queue.ready)
        await server.administer(f'alter database "{server.database}" connection limit 0')
        try:
            await sql.execute(others, server.database)
            await eventually(lambda: pump.queue.paused_buffer)
            may_end.set()
            await eventually(lambda: not any(slot.is_busy for slot in pump.worker_pool.workers))
            assert begun == [1]
        finally:
            may_end.set()
            await server.administer(f'alter database "{server.database}" connection limit -1')
        await eventually(lambda: 2 in begun)


async def test_a_slot_that_survives_a_failover(server: Postgres, sql: asyncpg.Connection[Any]) -> None:
    @subscriber(Wal("orders", failover=True))
    async def handle(order: Order) -> None: ...

    async def run() -> None:
        async with app_of(server, handle).running():
            assert await sql.fetchval("select failover from pg_replication_slots where database = current_database()")

    if sql.get_server_version().major >= 17:
        await run()
    else:
        with pytest.raises(BrokerRefused, match="needs Postgres 17, and this is 15"):
            await run()


@pytest.mark.parametrize(
    ("text", "days", "seconds"),
    [("P1DT2H", 1, 7200), ("P-1DT-2H-0.5S", -1, -7200.5), ("P1Y2M", 425, 0), ("PT0S", 0, 0)],
)
def test_intervals(text: str, days: int, seconds: float) -> None:
    """Each part may be negative, which the text of a `timedelta` does not know."""
    kind = built_in_types()[1186]
    expected = dt.timedelta(days, seconds)
    assert kind.exact(text.encode()) == expected == msgspec.convert(kind.plain(text.encode()), dt.timedelta)

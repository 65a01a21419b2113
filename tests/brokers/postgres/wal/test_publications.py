"""Publications break no writes, and the advice of each error works."""

import asyncio
import dataclasses

import asyncpg
import pytest

from streamfw import Message, subscriber
from streamfw.errors import BrokerRefused
from streamfw_postgres import Wal
from streamfw_postgres.wal import publications, reader
from tests.helpers import eventually

from .kit import Order, app_of
from .mirrors import SLOTS, Follower, advised, caught_up, drop_slots, made, newest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("migrated")]

WRITES = "insert into t (id) values (1); update t set v = 2; delete from t"
ORDER = "insert into orders values (1, 'tea')"
PARTED = "create table t (id int {}, v int) partition by list (id); create table a partition of t for values in (1)"
STORED = "w int generated always as (v) stored"


@pytest.mark.sampled
@newest
@pytest.mark.parametrize(
    ("table", "said", "publication"),
    [
        ("create table t (id int primary key deferrable, v int)", "deferrable", None),
        (PARTED.format(""), "no primary key", None),
        (f"create table t (id int, v int, {STORED})", "no primary key", None),
        (f"create table t (id int, v int, {STORED}); create publication p for table t", None, "p"),
        ("create table t (id int primary key, v int); create publication p", "lacks table", "p"),
        (PARTED.format("primary key") + "; create publication p for table t", "lacks table", "p"),
        (
            "create table t (id int primary key, v int); create publication p for table t where (id > 0 or v > 0)",
            None,
            "p",
        ),
        (
            "create table t (id int primary key, v int, w int generated always as (v) virtual);"
            "alter table t replica identity full",
            "generated column 'w'",
            None,
        ),
    ],
)
async def test_advice_leads_to_working_writes(server, sql, caplog, table, said, publication):
    await sql.execute(table)
    follower, before = Follower(server, "t", publication=publication), await made(sql)
    if said is None:
        await follower.run(sql)
        (text,) = [one for one in caplog.messages if "makes writes fail" in one]
    else:
        text = await follower.refused(said)
        assert await made(sql) == before
    await sql.execute(advised(text))
    await follower.run(sql, WRITES)
    assert [change.operation for change in follower.seen] == ["insert", "update", "delete"]


@newest
async def test_advice_for_a_publication_that_lacks_a_table_and_generated_columns(server, sql):
    await sql.execute(f"create table t (id int, v int, {STORED}); create publication p")
    follower = Follower(server, "t", publication="p")
    for said in ("no primary key", "lacks table"):
        await sql.execute(advised(await follower.refused(said)))
        await sql.execute(WRITES)
    await follower.run(sql, WRITES)
    assert len(follower.seen) == 3


@pytest.mark.sampled
async def test_the_server_has_the_last_word(server, sql, monkeypatch):
    for rule in ("write_fault", "identity_fault"):
        monkeypatch.setattr(publications, rule, lambda *_: None)
    await sql.execute(PARTED.format(""))
    await Follower(server, "t").refused("public.a was not published, because its writes would fail")
    assert not await made(sql)
    await sql.execute(WRITES)


@newest
async def test_a_publication_of_the_user_is_not_widened(server, sql, caplog):
    await sql.execute("create publication p for table orders where (item = 'tea') with (publish = 'insert')")
    await Follower(server, publication="p", operations=("update",)).refused("does not publish update")
    follower = Follower(server, publication="p")
    await follower.run(sql, f"{ORDER}; update orders set id = 2")
    assert follower.ids == [1]
    assert "does not publish update, delete, truncate" in caplog.text


@newest
@pytest.mark.parametrize("name", [None, "named"])
async def test_a_publication_of_an_older_release_is_ours(server, sql, name):
    await sql.execute(
        f"create publication {name or Wal('orders').slot_of(server.database)} for table orders "
        "with (publish = 'insert', publish_via_partition_root = true)"
    )
    follower = Follower(server, publication=name)
    await follower.run(sql, f"{ORDER}; update orders set id = 2")
    assert follower.ids == [1, 2]


@newest
@pytest.mark.parametrize(
    "ddl",
    [
        "alter table t drop constraint t_pkey",
        "create table b partition of t default; alter table b replica identity nothing",
    ],
)
async def test_later_ddl_that_breaks_writes_fails_health(server, sql, monkeypatch, ddl):
    monkeypatch.setattr(reader, "_STATUS_INTERVAL", 0.05)
    await sql.execute(PARTED.format("primary key"))
    async with Follower(server, "t").running() as app:
        await sql.execute(ddl)
        await eventually(lambda: "makes writes fail" in str(app.health()))
        with pytest.raises(asyncpg.ObjectNotInPrerequisiteStateError):
            await sql.execute(WRITES)
        await sql.execute(advised(app.health()))
        await sql.execute(WRITES)
        await eventually(lambda: app.health().ok)


@newest
async def test_a_table_with_heirs(server, sql):
    await sql.execute("create table heir () inherits (orders); insert into heir values (2, 'milk')")
    await Follower(server).refused("public.heir inherits from")
    await sql.execute(f"create publication p for table only orders; {ORDER}")
    follower = Follower(server, publication="p", snapshot=True)
    await follower.run(sql, "update heir set id = 3")
    assert follower.ids == [1]


@pytest.mark.sampled
@newest
@pytest.mark.parametrize("skip", [False, True])
async def test_another_table_in_our_publication(server, sql, skip):
    follower = Follower(server)
    await follower.run(sql)
    await sql.execute(
        f"create table t (id int primary key, v int); alter publication {(await made(sql))[0]} add table t"
    )
    await sql.execute(f"{WRITES}; {ORDER}")
    error = await follower.refused("skip_other_tables=True")
    if not skip:
        await sql.execute(advised(error))
    await follower.run(sql, skip_other_tables=skip)
    assert follower.ids == [1]


@pytest.mark.sampled
async def test_a_publication_of_all_tables(server, sql):
    await sql.execute("create table t (id int primary key, v int)")
    await server.administer("create publication p for all tables")
    follower = Follower(server, publication="p", snapshot=True)
    await follower.run(sql, f"{WRITES}; {ORDER}")
    assert {*follower.ids} == {1}


@newest
async def test_a_table_that_was_renamed_back(server, sql):
    follower = Follower(server)
    await follower.run(sql)
    await sql.execute("alter table orders rename to t; insert into t values (1, 'tea')")
    await follower.refused("rename it back")
    await sql.execute("alter table t rename to orders")
    await follower.run(sql)
    assert [(change.table, change.key) for change in follower.seen] == [("orders", {"id": 1})]


@pytest.mark.sampled
@newest
@pytest.mark.parametrize("snapshot", [False, True])
async def test_a_table_that_was_swapped(server, sql, snapshot):
    follower = Follower(server, snapshot=snapshot)
    await follower.run(sql)
    await sql.execute(f"alter table orders rename to old; create table orders (like old including all); {ORDER}")
    if not snapshot:
        await sql.execute(advised(await follower.refused("was replaced")))
    async with follower.running():
        await sql.execute("insert into orders values (2, 'milk')")
        await eventually(lambda: {*follower.ids} == ({1, 2} if snapshot else {2}))


@newest
async def test_a_column_that_was_restored(server, sql):
    seen, letters = [], []

    @subscriber(Wal("orders"))
    async def handle(order: Order) -> None:
        seen.append(order.id)

    @subscriber("orders.dead", group="archive")
    async def bury(message: Message) -> None:
        letters.append(message.key)

    await Follower(server).run(sql)
    await sql.execute("alter table orders drop item; insert into orders values (2)")
    with pytest.raises(BrokerRefused, match="restore the column"):
        async with app_of(server, handle, bury).running() as app:
            await eventually(lambda: app.failure)
    await sql.execute(f"alter table orders add item text; {ORDER}")
    async with app_of(server, handle, bury).running():
        await eventually(lambda: (seen, letters) == ([1], ["2"]))


@pytest.mark.sampled
async def test_a_publication_that_was_dropped(server, sql):
    follower = Follower(server, snapshot=True)
    await follower.run(sql)
    await sql.execute(f"drop publication {(await made(sql))[0]}")
    await sql.execute(ORDER)
    if sql.get_server_version().major < 18:  # later ones skip such changes
        error = await follower.refused("a time without the publication")
        await eventually(lambda: sql.fetchval(f"select not active from {SLOTS}"))
        await sql.execute(advised(error))
    async with follower.running():
        await eventually(lambda: follower.ids == [1])


@pytest.mark.sampled
async def test_rights_of_the_user(server, sql):
    user = server.database
    await sql.execute("drop schema streamfw cascade")  # the new user migrates, and so owns the tables
    await server.administer(f"""
create role {user} login password 'x' role {server.user};
grant create on database {user} to {user}; alter table orders owner to {user};
insert into orders select g, 'tea' from generate_series(1, 10) g; create policy few on orders using (id < 3);
alter table orders enable row level security, force row level security""")
    follower = Follower(dataclasses.replace(server, user=user, password="x"), snapshot=True)
    for said in ("rds_replication. The server says", "bypassrls"):
        error = await follower.refused(said)
        assert not await made(sql)
        await server.administer(advised(error))
    await follower.run(sql)
    assert follower.ids == [*range(1, 11)]


@newest
async def test_a_first_slot_that_needs_two_tries_has_missed_nothing(server, sql, caplog):
    other, follower = await server.connect(), Follower(server)
    async with other.transaction():
        await other.execute(ORDER)
        starting = asyncio.create_task(follower.refused("never"))
        pid = await eventually(lambda: sql.fetchval(f"select active_pid from {SLOTS}"), 60)
        starting.cancel()
        await sql.execute("select pg_terminate_backend($1)", pid)
        await asyncio.wait([starting])
        await drop_slots(sql)
    await other.close()
    async with follower.running():
        await caught_up(sql)
    assert "created again" not in caplog.text

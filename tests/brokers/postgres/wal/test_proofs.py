"""A reader continues only in the log that it knows, and reports what it cannot deliver."""

import asyncio
import json
import logging
import shutil

import pytest

from streamfw import App, DeadLetter, Drop, Message, subscriber
from streamfw.errors import BrokerRefused
from streamfw.inbox import Inbox
from streamfw.inbox.mark_ids import MarkScope
from streamfw.memory import MemoryBroker
from streamfw.message import LEFT_OUT
from streamfw_postgres import PostgresBroker, Wal, WalMessages
from streamfw_postgres.capture import capture
from streamfw_postgres.wal import feed, reader
from streamfw_postgres.wal.pgoutput import ChangedRow, Column, Relation, Transaction
from tests.faults.wal import Admin
from tests.faults.wal_operators import disk_snapshot
from tests.helpers import eventually
from tests.services.postgres import NEWEST, own

from .kit import Order, app_of
from .mirrors import SLOTS, Follower, advised, caught_up, drop_slots, newest

pytestmark = pytest.mark.slow

ORDER = "insert into orders values (1, 'tea')"


def warned(caplog):
    """Leaves out the wait of a new slot, which a transaction of any other test on the server can cause."""
    texts = [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING]
    return [text for text in texts if not text.startswith("a new replication slot waits for open transactions")]


@pytest.mark.long
async def test_a_restore_under_a_running_reader(own_postgres, caplog):
    """With messages, which an outbox emits too. Then a slot that an earlier release has moved beyond the end."""
    seen, admin = [], Admin(own_postgres.facts)

    @subscriber(WalMessages("m"), ordered_by="partition")
    async def take(number: int) -> None:
        seen.append(number)

    async def emit(*numbers):
        for number in numbers:
            await admin("execute", f"select pg_logical_emit_message(true, 'm', '{number}')")
        await eventually(lambda: numbers[-1] in seen, 60)

    async with app_of(own_postgres.facts, take).running():
        await emit(1)
        restore = await asyncio.to_thread(disk_snapshot, own_postgres)
        await admin("execute", "create table filler as select generate_series(1, 20000)")
        await emit(100)
        await asyncio.to_thread(restore)
        await emit(2, 3, 4)
        assert await admin("fetchval", f"select confirmed_flush_lsn <= pg_current_wal_lsn() from {SLOTS}")
    assert seen[-3:] == [2, 3, 4]
    assert "restored from a copy" in caplog.text

    slot = await admin("fetchval", f"select slot_name from {SLOTS}")
    await eventually(lambda: admin("fetchval", f"select not active from {SLOTS}"))
    link = await own_postgres.facts.connect(server_settings={"replication": "database"})
    stream = reader.ReplicationStream(link, 1000, 60)
    await stream.start(slot, slot, 2**40)
    await stream.close()
    await eventually(lambda: admin("fetchval", f"select not active from {SLOTS}"))
    with pytest.raises(Exception, match="beyond the end") as caught:
        async with app_of(own_postgres.facts, take).running() as app:
            await eventually(lambda: app.failure, 60)
    await admin("execute", advised(caught.value))
    async with app_of(own_postgres.facts, take).running():
        await emit(5)
    admin.close()


@pytest.mark.long
async def test_another_cluster_under_the_same_address(own_postgres, services_directory, caplog):
    """It has a slot of the same name, and has written past our position. Then it crashes, which misses nothing."""
    follower, admin = Follower(own_postgres.facts), Admin(own_postgres.facts)
    table = "create table orders (id int primary key, item text)"
    with own(NEWEST, services_directory) as other:
        sql = await other.facts.connect()
        await sql.execute(table)
        await Follower(other.facts).run(sql)
        await sql.execute("insert into orders values (2); create table filler as select generate_series(1, 20000)")
        await sql.execute(
            f"insert into orders values (3); alter role postgres password '{own_postgres.facts.password}'"
        )
        await sql.close()
        other.stop()
        await admin("execute", table)
        async with follower.running():
            await admin("execute", ORDER)
            await eventually(lambda: follower.seen, 60)
            await asyncio.to_thread(own_postgres.stop)
            shutil.rmtree(own_postgres.server.data)
            other.server.data.rename(own_postgres.server.data)
            await asyncio.to_thread(own_postgres.start)
            await eventually(lambda: follower.ids == [1, 2, 3], 60)
            assert caplog.text.count("or replaced") == 1
            await asyncio.to_thread(own_postgres.crash)
            await asyncio.to_thread(own_postgres.start)
            await admin("execute", "insert into orders values (4)")
            await eventually(lambda: 4 in follower.ids, 60)
    admin.close()
    assert (follower.ids, caplog.text.count("or replaced")) == ([1, 2, 3, 4], 1)
    assert "seems to be new" not in caplog.text


@pytest.mark.parametrize("data", [b"", b"N\0", b"N\0\2nn", b"N\0\1t\xff\xff\xff\xff", b"N\0\1t\0\0\0\2x"])
def test_a_damaged_row_is_an_error(data):
    relation = Relation(1, "public", "t", "d", (Column("id", 23, True),))
    with pytest.raises(ValueError, match="a row"):
        ChangedRow("update", relation, Transaction(1, 0.0, 1), 0, b"U\0\0\0\1" + data).images()


@pytest.mark.parametrize("store", ["memory", "sqlite", "postgres"])
async def test_an_inbox_tells_changes_at_one_position_apart(store, database, tmp_path):
    """The marks of an earlier release count, and it understands ours."""
    urls = {"memory": "memory://", "sqlite": f"sqlite:///{tmp_path}/marks.db"}
    inbox, scope = Inbox(), MarkScope("app", "default", 600)

    def mark(identity, at, timed=True):
        change = feed.WalDelivery(name="t", body=b"", message_id=identity, timestamp=at, number=0, shard=0, size=0)
        change.timed_id = timed
        return [scope.mark_id(identity, change)]

    broker = urls.get(store) or PostgresBroker(database.dsn, auto_migrate=True)
    async with App(broker=broker, middleware=[inbox]).running():
        marks = inbox._state.marks
        new = [
            bool(await marks.add("c", mark(*one)))
            for one in [("a", 1.5), ("a", 1.5), ("a", 1.500001), ("a", 1.5, False), ("b", 1.5, False), ("b", 1.5)]
        ]
    assert new == [True, False, True, False, True, False]


@pytest.mark.sampled
@pytest.mark.cases("repetition", server="database15")
@pytest.mark.parametrize("by_schema", [False, True])
async def test_a_table_that_left_its_publication_is_reported_once(server, sql, caplog, by_schema):
    what = "tables in schema shop" if by_schema else "table shop.orders"
    await sql.execute("create schema shop; alter table orders set schema shop; create table t (id int primary key)")
    await server.administer(f"create publication p for {what}")
    follower = Follower(server, "shop.orders", publication="p")
    await follower.run(sql)
    await server.administer("alter publication p add table t")
    await follower.run(sql)
    assert not warned(caplog)
    await server.administer(f"alter publication p drop {what}; alter publication p add {what}")
    for _ in range(2):
        await follower.run(sql)
    (text,) = warned(caplog)
    assert "table shop.orders was out of it" in text


@newest
async def test_a_new_slot_for_a_publication_of_the_user_is_reported(server, sql, caplog):
    await sql.execute("create publication p for table orders")
    follower = Follower(server, publication="p")
    await follower.run(sql)
    await drop_slots(sql)
    for _ in range(2):
        await follower.run(sql)
    assert ["seems to be new" in text for text in warned(caplog)] == [True]


@newest
async def test_the_tables_of_an_earlier_release_lack_the_records_of_slots(server, sql):
    await Follower(server).run(sql)
    await sql.execute("drop table streamfw.slot_record, streamfw.slots_migration")

    @subscriber(Wal("orders"))
    async def take(order: Order) -> None: ...

    with pytest.raises(BrokerRefused, match="streamfw postgres migrate"):
        async with App(take, name=server.database, broker=server.dsn).running():
            pass


@newest
async def test_a_change_that_is_too_large_for_its_dead_letter(server, sql, caplog):
    letters = []

    @subscriber("orders.dead", group="archive")
    async def bury(message: Message) -> None:
        letters.append(message)

    source = PostgresBroker(server.dsn, auto_migrate=True, max_body=10_000)
    app = capture(source, MemoryBroker("memory://", max_body=10_000), ["orders"], group=server.database)
    async with app_of(server, bury).running(), app.running():
        await sql.execute("insert into orders values (7, repeat('x', 17000))")
        await caught_up(sql)
        (letter,) = await eventually(lambda: letters)
    change = json.loads(letter.body)
    assert (letter.key, change["table"], change["key"], change["after"]) == ("7", "orders", {"id": 7}, None)
    assert "the body" in letter.headers[LEFT_OUT]
    assert "goes without its body" in caplog.text


@pytest.mark.sampled
@newest
@pytest.mark.parametrize("mode", ["claim", "transactional"])
async def test_a_fan_out_does_not_try_a_dead_letter_again(server, sql, mode):
    tried = []

    def member(number):
        async def ship(order: Order) -> None:
            tried.append(order.item)
            if order.item != "good":
                raise {"dead": DeadLetter("no"), "drop": Drop(), "fails": ValueError()}[order.item]

        wal = Wal("orders", slot=f"{server.database}_{number}", publication=server.database)
        options = {"transactional": "default"} if mode == "transactional" else {}
        return app_of(
            server, subscriber(wal, ordered_by="key", attempts=1, **options)(ship), middleware=[Inbox(mode=mode)]
        )

    async with member(1).running():
        pass
    async with member(0).running():
        await sql.execute("insert into orders values (1, 'dead')")
        await sql.execute("".join(f"update orders set item = '{item}';" for item in ("drop", "fails", "good")))
        await eventually(lambda: "good" in tried)
    async with member(1).running(), member(0).running():
        await caught_up(sql)
    assert tried == ["dead", "drop", "fails", "good"]
    tried.clear()
    async with member(1).running(), member(0).running():  # both at once: neither tries a change after a later one
        for item in ("dead", "good"):
            await sql.execute("update orders set item = $1", item)
        await caught_up(sql)
    assert tried in (["dead", "good"], ["dead", "dead", "good"])


@pytest.mark.sampled
@newest
@pytest.mark.parametrize("state", ["42501", "53100"])
async def test_a_record_that_cannot_be_written_does_not_stop_the_reader(server, sql, caplog, state):
    """A server that is read-only or full needs its slots read."""
    follower = Follower(server)
    await follower.run(sql)
    await sql.execute(f"""delete from streamfw.slot_record;
        create function fail() returns trigger language plpgsql as $$ begin raise sqlstate '{state}'; end $$;
        create trigger fail before insert on streamfw.slot_record execute function fail()""")
    await follower.run(sql, ORDER)
    assert follower.ids == [1]
    assert ["only noticed while it is read" in text for text in warned(caplog)] == [True]

"""Every row arrives, whole and in order, and a position that stands still shows."""

import asyncio

import pytest

from streamfw import Backoff, Message, Retry, subscriber
from streamfw_postgres import Change, Wal, WalMessages
from streamfw_postgres.schema.migrations import MigrationSeries, apply
from streamfw_postgres.wal import copier
from streamfw_postgres.wal.table_copies import COPY_MIGRATIONS
from tests.faults.wal_shapes import LARGE
from tests.helpers import blocks_a_session, eventually, pumps_of

from .kit import Order, app_of
from .mirrors import Follower, caught_up, drop_slots, made, newest

pytestmark = [pytest.mark.slow, pytest.mark.cases("repetition", server="database15")]  # another version

TEN = "insert into orders select g, 'tea' from generate_series(1, 10) g"
TEXTS = f"""create table t (id int primary key, n int, big text);
insert into t select g, 0, {LARGE.format(150)} from generate_series(1, 40) g"""


@pytest.mark.sampled
@pytest.mark.parametrize("by_hand", [False, True])
async def test_a_new_slot_starts_the_copy_again(server, sql, by_hand):
    await sql.execute(TEN)
    follower = Follower(server, snapshot=True)
    await follower.run(sql)
    await drop_slots(sql)
    if by_hand:
        await sql.execute("select pg_create_logical_replication_slot($1, 'pgoutput')", *await made(sql))
    else:
        await follower.run(sql, snapshot=False)
    for _ in range(2):
        await follower.run(sql)
        assert len(follower.seen) == 20


@pytest.mark.sampled
@newest
@pytest.mark.parametrize(
    ("columns", "after", "expected"),
    [
        ("id text, primary key (id)", ["b"], "c"),
        ("id text, v int default 0, primary key (id) include (v)", ["b", "0"], "c"),
        ("id citext primary key", ["b"], "abc"),
    ],
)
async def test_a_copy_that_an_older_release_began(server, sql, columns, after, expected):
    await sql.execute(f"create extension citext; create table t ({columns}); insert into t values ('a'), ('b'), ('c')")
    follower = Follower(server, "t")
    await follower.run(sql)
    await sql.execute("drop table if exists streamfw.table_copy, streamfw.table_copies_migration")
    await apply(sql, "streamfw", MigrationSeries(COPY_MIGRATIONS.name, COPY_MIGRATIONS.migrations[:1]))
    await sql.execute("insert into streamfw.table_copy values ($1, 't', now(), $2)", *await made(sql), after)
    await follower.run(sql, snapshot=True)
    assert follower.ids == [*expected]


@newest
async def test_a_column_that_is_added_during_the_copy(server, sql, monkeypatch):
    monkeypatch.setattr(copier, "_MAX_CHUNK_ROWS", 5)

    async def alter(change):
        if change.key == {"id": 1}:
            await sql.execute("alter table orders add more int")

    await sql.execute(TEN)
    follower = Follower(server, before=alter, snapshot=True)
    async with follower.running():
        await eventually(lambda: len(follower.seen) == 10)
    assert ["more" in change.after for change in follower.seen] == [False] * 5 + [True] * 5


@pytest.mark.sampled
@newest
@pytest.mark.parametrize(("options", "change"), [({"shards": 2}, "id = id + 100"), ({"reselect": True}, "n = 1")])
async def test_unchanged_large_values_are_read(server, sql, options, change):
    await sql.execute(TEXTS)
    follower = Follower(server, "t", **options)
    await follower.run(sql, f"update t set {change}")
    rows = sorted((one.after for one in follower.seen if one.after), key=lambda row: row["id"])
    assert rows == [*map(dict, await sql.fetch("select * from t order by id"))]


@pytest.mark.sampled
@newest
@pytest.mark.parametrize("remembered", [100_000, 3])
async def test_rows_that_change_while_their_chunk_is_read(server, sql, monkeypatch, remembered):
    monkeypatch.setattr(copier, "_MAX_RECENT_CHANGES", remembered)
    monkeypatch.setattr(copier, "_EMIT_MARKER", f"{copier._EMIT_MARKER} from pg_advisory_xact_lock(1)")
    await sql.execute(f"{TEXTS}; select pg_advisory_lock(1)")
    follower = Follower(server, "t", snapshot=True)
    async with follower.running():
        await eventually(lambda: blocks_a_session(sql))
        await sql.execute("update t set n = 1 where id <= 10; delete from t where id = 40")
        await sql.execute("select pg_advisory_unlock(1)")
        await eventually(lambda: sql.fetchval("select finished from streamfw.table_copy"))
    last = {one.key["id"]: one.after for one in follower.seen}
    assert last == {row["id"]: dict(row) for row in await sql.fetch("table t")} | {40: None}


@pytest.mark.long
async def test_standbys_and_a_crash(own_postgres, caplog, monkeypatch):
    """A copy does not overwrite a commit that waits for its standby, and a crash does not repeat the copy."""
    monkeypatch.setattr(copier, "_POLLS_UNTIL_WARNING", 1)
    server = own_postgres.facts
    sql = await server.connect()
    await sql.execute(f"create table orders (id int primary key, item text); {TEN}")
    await sql.execute("alter system set synchronous_commit = local")
    await sql.execute("alter system set synchronous_standby_names = 'absent'")
    await sql.close()
    own_postgres.restart()
    sql, writer, follower = await server.connect(), await server.connect(), Follower(server)
    async with follower.running():
        await writer.execute("set synchronous_commit = on")
        waiting = asyncio.create_task(writer.execute("update orders set item = 'new' where id = 1"))
        await eventually(lambda: follower.seen)
    async with follower.running(snapshot=True):
        await eventually(lambda: "waits for transactions that write to it" in caplog.text)
        await sql.execute("select pg_cancel_backend($1)", writer.get_server_pid())
        await waiting
        await eventually(lambda: sql.fetchval("select finished from streamfw.table_copy"))
    assert {one.after["item"] for one in follower.seen if one.key == {"id": 1}} == {"new"}
    await sql.execute("alter system set synchronous_standby_names = '*'")
    await asyncio.gather(sql.close(), writer.close())
    own_postgres.crash()
    own_postgres.start()
    sql = await server.connect()
    await follower.run(sql, snapshot=True)
    await sql.close()
    assert sum(one.operation == "snapshot" for one in follower.seen) == 10
    assert "counts as a synchronous standby" in caplog.text


async def test_a_message_outside_its_transaction_hides_no_change(server, sql):
    ids = set()

    @subscriber(Wal("orders", slot=server.database))
    async def rows(message: Message) -> None:
        ids.add(message.message_id)

    @subscriber(WalMessages("note", slot=server.database))
    async def notes(message: Message) -> None:
        ids.add(message.message_id)

    async with app_of(server, rows, notes).running():
        await sql.execute(f"{TEN}; select pg_logical_emit_message(false, 'note', '1')")
        await caught_up(sql)
    assert len(ids) == 11


@pytest.mark.sampled
@newest
@pytest.mark.parametrize(
    ("statement", "name"), [("truncate orders", "truncate"), ("update orders set id = 2", "update")]
)
async def test_a_change_of_several_keys_keeps_its_place(server, sql, statement, name):
    pauses = [0, 0.05, 0.1]
    follower = Follower(server, before=lambda _: asyncio.sleep(pauses.pop()))
    await follower.run(sql, f"insert into orders values (1, 'a'); {statement}; insert into orders values (1, 'b')")
    assert [one.operation for one in follower.seen] == ["insert", name, "insert"]
    assert follower.seen[-1].after["item"] == "b"


@newest
async def test_other_rows_pass_a_waiting_row_whose_key_changes(server, sql):
    seen, mended = [], asyncio.Event()

    @subscriber(Wal("orders"), ordered_by="key")
    async def handle(change: Change[Order]) -> None:
        item = change.after.item if change.after else change.operation
        if item == "fails" and not mended.is_set():
            raise Retry(0.05)
        seen.append(item)

    async with app_of(server, handle).running() as app:
        await sql.execute(
            "insert into orders values (1, 'fails'); update orders set id = 2, item = 'moved'; "
            "update orders set item = 'behind'; insert into orders values (1, 'again'), (3, 'free')"
        )
        await eventually(lambda: seen)
        await sql.execute("truncate orders; insert into orders values (4, 'last')")
        await eventually(lambda: "a truncate" in pumps_of(app)[0].health().detail)
        assert seen == ["free"]
        mended.set()
        await eventually(lambda: len(seen) == 7)
    assert seen[1:3] == ["fails", "moved"] and seen[-2:] == ["truncate", "last"]


@newest
async def test_only_a_change_that_does_not_end_fails_health(server, sql, monkeypatch):
    class Clock:
        now = 1.0

        @classmethod
        def monotonic(cls):
            return cls.now

    monkeypatch.setattr("streamfw_postgres.wal.source.time", Clock)
    steps, begun = asyncio.Queue(), []

    @subscriber(Wal("orders"), ordered_by="partition", backoff=Backoff(first=0.01))
    async def handle(order: Order) -> None:
        begun.append(order.id)
        assert await steps.get()

    def healthy_after(seconds):
        Clock.now += seconds
        return app.health().ok

    async with app_of(server, handle).running() as app:
        await caught_up(sql)
        assert healthy_after(1000), "idle"
        await sql.execute("insert into orders select g, 'tea' from generate_series(1, 4) g")
        for left in (4, 3, 2):
            await eventually(lambda left=left: app.snapshot().subscribers[0].source["open"] == left)
            assert healthy_after(200), "slow, within one transaction"
            if left == 2:
                assert not healthy_after(200)
            steps.put_nowait(True)
        steps.put_nowait(False)
        await eventually(lambda: begun[-2:] == [4, 4] and app.health().ok)
        assert not healthy_after(31)
        assert "does not move" in str(app.health())
        steps.put_nowait(True)
        await eventually(lambda: app.health().ok)

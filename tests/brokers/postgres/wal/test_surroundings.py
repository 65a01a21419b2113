"""Changes move beside locks, slow servers, large rows and the settings of a DBA."""

import asyncio
import os
import signal
from contextlib import suppress
from functools import partial

import pytest

from streamfw import App, Message, subscriber
from streamfw_postgres import Change, PostgresBroker, Wal
from streamfw_postgres.wal import copier, distribution, pgoutput, reader, readers, routes, setup
from tests.helpers import eventually
from tests.services.postgres import NEWEST, Databases, own

from .kit import app_of
from .mirrors import SLOTS, Follower, advised, caught_up, made, newest

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("migrated")]

ORDER = "insert into orders values (1, 'tea')"
SENDER = f"select active_pid from {SLOTS}"


def counted(monkeypatch, owner, name):
    """Return the list of a function's calls."""
    calls, real = [], getattr(owner, name)
    monkeypatch.setattr(owner, name, lambda *given: calls.append(given) or real(*given))
    return calls


@newest
async def test_a_chunk_of_large_rows_is_bounded(server, sql, monkeypatch):
    monkeypatch.setattr(copier, "_MAX_CHUNK_BYTES", 100_000)
    chunks = counted(monkeypatch, distribution.Distribution, "put_copies")
    await sql.execute("insert into orders select g, repeat('x', g / 50 % 2 * 30000) from generate_series(1, 140) g")
    await sql.execute("update orders set item = repeat('x', 110000) where id = 1")
    follower = Follower(server, snapshot=True)
    await follower.run(sql)
    assert follower.ids == [*range(1, 141)]
    assert max(sum(len(row.data) for _, row in rows) for _, rows, _ in chunks) < 140_000


@newest
async def test_prefetched_changes_count_against_max_bytes(server, sql, monkeypatch):
    puts, go = counted(monkeypatch, routes.Feed, "put"), asyncio.Event()

    @subscriber(Wal("orders"), max_bytes=100_000, prefetch=100, workers=1)
    async def take(row: dict) -> None:
        await go.wait()

    async with app_of(server, take).running():
        await sql.execute("insert into orders select g, repeat('x', 30000) from generate_series(1, 40) g")
        await eventually(lambda: sum(len(rows) for _, rows, *_ in puts) == 40, 60)
        await sql.execute("select")
        fetched = len(puts[0][0].in_flight)
        go.set()
        await caught_up(sql)
    assert fetched <= 3


@newest
async def test_the_rows_of_a_transaction_are_decoded_and_shared_out_together(server, sql, monkeypatch):
    decoded, puts = counted(monkeypatch, pgoutput.PgoutputDecoder, "read"), counted(monkeypatch, routes.Feed, "put")
    seen = []

    @subscriber(Wal("orders"))
    async def take(change: Change[dict], message: Message) -> None:
        seen.append((change.operation, message.key, message.message_id.rpartition(".")[2]))

    async with app_of(server, take).running():
        await sql.execute(
            "insert into orders select g, 'x' from generate_series(1, 300) g; delete from orders where id = 7; "
            "insert into orders values (7, 'again')"
        )
        await eventually(lambda: len(seen) == 302, 60)
    changes = [*(("insert", number) for number in range(1, 301)), ("delete", 7), ("insert", 7)]
    assert seen == [(operation, str(key), str(place)) for place, (operation, key) in enumerate(changes)]
    reads = len(decoded)  # how the rows are divided among reads of the socket depends on the machine
    assert len(puts) <= reads + 2


@newest
async def test_the_id_of_a_copied_row_fits_any_broker(server, sql):
    ids = set()

    @subscriber(Wal("pages", snapshot=True))
    async def take(message: Message) -> None:
        ids.add(message.message_id.encode())

    await sql.execute("create table pages (url text primary key)")
    await sql.execute("insert into pages select repeat('ü', 150) || g from generate_series(1, 2) g")
    async with app_of(server, take).running():
        await eventually(lambda: len(ids) == 2, 60)
    assert max(map(len, ids)) <= 255


@newest
async def test_other_tables_cost_no_review_each(server, sql, monkeypatch):
    reviews = counted(monkeypatch, routes, "review_publication")
    monkeypatch.setattr(reader, "_STATUS_INTERVAL", 600)
    await server.administer("create publication p for all tables")
    await Follower(server, publication="p").run(sql, ";".join(f"create table t{n} as select 1" for n in range(20)))
    assert len(reviews) <= 2


@pytest.mark.sampled
async def test_a_locked_table_holds_up_no_other_one(server, sql, monkeypatch, caplog):
    monkeypatch.setattr(reader, "_STATUS_INTERVAL", 0.05)
    reviews = counted(monkeypatch, routes, "review_publication")
    await sql.execute("create table t (id int primary key); create table u (id int primary key)")
    await sql.execute("create publication p for table orders, t where (id > 0), u")
    follower, other = Follower(server, publication="p"), await server.connect()
    async with follower.running():
        await caught_up(sql)
        sender = await sql.fetchval(SENDER)
        async with other.transaction():
            await other.execute("lock t")
            reviews.clear()
            await sql.execute(f"insert into u values (1); {ORDER}")
            await eventually(lambda: follower.seen and len(reviews) > 1)
        assert await sql.fetchval(SENDER) == sender
    await other.close()


@newest
async def test_old_descriptions_of_a_table_are_forgotten(server, sql, monkeypatch):
    calls, follower = counted(monkeypatch, routes.TableRoutes, "prepare"), Follower(server)
    async with follower.running():
        await sql.execute(f"{ORDER}; truncate orders;" * 30)
        await caught_up(sql)
        await caught_up(sql)
        assert len(calls[0][0].feeds_by_relation) <= 1
    assert len(follower.seen) == 60


@newest
async def test_a_server_that_decodes_in_silence_gets_more_time(server, sql, monkeypatch, caplog):
    monkeypatch.setattr(readers, "_SILENCE_TIMEOUT", 1.2)
    streams, follower = counted(monkeypatch, reader.LogReader, "_distribute"), Follower(server)
    async with follower.running():
        error = None
        while "silent for 2.4 s" not in str(error):
            stream = await eventually(lambda: streams and streams[-1][1].error is None and streams[-1][1], 60)
            with suppress(ProcessLookupError):
                os.kill(sender := stream._connection.get_server_pid(), signal.SIGSTOP)
                try:
                    error = await eventually(partial(getattr, stream, "error"), 60)
                finally:
                    os.kill(sender, signal.SIGCONT)
        await sql.execute(ORDER)
        await eventually(lambda: follower.seen, 60)


@newest
async def test_the_time_limits_of_the_role_do_not_end_the_stream(server, sql, monkeypatch):
    for name in ("transaction_timeout", "lock_timeout"):
        await sql.execute(f"alter database {server.database} set {name} = '1min'")
    start, shown = reader.ReplicationStream.start, []

    async def look(self, *given):
        shown.extend([await self.command("show transaction_timeout"), await self.command("show lock_timeout")])
        await start(self, *given)

    monkeypatch.setattr(reader.ReplicationStream, "start", look)
    await Follower(server).run(sql)
    assert shown[:2] == [[["0"]]] * 2


@newest
async def test_failover_is_set_on_a_slot_that_exists(server, sql):
    await Follower(server).run(sql)
    await Follower(server, failover=True).run(sql)
    assert await sql.fetchval(f"select failover from {SLOTS}")


@pytest.fixture
def own_database(own_postgres):
    with Databases(own_postgres.facts, "own") as databases:
        yield databases.create(migrated=True)


@pytest.mark.parametrize("server", ["own_database"], indirect=True)
async def test_a_new_slot_waits_for_a_long_transaction_and_names_it(server, sql, monkeypatch, caplog):
    """The warning names the five oldest transactions. On a shared server, those could belong to other tests."""
    monkeypatch.setattr(setup, "_WARN_AFTER", 2.0)

    @subscriber(Wal("orders"))
    async def take(row: dict) -> None: ...

    async def start():
        broker = PostgresBroker(server.dsn, auto_migrate=True, command_timeout=2)
        async with App(take, name=server.database, broker=broker).running():
            pass

    creations = counted(monkeypatch, readers, "create_missing")
    async with sql.transaction():
        await sql.execute(ORDER)
        starting = asyncio.create_task(start())
        await eventually(lambda: "waits for open transactions" in caplog.text)
        tries = len(creations)
    await starting
    assert str(sql.get_server_pid()) in caplog.text
    assert len(creations) == tries


@newest
async def test_a_table_of_another_owner(server, sql):
    await server.administer("alter table orders owner to postgres")
    follower = Follower(server)
    await server.administer(advised(await follower.refused("omits a large value")))
    error = await follower.refused("the owner of the tables")
    assert not await made(sql)
    await server.administer(f"{advised(error)}; grant insert on orders to {server.user}")
    await follower.run(sql, ORDER)
    assert follower.ids == [1]


@newest
async def test_names_of_tables(server, sql):
    await sql.execute('create view recent as select 1; create table "Order.Items" (id int primary key)')
    await Follower(server, "recent").refused("is a view")
    await Follower(server, "Orders").refused("there is no table 'Orders'")
    follower = Follower(server, 'public."Order.Items"')
    await follower.run(sql, 'insert into "Order.Items" values (1)')
    assert follower.ids == [1]


@pytest.mark.parametrize(
    ("sources", "said"),
    [
        ([Wal("orders", slot="s"), Wal("public.orders", slot="s")], "two subscribers take"),
        ([Wal("orders", operations="insert")], "a tuple"),
        ([Wal("orders", snapshot="false")], "True or False"),
        ([Wal("orders", max_retained="10GB")], "bytes"),
    ],
)
def test_mistakes(sources, said):
    app = App(name="default", broker="postgres://localhost/x")
    for source in sources:

        @app.subscriber(source)
        async def take(row: dict) -> None: ...

    with pytest.raises(ExceptionGroup, match=said):
        app.build()


@pytest.mark.long
async def test_other_encodings_and_prepared_transactions(services_directory):
    with own(NEWEST, services_directory, settings={"max_prepared_transactions": "1"}) as started:
        how = "template template0 encoding win1252 locale_provider libc locale 'C'"
        await started.facts.administer(f"create database old {how}")
        server = started.facts.named("old")
        sql, follower = await server.connect(), Follower(server, snapshot=True)
        await sql.execute("create table orders (id int primary key, item text); insert into orders values (1, '€')")
        await follower.run(sql, "begin; insert into orders values (2, 'ü'); rollback")
        await sql.execute("begin; insert into orders values (2, 'é'); prepare transaction 'p'")
        await follower.run(sql, "commit prepared 'p'")
        assert [one.after["item"] for one in follower.seen] == ["€", "é"]
        await sql.execute(r"insert into orders values (3, e'\x81')")
        error = await follower.refused("Correct such values")
        await sql.execute("update orders set item = '?' where id = 3")
        await eventually(lambda: sql.fetchval(f"select not active from {SLOTS}"), 60)
        await sql.execute(advised(error))
        await follower.run(sql)
        assert 3 in follower.ids
        await sql.close()


def test_a_transaction_that_would_settle_is_refused_with_the_name_to_use():
    @subscriber(Wal("orders"), transactional=True)
    async def changed(row: dict): ...

    with pytest.raises(ExceptionGroup, match="transactional='default' runs the handler in one of its broker"):
        App(changed, broker="postgresql://shop@127.0.0.1:1/shop").build()

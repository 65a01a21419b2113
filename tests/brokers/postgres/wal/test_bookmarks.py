"""After a stop within a transaction, the next reader skips its finished beginning, unless anything is in doubt."""

import pytest

from streamfw import Message, subscriber
from streamfw_postgres import Wal, WalMessages

from .kit import app_of
from .mirrors import caught_up, made, newest
from .stopping import finish

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("migrated")]

ORDERS = Wal("orders")
INSERT = "insert into orders select g, 'tea' from generate_series(1, 1500) g"
EMIT = "select pg_logical_emit_message(true, 'sold', '1') from generate_series(1, 1500)"


@pytest.fixture(autouse=True)
def a_slow_server_stores_the_bookmark_too(monkeypatch):
    monkeypatch.setattr("streamfw_postgres.wal.bookmarks._STORE_TIMEOUT", 60.0)


async def finish_all(server, sql, source=ORDERS):
    ids = []

    @subscriber(source, ordered_by="partition")
    async def handle(message: Message) -> None:
        ids.append(message.message_id)

    async with app_of(server, handle).running():
        await caught_up(sql)
    return ids


@pytest.mark.sampled
@newest
@pytest.mark.parametrize(
    ("source", "write"),
    [(ORDERS, INSERT), (ORDERS, "copy"), (Wal("orders", shards=2), INSERT), (WalMessages("sold"), EMIT)],
    ids=["insert", "copy", "shards", "messages"],
)
async def test_each_start_continues_at_the_first_unfinished_change(server, sql, source, write):
    await finish_all(server, sql, source)
    if write == "copy":
        await sql.copy_records_to_table("orders", records=[(n, "tea") for n in range(1500)])
    else:
        await sql.execute(write)
    finished, interrupted = [], set()
    for count in (600, 0, 30):
        ids = await finish(server.dsn, server.database, count, source)
        finished += ids[:count]
        interrupted.update(ids[count:])
    finished += await finish_all(server, sql, source)
    assert len(finished) == len(set(finished)) == 1500
    assert interrupted <= set(finished)
    assert await sql.fetchval("select bool_and(gaps = '{}' and not lineage ? 'bookmark') from streamfw.slot_record")


@pytest.mark.sampled
@newest
@pytest.mark.parametrize("doubt", ["publication", "operations"])
async def test_another_selection_repeats_the_transaction(server, sql, doubt):
    await finish_all(server, sql)
    await sql.execute(INSERT)
    begun = await finish(server.dsn, server.database, 10)
    source = ORDERS
    if doubt == "publication":
        await sql.execute(f"alter publication {(await made(sql))[0]} set table orders where (id > 5)")
    else:
        source = Wal("orders", operations=("insert",))
    repeated = await finish_all(server, sql, source)
    assert (repeated[:11], len(repeated)) == (begun, 1500)


@pytest.mark.long
async def test_a_crash_of_the_server_repeats_the_transaction(own_postgres):
    server = own_postgres.facts
    sql = await server.connect()
    await sql.execute("create table orders (id int primary key, item text)")
    await finish_all(server, sql)
    await sql.execute(INSERT)
    begun = await finish(server.dsn, server.database, 10)
    assert await sql.fetchval("select lineage ? 'bookmark' from streamfw.slot_record")
    await sql.close()
    own_postgres.crash()
    own_postgres.start()
    sql = await server.connect()
    repeated = await finish_all(server, sql)
    gaps = await sql.fetchval("select gaps from streamfw.slot_record")
    await sql.close()
    assert (repeated[:11], len(repeated), gaps) == (begun, 1500, "{}")

"""Readers with a slot each, among which the inbox decides: one that has lost the changes asks late and in bulk."""

import pytest

from streamfw import subscriber
from streamfw.inbox import Inbox, following
from streamfw_postgres import Wal
from streamfw_postgres.inbox import marks
from tests.helpers import eventually, pumps_of

from .kit import Order, app_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("migrated")]

ROWS = 500
INSERT = "insert into orders select g, 'x' from generate_series($1::int, $2::int) g"


@pytest.fixture
def server(database):
    return database


@pytest.fixture
async def readers(server, sql, monkeypatch):
    """Return a function that makes the second reader, whose first `ROWS` changes the first one has handled."""
    monkeypatch.setattr(following, "_HANDLED_TTL_SECONDS", 600)  # or a stalled machine would cause more statements

    def reader(slot, seen, mode="claim", workers=4, **options):
        @subscriber(Wal("orders", slot=f"{server.database}_{slot}", publication="orders"), workers=workers)
        async def ship(order: Order) -> None:
            seen.append(order.id)

        return app_of(server, ship, middleware=[Inbox(mode=mode, **options)])

    first = []
    async with reader("second", []).running():
        pass
    async with reader("first", first, workers=100).running():
        await sql.execute(INSERT, 1, ROWS)
        await eventually(lambda: len(first) == ROWS, 60)
    return lambda seen, **options: reader("second", seen, **options)


def acked(app):
    return app.snapshot().subscribers[0].counters["acked"]


@pytest.mark.sampled
@pytest.mark.parametrize("mode", ["claim", "done"])
async def test_a_follower_asks_in_bulk_and_takes_over(readers, sql, mode, monkeypatch):
    seen, statements, answers = [], [], marks._fetch_results
    monkeypatch.setattr(marks, "_fetch_results", lambda *given: statements.append(given) or answers(*given))
    app = readers(seen, mode=mode)
    async with app.running():
        await eventually(lambda: acked(app) == ROWS, 60)
        assert not seen
        assert len(statements) < ROWS / 20
        (reader,) = pumps_of(app)[0].source.readers
        assert reader._stream.reads_slowly
        await sql.execute(INSERT, ROWS + 1, ROWS + 20)
        await eventually(lambda: acked(app) == ROWS + 20, 60)
        assert sorted(seen) == list(range(ROWS + 1, ROWS + 21))
        assert not reader._stream.reads_slowly


async def test_a_follower_passes_only_what_is_handled(readers, sql):
    """Among handled changes, one has no mark, one has that of another app, and one is claimed by a dead process."""
    row = "message_id like '%.' || $1::int - 1"
    await sql.execute(f"delete from streamfw.inbox where {row}", 100)
    await sql.execute(f"update streamfw.inbox set tags = '{{1}}' where {row}", 200)
    await sql.execute(
        f"update streamfw.inbox set tags = null, owner = 'x', until = now() + interval '1 hour' where {row}", 300
    )
    seen = []
    app = readers(seen, lease=1)
    async with app.running():
        await eventually(lambda: acked(app) == ROWS - 1, 60)
        assert sorted(seen) == [100, 200]
        await sql.execute(f"update streamfw.inbox set until = now() where {row}", 300)
        await eventually(lambda: acked(app) == ROWS, 60)
    assert sorted(seen) == [100, 200, 300]


async def test_an_added_reader_overtakes_no_waiting_change(server, sql):
    seen = []

    def reader(number):
        @subscriber(Wal("orders", slot=f"{server.database}_{number}", publication=server.database), ordered_by="key")
        async def ship(order: Order) -> None:
            seen.append(order.item)

        return app_of(server, ship, middleware=[Inbox(mode="claim")])

    async with reader(0).running():
        await sql.execute("insert into orders values (1, 'handled')")
        await eventually(lambda: seen)
    await sql.execute("update orders set item = 'waiting'")
    async with reader(1).running():
        await sql.execute("update orders set item = 'new'")
        await eventually(lambda: "new" in seen)
    assert seen == ["handled", "waiting", "new"]


async def test_a_numbered_slot_with_another_publication_is_no_sibling(server, sql):
    seen, name = [], server.database

    def reader(number, publication):
        @subscriber(Wal("orders", slot=f"{name}_{number}", publication=publication))
        async def ship(order: Order) -> None:
            seen.append(order.id)

        return app_of(server, ship)

    async with reader(0, None).running():
        pass
    await sql.execute(INSERT, 1, 1)
    await sql.execute(f"create publication {name} for table orders")
    async with reader(1, name).running():
        await sql.execute(INSERT, 2, 2)
        assert await eventually(lambda: seen) == [2]


@pytest.mark.parametrize("numbered", [True, False])
async def test_options_that_readers_cannot_share_get_a_warning(server, sql, caplog, numbered):
    slot = f"{server.database}_{0 if numbered else 'only'}"

    @subscriber(Wal("orders", slot=slot, publication=server.database, snapshot=True), attempts=3)
    async def ship(order: Order) -> None: ...

    async with app_of(server, ship, middleware=[Inbox(mode="claim")]).running():
        assert ("remove snapshot=True" in caplog.text, "remove attempts=" in caplog.text) == (numbered, numbered)

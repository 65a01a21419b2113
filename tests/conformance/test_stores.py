"""The suite for stores, on back ends that have only some of the contracts."""

import sqlite3
from typing import Annotated

import pytest

from streamfw import App, UnitConnection, subscriber
from streamfw.inbox import Inbox
from streamfw.memory import MemoryBroker
from streamfw.outbox import Tracked
from streamfw.testing._memory import FakeBroker
from streamfw.testing.conformance import StoreConformance
from tests.helpers import eventually

from .sqlite_store import OnlyMarks, SqliteConnection, SqliteStore, SqliteTracked, Unit


@pytest.fixture
def sqlite(tmp_path):
    return SqliteStore(f"sqlite://{tmp_path}/store.db")


class TestSqlite(StoreConformance):
    @pytest.fixture(params=[SqliteConnection, OnlyMarks])
    def broker(self, sqlite, request):
        sqlite.connection_type = request.param
        return sqlite


class TestTheStoreOfTestApp(StoreConformance):
    @pytest.fixture
    def broker(self):
        return FakeBroker("db", None, None)


@pytest.mark.parametrize(("kind", "method"), [(Unit, "belongs_to"), (SqliteTracked, "add_in")])
async def test_a_default_that_leaves_the_transaction_is_found(sqlite, monkeypatch, kind, method):
    monkeypatch.delattr(kind, method)
    async with sqlite.connect() as connection:
        with pytest.raises(AssertionError, match=method):
            await StoreConformance().test_a_tracked_message_counts_only_with_its_commit(sqlite, connection, "a")


async def test_an_app_needs_only_one_writer(sqlite):
    shipped = []

    @subscriber("orders", transactional="db", attempts=1, workers=3)
    async def sell(number: int, db: Annotated[sqlite3.Connection, UnitConnection]) -> None:
        db.execute("create table if not exists sold (number)")
        db.execute("insert into sold values (?)", [number])
        await app.publish("sold", number)
        assert number

    @subscriber("sold", transactional="db")
    async def ship(number: int) -> None:
        shipped.append(number)

    tracked, brokers = Tracked("db", ["sold"]), {"default": MemoryBroker(), "db": sqlite}
    app = App(sell, ship, brokers=brokers, middleware=[tracked, Inbox("db")], publish_middleware=[tracked])
    async with app.running():
        for number in (0, 1, 1, 2, 3):
            await app.publish("orders", number, message_id=str(number))
        await eventually(lambda: len(shipped) >= 3)
    assert sorted(shipped) == [1, 2, 3]
    assert sqlite.new_connection().read("select number from sold order by 1") == [(1,), (2,), (3,)]
    assert sqlite.new_connection().read("select * from tracked") == []

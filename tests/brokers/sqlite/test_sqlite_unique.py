"""The rules for unique messages that SQLite shares with MySQL, on rows that another process has changed."""

import time
from functools import partial
from unittest.mock import AsyncMock, Mock

import pytest

from streamfw import App
from streamfw.brokerkit.sql import unique
from streamfw.brokerkit.sql.database import SECOND, chunks
from streamfw.brokerkit.sql.unique_windows import UniqueWindows
from tests.local_brokers import add_groups

HOUR = 3600
FAR = 4 * 10**15


@pytest.fixture
async def app(file, monkeypatch):
    monkeypatch.setattr(unique, "chunks", partial(chunks, size=1))
    async with App(broker=file.broker(synchronous="normal")).running() as app:
        await app.publish_unique("q", 1, "u", key="k")
        yield app


@pytest.mark.parametrize(
    ("state", "stored"),
    [
        ("token = null", lambda due: (None, due)),
        ("leased_until = -5", lambda due: (None, due)),
        (f"leased_until = {FAR}", lambda due: (due, None)),
        ("token = 7, leased_until = 5", lambda due: (5, due)),
        ("token = 7", lambda due: (None, due)),
    ],
    ids=["new", "returned", "holds its key", "lease has ended", "no lease"],
)
async def test_a_row_without_a_lease_can_be_rescheduled_and_cancelled(app, file, state, stored):
    file.script(f"update streamfw_message set {state}")
    assert await app.reschedule("q", HOUR, unique_key="u")
    due = pytest.approx((time.time() + HOUR) * SECOND, abs=600 * SECOND)
    assert file.rows("select leased_until, due from streamfw_message") == [stored(due)]
    assert await app.reschedule("q", 0, unique_key="u")
    assert file.rows("select leased_until < 0, due from streamfw_message") == [(True, None)]
    assert await app.cancel("q", unique_key="u")
    assert file.bodies() == []


@pytest.mark.parametrize("state", [f"leased_until = {FAR}", f"due = {FAR}"])
async def test_a_replacement_inherits_no_pause(app, file, state):
    file.script(f"update streamfw_message set {state}")
    await app.publish_unique("q", 2, "u", key="k", if_waiting="replace")
    assert file.rows("select body, leased_until, due from streamfw_message") == [(b"2", None, None)]


async def test_a_replacement_goes_behind_a_backlog_that_is_too_long_to_search(app, file, monkeypatch):
    monkeypatch.setattr(unique, "_MAX_SCANNED_ROWS", 1)
    await app.publish("q", 2, key="other")
    await app.publish("q", 3, key="k")
    await app.publish_unique("q", 4, "u", key="k", if_waiting="replace")
    assert file.bodies() == [b"2", b"3", b"4"]


async def test_a_row_that_stands_for_a_new_request_is_another_version(app, file):
    for mode in ("keep", "replace"):
        (before,) = file.column("select created from streamfw_message")
        await app.publish_unique("q", 2, "u", key="k", if_waiting=mode)
        assert file.column(f"select created > {before} from streamfw_message") == [True]


async def test_another_message_in_a_listed_row_is_left_alone(app, file):
    file.script("update streamfw_message set message_id = 'another'")
    assert not await app.cancel("q", unique_key="u")
    assert (await app.publish_unique("q", 2, "u", if_waiting="replace")).how == "new"
    assert file.bodies() == [b"1", b"2"]


async def test_a_row_that_is_claimed_before_it_is_locked_is_not_replaced(app, file, monkeypatch):
    read = unique.UniqueKeys._read_listed

    async def read_and_claim(keys, *args):
        rows = await read(keys, *args)
        await keys._session.run("update streamfw_message set token = 7 where body = ?", [b"1"])
        return rows

    monkeypatch.setattr(unique.UniqueKeys, "_read_listed", read_and_claim)
    assert (await app.publish_unique("q", 2, "u", if_waiting="replace")).how == "new"
    assert file.bodies() == [b"1", b"2"]


async def test_a_probe_asks_for_the_row_of_its_key(app, file):
    session = AsyncMock()
    await unique.UniqueKeys(session, Mock(for_update="for update"), "q").probe("u")
    sql, values = session.rows.await_args.args
    assert sql.endswith("for update nowait")
    assert values == file.column("select id from streamfw_unique")


async def test_a_sweep_leaves_the_keys_of_all_waiting_rows(app, file):
    await add_groups(app, "r", "a", "b")
    for expected in ("new", "kept"):
        assert [(await app.publish_unique("r", 1, key)).how for key in "xy"] == [expected] * 2
        await unique.sweep_keys(app.connection().database)


async def test_the_window_of_a_later_message_stays_open(app):
    database = app.connection().database
    windows = UniqueWindows(database.dialect, "r")
    await app.publish_unique("r", 1, "u", window=HOUR, message_id="removed")
    await windows.read(database)
    await app.publish_unique("r", 2, "u", window=HOUR, message_id="later", if_waiting="replace")
    await database.write(partial(windows.end_windows, message_ids=["removed"]))
    assert list(await windows.read(database)) == ["later"]

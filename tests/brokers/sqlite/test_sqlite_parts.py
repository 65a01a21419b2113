"""The write lock, the worker's thread, migrations, errors, columns and late reports, without an app."""

import asyncio
import os
import sqlite3
import threading
from contextlib import closing, suppress
from unittest.mock import AsyncMock, Mock

import pytest

from streamfw import QueueTable
from streamfw.broker import Subscription
from streamfw.errors import BrokerRefused, BrokerUnavailable
from streamfw.message import Outgoing
from streamfw.outcome import ACK
from streamfw_sqlite.broker import migrate
from streamfw_sqlite.columns import DeclaredColumn, column_facts
from streamfw_sqlite.connection_thread import ConnectionThread
from streamfw_sqlite.errors import classify_failure, translated
from streamfw_sqlite.report_files import ReportFiles
from streamfw_sqlite.transaction import WriteLock
from tests.helpers import PATIENCE

TABLE = QueueTable("job", id="id", done="done", due="due")


async def test_a_caller_blocks_others_only_while_it_has_the_write_lock(file):
    broker = file.broker(synchronous="normal")
    async with broker.connect():
        pass
    with file.connect() as own, file.connect() as other, closing(sqlite3.connect(":memory:")) as elsewhere:
        for writer in (elsewhere, other, own):
            writer.execute("begin immediate")
            assert broker.caller_transaction(own).blocks_others() is (writer is own)
            assert not broker.caller_transaction(elsewhere).blocks_others()
            assert own.execute("pragma busy_timeout").fetchall() == [(60_000,)]
            writer.rollback()
            own.rollback()


def test_the_thread_ends_with_its_own_event_loop_and_outlasts_others():
    worker = ConnectionThread(Mock(), Mock())

    async def ask():
        return await asyncio.wait_for(worker.call(threading.current_thread), PATIENCE)

    def close_during_a_call(runner):
        closed = threading.Event()

        async def call():
            worker.call(closed.wait)

        runner.run(call())
        runner.close()
        closed.set()

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as own:
        thread = own.run(ask())
        close_during_a_call(asyncio.Runner(loop_factory=asyncio.new_event_loop))
        assert own.run(ask()) is thread
        close_during_a_call(own)
    thread.join(PATIENCE)
    assert not thread.is_alive()
    assert thread.daemon, "a connection that is left open must not keep the process alive"


@pytest.mark.parametrize(("turns", "seconds", "gaps"), [(9, 0.1, 1), (4, 0.1, 0), (450, 0.002, 0)])
def test_a_second_of_long_transactions_is_followed_by_a_gap_for_other_programs(turns, seconds, gaps, monkeypatch):
    with closing(sqlite3.connect(":memory:", isolation_level=None)) as driver:
        locked_in_gap = []
        clock = Mock(monotonic=lambda: 0, sleep=lambda _: locked_in_gap.append(driver.in_transaction))
        clock.time.side_effect = [100, 100.9, 101, 102]
        monkeypatch.setattr("streamfw_sqlite.transaction.time", clock)
        lock = WriteLock(Mock(path="shop.db"), Mock(execute_when_free=sqlite3.Connection.execute))
        for _ in range(turns):
            lock.record_busy(seconds)
        for expected in (0, gaps, gaps):
            lock.lock_file(driver)
            assert locked_in_gap == [False] * expected
            driver.execute("commit")


@pytest.mark.parametrize(
    ("code", "transient", "kind", "ending"),
    [
        ("BUSY_SNAPSHOT", True, None, "keep transactions short"),
        ("IOERR_FSYNC", True, "cut", "free space there"),
        ("READONLY", False, None, "its directory"),
        ("ERROR", False, None, "shop.db: text"),
        ("CONSTRAINT_CHECK", False, "refused", "text"),
        ("CONSTRAINT_FOREIGNKEY", False, "refused", "text"),
    ],
)
def test_what_an_error_means(code, transient, kind, ending):
    cause = sqlite3.Error("text")
    cause.sqlite_errorcode = getattr(sqlite3, f"SQLITE_{code}")
    error = translated(cause, "shop.db")
    assert (error.transient, classify_failure(error), error.of_data) == (
        transient,
        kind,
        code == "CONSTRAINT_FOREIGNKEY",
    )
    assert str(error).endswith(ending)


def column(declaration, index=""):
    created = f"create table job ({declaration}, other)"
    with closing(sqlite3.connect(":memory:")) as db:
        db.execute(created)
        declared = db.execute("pragma table_xinfo(job)").fetchone()[1:]
    return DeclaredColumn(declared[0], column_facts(TABLE, declared, created, declared[0] == "id"), created, index)


def test_what_a_declaration_says():
    expected = {
        "id integer primary key": "integer has_default",
        "x text not null": "text",
        "x text default null": "text nullable",
        "x text default 0": "text nullable has_default",
        "x text check (json_valid(x))": "json nullable",
        "x blob check (json_valid(x))": "bytes nullable",
        "x decimal(5, 2) as (1)": "number nullable generated",
        "due text": "timestamp nullable",
        "due integer": "integer nullable",
        "done text default null": "timestamp nullable has_default",
        "done datetime default 0": "other nullable has_default",
        "done real default 0": "number nullable has_default",
        "done bool default 0": "boolean nullable has_default",
    }
    for declaration, words in expected.items():
        facts = column(declaration).facts
        flags = [flag for flag in ("nullable", "has_default", "generated") if getattr(facts, flag)]
        assert [facts.kind, *flags] == words.split(), declaration


@pytest.mark.parametrize(
    ("declaration", "index", "given", "stored"),
    [
        ("due text", "", "2030-01-02T03:04:05Z", "2030-01-02T03:04:05Z"),
        ("due text", "(due)", "2030-01-02", "2030-01-02"),
        ("due text", "(due)", "2030-01-02T03:04:05Z", "2030-01-02 03:04:05.000000"),
        ('"due" datetime NULL', "", "2030-01-02T03:04:05Z", "2030-01-02 03:04:05"),
        ("x time", "", "03:04", "03:04:00.000000"),
        ('"x" time NULL', "", "03:04", "03:04:00"),
        ("x time", "", None, None),
        ("x text", "", "03:04", "03:04"),
    ],
)
def test_a_time_is_stored_as_its_orm_or_index_needs_it(declaration, index, given, stored):
    assert column(declaration, index).from_json(given) == stored


def test_reports_are_as_private_as_their_database_and_are_removed_when_old(file):
    file.path.touch(0o600)
    reports = ReportFiles(str(file.path))
    for letter in "abcd":
        reports.write(letter * 16, letter.encode())
    paths = sorted(file.path.parent.glob("*-process-*"))
    assert [path.stat().st_mode & 0o777 for path in paths] == [0o600] * 4
    for old in paths[:2]:
        os.utime(old, (1, 1))
    paths[2].rename(f"{paths[2]}.new")
    reports.remove("e" * 16)
    assert [one.process for one in reports.read()] == ["d" * 16]
    assert paths[3].read_bytes() == b"d"


async def test_a_plan_of_the_migration_changes_nothing(file):
    broker = file.broker(synchronous="normal")
    steps = await migrate(broker, plan=True)
    assert not file.path.exists()
    assert await migrate(broker) == steps != []
    assert not await migrate(broker, plan=True)
    file.path.write_bytes(b"no database" * 100)
    with pytest.raises(BrokerRefused, match="restore it from a backup"):
        await migrate(broker, plan=True)


async def test_beside_a_transaction_a_write_gives_up_and_renewals_outlast_any_end(file):
    file.script("create table renewed (n not null on conflict rollback)")
    async with file.broker(synchronous="normal", busy_timeout=0.1).connect() as connection:
        database = connection.database
        for end in ("commit", "rollback", "rollback by SQLite"):
            await database.write(lambda session: session.run("delete from renewed"))
            async with connection.transaction() as unit:
                for _ in range(2):
                    await database.renew(
                        lambda session: session.run("insert into renewed values (1)"), lambda session: session.now()
                    )
                await unit.connection.execute("insert into renewed values (0)")
                if end == "commit":
                    with pytest.raises(BrokerUnavailable, match="longer than busy_timeout"):
                        await database.write(lambda session: session.now())
                    await unit.finish(ACK)
                elif end == "rollback by SQLite":
                    with pytest.raises(sqlite3.IntegrityError):
                        await unit.connection.call(lambda db: db.execute("insert into renewed values (null)"))
            assert file.column("select n from renewed") == ([0, 1, 1] if end == "commit" else [1, 1])
            assert not unit.open.owe(Mock()), "nothing would run this renewal"


@pytest.mark.parametrize(
    ("poll", "order", "next_due", "claims_again"),
    [
        (0.5, None, None, False),
        (0.5, None, 3600, True),
        (0.5, None, BrokerUnavailable("away"), True),
        (0.5, "key", None, True),
        (5, None, None, True),
    ],
)
async def test_a_short_claim_is_followed_by_another_unless_the_lookout_is_enough(
    file, poll, order, next_due, claims_again
):
    subscription = Subscription("q", ordered_by=order)
    async with file.broker(synchronous="normal").connect() as connection:
        connection._poll = poll  # an option of MySQL, which shares this source
        rows = (await connection.open(subscription)).reader.table
        rows.next_due = AsyncMock(side_effect=[next_due])
        rows.has_listed_all = True  # as after a claim with row locks
        source = connection.new_source(subscription, rows, 30)  # nothing wakes this one
        with suppress(BrokerUnavailable):
            await source._claim_and_plan(10, 10**8)
        await connection.publish([Outgoing(name="q", message_id="1", body=b"1")])
        assert len(await source._claim_and_plan(10, 10**8)) == 1
        assert source._timing.wants_claim is claims_again

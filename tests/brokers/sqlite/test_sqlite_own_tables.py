"""What only SQLite has in tables of the service. The rest is in ``tests/features/own_tables``."""

import asyncio
from datetime import UTC, datetime
from time import monotonic

import msgspec
import pytest

from streamfw import App
from streamfw.broker import Settlement, Subscription
from streamfw.brokerkit.sql.own_rows import OwnRows
from streamfw.errors import Rejected
from streamfw.outcome import ACK
from streamfw_sqlite import QueueTable, Transaction
from streamfw_sqlite.session import _SqliteSession
from tests.helpers import eventually, pumps_of

LEASED = {"id": "id", "leased_until": "until"}


class Job(msgspec.Struct):
    id: int


async def test_times_are_read_in_any_spelling(file):
    file.script("""
        create table job (id integer primary key, until text, due datetime, urgent boolean, data json, raw blob);
        insert into job (id, due) values (1, strftime('%Y-%m-%dT%H:%M:%SZ', 'now', '-1 second')),
            (2, strftime('%Y-%m-%dT%H:%M:%S+05:00', 'now', '+4 hours')), (3, datetime('now', '+1 hour')),
            (4, strftime('%s', 'now', '+1 hour')), (5, datetime('now'));
        update job set urgent = 1, data = '{"a": 1}', raw = x'ff00'""")

    class Typed(Job):
        due: datetime
        urgent: bool
        data: dict[str, int]
        raw: bytes

    app, seen = App(broker=file.broker()), []

    @app.subscriber(QueueTable("job", **LEASED, due="due"))
    async def work(job: Typed):
        seen.append((job.id, job.urgent, job.data, job.raw))

    async with app.running():
        await eventually(lambda: len(seen) == 3)
    assert seen == [(number, True, {"a": 1}, b"\xff\0") for number in (2, 1, 5)]
    assert file.column("select id from job") == [3, 4]


async def test_a_row_that_cannot_be_decoded_is_copied_to_the_dead_letters(file):
    file.script("""
        create table job (id integer primary key, until text, note text);
        insert into job (id, note) values (1, cast(x'ff' as text)), (2, 'fine')""")
    app, seen = App(broker=file.broker()), []

    @app.subscriber(QueueTable("job", **LEASED), transactional=True)
    async def work(job: dict, tx: Transaction):
        seen.append((await tx.fetch("select note from job where id = ?", [job["id"]]))[0]["note"])

    async with app.running():
        await eventually(lambda: not file.rows("select id from job"))
        (letter,) = await (await app.connection().dead_letters("job.dead")).list()
    assert (seen, msgspec.json.decode(letter.headers["streamfw-row"])["note"]) == (["fine"], {"base64": "/w=="})


@pytest.mark.parametrize("time", ["text", "integer"])
async def test_the_time_of_a_lease_fences_its_settlement(file, time):
    file.script(f"create table job (id integer primary key, until {time}); insert into job (id) values (1), (2)")
    async with file.broker().connect() as connection:
        source = await connection.open(Subscription("job", source=QueueTable("job", **LEASED)))
        taken = await source.fetch(2, 10**6)
        async with connection.transaction():  # so the renewal is owed, and the rollback pays
            assert await source.reader.table.renew(taken) == {1, 2}
        file.script("update job set until = 99999999999 where id = 2")
        errors = await source.settle([Settlement(one, ACK) for one in taken])
    assert [error.delivery.id for error in errors] == file.column("select id from job") == [2]


@pytest.mark.parametrize("form", [None, "advisory"])
def test_locks_are_refused_at_build(file, form):
    app = App(broker=file.broker())

    @app.subscriber(QueueTable("job", id="id", form=form))
    async def work(job: Job): ...

    with pytest.raises(ExceptionGroup, match=r"cannot lock rows.*leased_until="):
        app.build()


async def test_a_table_that_refuses_costs_no_other_message(file):
    file.script("create table job (id integer primary key, body text unique on conflict rollback)")
    routes = {"job.*": QueueTable("job", id="id", payload="body"), "lost": QueueTable("missing", id="id", payload="b")}
    async with App(broker=file.broker(routes=routes)).running() as app:
        names = ("orders", "job.a", "job.b", "lost", "orders")
        answers = await asyncio.gather(*(app.publish(name, 1) for name in names), return_exceptions=True)
    assert [type(one) for one in answers] == [str, str, Rejected, Rejected, str]
    assert (file.column("select body from job"), file.bodies()) == (["1"], [b"1", b"1"])


async def test_a_row_that_becomes_due_just_after_a_claim_does_not_wait_for_the_poll(file, monkeypatch):
    file.script(
        "create table job (id integer primary key, until real, due real); insert into job values (1, null, 1e11)"
    )
    next_due, answers = OwnRows.next_due, []

    async def after_the_claim(*arguments):
        if not answers:
            await asyncio.sleep(0.01)
            file.script(f"update job set due = {datetime.now(UTC).timestamp() - 0.005}")
        answers.append(await next_due(*arguments))
        return answers[-1]

    monkeypatch.setattr(OwnRows, "next_due", after_the_claim)
    app = App(broker=file.broker())

    @app.subscriber(QueueTable("job", **LEASED, due="due"))
    async def work(job: Job): ...

    async with app.running():
        await eventually(lambda: answers and not file.rows("select id from job"))
    assert answers[0] == 0.005


@pytest.mark.parametrize(
    ("kind", "times", "seconds"),
    [
        ("text", ["2030-01-01 00:10:00.000000", "2030-01-01T00:00:07", "2030-01-01 02:00:09+02:00"], 7),
        ("integer", [1893456000.25], 1),
        ("integer", ["2020-01-01 00:00:00"], None),
    ],
)
async def test_the_next_due_time_is_the_one_that_a_claim_sees(file, monkeypatch, caplog, kind, times, seconds):
    file.script(f"create table job (id integer primary key, until real, due {kind})")
    with file.connect() as db, db:
        db.executemany("insert into job (due) values (?)", [(one,) for one in times])

    async def new_year(session):
        return 1893456000 * 10**6

    monkeypatch.setattr(_SqliteSession, "now", new_year)
    async with file.broker().connect() as connection:
        source = await connection.open(Subscription("job", source=QueueTable("job", **LEASED, due="due")))
        assert [await source.reader.table.next_due(monotonic()) for _ in range(2)] == [seconds] * 2
    assert caplog.text.count("is never due") == (seconds is None)


@pytest.mark.parametrize(
    "key", ["id text primary key", "id integer unique", "id text, n int default 1, primary key (id, n)"]
)
async def test_a_row_without_an_id_fails_health_and_none_is_published(file, caplog, key):
    file.script(f"create table job (until text, {key}); insert into job (id) values (null), (1)")
    app = App(broker=file.broker())

    @app.subscriber(QueueTable("job", id=("id", "n") if "," in key else "id", leased_until="until"))
    async def work(job: Job): ...

    async with app.running():
        await eventually(lambda: file.column("select id from job") == [None])
        assert not app.health().ok and "its id is null" in pumps_of(app)[0].health().detail
        with pytest.raises(Rejected, match="would be null"):
            await app.publish("job", {})
    assert "add `not null`" in caplog.text


@pytest.mark.parametrize("zero", ["0", "'0'"])
async def test_zero_marks_nothing_and_real_numbers_are_times(file, zero):
    file.script(f"""create table job (id integer primary key, until real, done datetime not null default {zero},
        dead real);
        insert into job (id, dead) values (1, 0), (2, 1.5)""")
    async with file.broker().connect() as connection:
        source = await connection.open(
            Subscription("job", source=QueueTable("job", **LEASED, done="done", dead="dead"))
        )
        assert not await source.settle([Settlement(one, ACK) for one in await source.fetch(2, 10**6)])
    assert file.column("select done <> 0 from job") == [1, 0]

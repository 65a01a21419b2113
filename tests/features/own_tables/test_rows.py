"""Handlers on a service's own table, in each form: what the roles do."""

import asyncio
import json
import time
from typing import Annotated

import msgspec
import pytest

from streamfw import Attempt, Batch, DeadLetter, Message, QueueTable, Retry, SharedCommit, subscriber
from streamfw.administration import Administration, Retrying
from streamfw.broker import Subscription
from streamfw.brokerkit.own_tables.reader import RowReader
from streamfw.inbox import Inbox
from tests.helpers import eventually, pumps_of

from .kit import QUICKLY, Job, NewJob, bare, fetch, handler_of, jobs, without

# Only in the matrix: SQLite has the same leases.
# Only in the matrix: MySQL has the same row locks.
pytestmark = [
    pytest.mark.cases("repetition", db="mysql", form="lease"),
    pytest.mark.cases("repetition", db="postgres", form="rowlock"),
]


@pytest.mark.cases("repetition", db="postgres")
async def test_two_processes_handle_each_row_once(db, form):
    await db.fill(300)
    seen = []

    @subscriber(jobs(form), workers=4)
    async def handle(job: Job) -> None:
        seen.append(job.n)

    async with db.running(handle), db.running(handle):
        await db.finished(300)
    assert sorted(seen) == list(range(1, 301))
    assert await db.count("job where tries = 1 and locked_until is null") == 300


async def test_only_an_id_is_needed_and_a_retry_waits_and_counts(db, form):
    await db.sql(
        "create table t (id $uuid not null primary key, n int, held $coarse)",
        "insert into t (id, n) values " + ", ".join(f"('{n:032}', {n})" for n in range(20)),
    )
    runs, clock = [], asyncio.get_running_loop().time

    @subscriber(bare(form))
    async def handle(row: dict, attempt: Annotated[int, Attempt]) -> None:
        runs.append((row["n"], attempt, clock()))
        if row["n"] == 7 and attempt < 3:
            raise Retry(0.2)

    async with db.running(handle):
        await db.has(0, "t")
    seventh = [run for run in runs if run[0] == 7]
    assert [run[1] for run in seventh] == [1, 2, 3]
    assert seventh[2][2] - seventh[0][2] >= 0.39
    assert len(runs) == 22


async def test_a_failing_row_is_retried_and_marked_dead(db, form):
    await db.fill(3)

    @subscriber(jobs(form), attempts=3, backoff=QUICKLY)
    async def handle(job: Job) -> None:
        if job.n == 2:
            raise ValueError("no \0 such 'customer' anywhere" * 9)

    async with db.running(handle):
        await db.has(1, "job where dead_at is not null")
        await db.finished(2)
    ((tries, done, why),) = await db.sql("select tries, done_at, why from job where n = 2")
    assert (tries, done, why[:14]) == (3, None, "ValueError: no")
    assert len(why) == 200 or db.name == "sqlite"  # which has no limit


async def test_without_a_dead_column_the_whole_row_goes_to_the_dead_letters(db, form):
    await db.sql(
        "create table t (id int primary key not null, n text, secret text, held $time null)",
        "insert into t (id, n, secret) values (1, '1', 'a'), (2, 'two', 'b'), (3, '3', 'c')",
    )
    seen = []

    @subscriber(bare(form))
    async def handle(job: Job) -> None:
        seen.append(job.n)

    async with db.running(handle) as app:
        await db.has(0, "t")
        (letter,) = await (await Administration.of(app.connection()).dead_letters("t.dead")).list()
    assert (seen, letter.message_id, json.loads(letter.body)) == ([1, 3], "t:2", {"id": 2, "n": "two"})
    assert json.loads(letter.headers["streamfw-row"])["secret"] == "b"


async def test_only_the_columns_of_the_handler_are_read(db):
    class Strict(Job, forbid_unknown_fields=True): ...

    seen = []

    @subscriber(jobs())
    async def handle(job: Strict, message: Message) -> None:
        seen.append((job, message.timestamp))

    await db.fill(1)
    async with db.running(handle):
        await db.finished(1)
    assert seen == [(Strict(1, 1), 0)]


async def test_due_time_priority_filter_and_queue_name(db, form):
    await db.sql(
        f"""create table t (id $serial, kind varchar(9), place smallint, at $time null, paused bool, held $time null,
          body $json, meta $json, ref varchar(9), made $time null default '2020-01-01 00:00:00{db.zone}', ok bool)""",
        f"""insert into t (kind, place, at, paused, body, meta, ref) values
          ('a', 5, null, false, '1', '{{"tenant": "x"}}', 'one'), ('a', 1, null, false, '2', 'null', 'two'),
          ('b', 0, null, false, '3', null, null), ('a', 0, null, true, '4', null, null),
          ('a', 0, {db.at(3600)}, false, '5', null, null)""",
    )
    roles = {"queue": "kind", "priority": "place", "due": "at", "payload": "body", "headers": "meta", "done": "ok"}
    seen = []

    @subscriber(bare(form, name="a", where="not t.paused -- by hand", message_id="ref", created="made", **roles))
    async def handle(number: int, message: Message) -> None:
        seen.append((number, message.headers.get("tenant"), message.timestamp, message.message_id))

    async with db.running(handle):
        await eventually(lambda: len(seen) == 2)
        await db.sql(f"update t set at = {db.at(0.2)} where id = 5")
        await db.has(3, "t where ok")
    assert seen == [(2, None, 1577836800, "two"), (1, "x", 1577836800, "one"), (5, None, 1577836800, "t:5")]


@pytest.mark.sampled
@pytest.mark.parametrize("index", ["", "create index next on t (place, at)"], ids=["sorted", "indexed"])
async def test_rows_are_claimed_by_priority_due_time_order_and_id_and_a_null_time_comes_last(db, index):
    early, late = db.at(-20), db.at(-10)
    rows = [(0, late, 9), (0, "null", 0), (1, early, 9), (1, late, 1), (1, late, 2), (1, "null", 0), (2, early, 0)]
    values = [f"({9 - n}, {place}, {at}, {seq})" for n, (place, at, seq) in enumerate(rows)]
    await db.sql(
        "create table t (id int not null primary key, place int not null, at $time null, seq int, held $time null)",
        index,
        f"insert into t (id, place, at, seq) values {', '.join(values)}, (10, 2, {early}, 0)",
    )
    ids = []
    async with db.opened(bare(priority="place", due="at", order="seq")) as source:
        while len(ids) < 8:
            ids += [row.id for row in await fetch(source, 3)]
    assert ids == [9, 8, 7, 6, 5, 4, 3, 10]


async def test_quoted_names_a_composite_key_and_a_token(db, form):
    keys = ["it''s", 'a"b\\', "", "NULL", "{,}", "?%"]
    await db.sql(
        """create table "Job {x} ?%`" ("a:b" varchar(9) not null, "Day" date not null, "to ken" $uuid, held $time null,
          n int, primary key ("a:b", "Day"))""",
        'insert into "Job {x} ?%`" values '
        + ", ".join(f"('{key}', '2026-01-0{n}', null, null, {n})" for key in keys for n in (1, 2)),
    )
    seen = []
    table = bare(form, "Job {x} ?%`", ("a:b", "Day"), token="to ken" if form == "lease" else None)

    @subscriber(table, transactional=True, workers=2)
    async def handle(row: dict) -> None:
        seen.append((row["a:b"], row["n"]))

    async with db.running(handle):
        await db.has(0, '"Job {x} ?%`"')
    assert len(seen) == len(set(seen)) == 12


@pytest.mark.cases("repetition", db="postgres")
async def test_the_services_own_sql(db, form):
    await db.sql(
        "create table person (id int, email text)",
        "insert into person values (1, 'a@x'), (2, 'b@x'), (4, 'c'), (4, 'd')",
        """create table t (id int not null primary key, person int, state varchar(9) default 'new', note text,
          held $time null, tried int, pause float)""",
        "insert into t (id, person) values (1, 1), (2, 2), (3, 3), (4, 4)",
    )
    table = bare(
        form,
        where="state = 'new' and '?' <> '%'",
        query="select claimed.id, p.email from claimed join person p on p.id = claimed.person;",
        on_done="update t set state = 'sent', note = ':id?', tried = :attempt where id = :id;",
        on_retry="update t set pause = :delay where id = :id",
        on_dead="update t set state = 'failed', note = :error where id = :id -- for the report",
    )
    seen = []

    @subscriber(table)
    async def handle(row: dict, attempt: Annotated[int, Attempt]) -> None:
        seen.append(row["email"])
        if row["id"] == 2:
            raise Retry(0.125) if attempt == 1 else DeadLetter("it's \\ gone")

    async with db.running(handle):
        await db.has(0, "t where state = 'new'")
    assert sorted(seen) == ["a@x", "b@x", "b@x"]
    rows = await db.sql("select state, tried, pause, note from t order by id")
    assert [(*row[:3], row[3].rpartition(": ")[2]) for row in rows] == [
        ("sent", 1, None, ":id?"),
        ("failed", None, 0.125, "it's \\ gone"),
        ("failed", None, None, "query= returns no row for it"),
        ("failed", None, None, "query= returns several rows for it"),
    ]


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.cases("repetition", db="postgres")
@pytest.mark.parametrize("batch", [None, Batch(7, wait=0.01)], ids=["single", "batch"])
async def test_a_transaction_commits_its_writes_with_the_row(db, form, batch):
    await db.fill(30)
    failed = set()

    async def several(some: list[Job], connection: db.Transaction) -> None:
        for job in some:
            await db.inside(connection, f"insert into effect select n from job where id = {job.id}")
            await db.inside(connection, f"update job set customer = 'seen' where id = {job.id}")
            if job.n % 10 == 0 and job.n not in failed:
                failed.add(job.n)
                raise ValueError

    async def single(job: Job, connection: db.Transaction) -> None:
        await several([job], connection)

    options = {"transactional": True, "workers": 3, "backoff": QUICKLY, "batch": batch}
    handle = subscriber(jobs(form), **options)(several if batch else single)
    async with db.running(handle), db.running(handle):
        await db.finished(30)
    assert await db.column("select n from effect order by n") == list(range(1, 31))
    assert await db.count("job where customer = 'seen'") == 30 and await db.count("job where tries > 1")


@pytest.mark.sampled
@without("rowlock")
async def test_a_shared_commit(db, form):
    await db.fill(40)

    @subscriber(jobs(form), transactional=True, commit=SharedCommit(10), attempts=1)
    async def handle(job: Job, connection: db.Transaction) -> None:
        await db.inside(connection, f"insert into effect values ({job.n})")
        assert job.n != 15

    async with db.running(handle):
        await db.finished(39)
    assert await db.column("select n from effect order by n") == [*range(1, 15), *range(16, 41)]


@pytest.mark.sampled
@pytest.mark.slow
@pytest.mark.cases("repetition", form="advisory")
@pytest.mark.cases("repetition", db=["mysql", "postgres"], form="lease", transactional=True)  # another form of the same
@without("rowlock")
@pytest.mark.parametrize("transactional", [False, True])
async def test_order_by_key_over_processes_and_retries(db, form, transactional):
    await db.fill(180, lambda n: n % 6 or None)
    await db.sql(f"update job set run_at = {db.at(-60)} where n > 90")
    seen, running_now, failed = {}, set(), set()

    @subscriber(jobs(form), workers=4, ordered_by="key", backoff=QUICKLY, prefetch=20, transactional=transactional)
    async def handle(job: Job, message: Message) -> None:
        assert message.key is None or message.key not in running_now
        if job.n % 37 == 0 and job.n not in failed:
            failed.add(job.n)
            raise ValueError
        running_now.add(message.key)
        await asyncio.sleep(0.001)
        running_now.discard(message.key)
        seen.setdefault(message.key, []).append(job.n)

    async with db.running(handle), db.running(handle):
        await db.finished(180)
    assert sorted(seen.pop(None)) == list(range(6, 181, 6))
    assert seen == {str(key): list(range(key, 181, 6)) for key in range(1, 6)}
    assert await db.column("select sum(tries) from job") == [180 + len(failed)]


@without("rowlock", "advisory")
async def test_a_key_does_not_wait_for_the_lease_of_a_row_that_a_later_row_has_interrupted(db, form):
    await db.fill(3, lambda n: "a")
    runs = []

    @subscriber(jobs(form), ordered_by="key")
    async def handle(job: Job, attempt: Annotated[int, Attempt]) -> None:
        runs.append((job.n, attempt))
        if len(runs) == 1:
            await asyncio.Event().wait()

    async with db.running(handle, lease=3600) as app:
        (source,) = [pump.source for pump in pumps_of(app)]
        await eventually(lambda: runs and len(source.in_flight.rows) == 3)
        await db.sql("delete from job where n = 3")
        source.reconnected(False)  # then the source looks at its rows, as at a renewal
        await db.finished(2)
    assert runs == [(1, 1), (1, 1), (2, 1)]


@pytest.mark.sampled
@without("rowlock")
@pytest.mark.parametrize("due", ["run_at", None])
async def test_failing_keys_leave_room_for_others(db, form, due, monkeypatch):
    monkeypatch.setattr("streamfw_postgres.advisory.locks.MAX_LOCKS", 8)
    await db.fill(120, lambda n: f"bad{n % 30}")
    await db.fill(10, lambda n: f"good{n % 2}")
    begun = []

    @subscriber(jobs(form, due=due), ordered_by="key", prefetch=10, held=10)
    async def handle(job: Job, message: Message) -> None:
        begun.append(job.id)
        if message.key.startswith("bad"):
            raise Retry(3600)

    async with db.running(handle):
        await db.finished(10)
        await eventually(lambda: len(begun) == 40)
    assert sorted(begun) == [*range(1, 31), *range(121, 131)]


@pytest.mark.sampled
@without("rowlock")
@pytest.mark.parametrize("holds", [True, False])
async def test_a_row_that_is_not_due_holds_back_its_key_unless_it_is_a_retry_that_may_be_passed(db, form, holds):
    await db.fill(5, lambda n: "aabbc"[n - 1])
    await db.sql(f"update job set run_at = {db.at(3600)}, tries = n - 1 where n in (1, 3)")
    async with db.opened(jobs(form), ordered_by="key", retries_hold_key=holds) as source:
        assert [row.id for row in await fetch(source)] == ([5] if holds else [4, 5])


@pytest.mark.sampled
async def test_large_bodies_come_in_parts_and_a_giant_is_set_aside(db, form):
    await db.sql("create table t (id $serial, body $bytes, held $time null, dead bool not null default false)")
    table, sizes = bare(form, payload="body", dead="dead"), []
    async with db.running(routes={"t": table}) as app:
        await app.publish_many("t", [bytes(n * 100_000) for n in (1, 2, 3, 9)])

    @subscriber(table, max_bytes=250_000, workers=4)
    async def handle(body: bytes) -> None:
        sizes.append(len(body))

    async with db.running(handle, max_body=500_000):
        await db.has(0, "t where not dead")
    assert (sorted(sizes), await db.column("select id from t")) == ([100_000, 200_000, 300_000], [4])


async def test_an_inbox_does_not_drop_a_new_row_with_an_old_id(db):
    await db.sql("create table t (id varchar(9) not null primary key, n int, held $time null)")
    seen = []

    @subscriber(bare(), middleware=[Inbox("default", mode="done")])
    async def handle(row: dict) -> None:
        seen.append(row["n"])

    async with db.running(handle):
        for number in (1, 2):
            await db.sql(f"insert into t (id, n) values ('sync', {number})")
            await db.has(0, "t")
    assert seen == [1, 2]


async def test_a_due_row_in_work_is_not_looked_for_again_and_again(db, form, monkeypatch):
    next_due, looks = RowReader._seconds_until_due, []

    async def noted(source):
        looks.append(await next_due(source))
        return looks[-1]

    monkeypatch.setattr(RowReader, "_seconds_until_due", noted)

    @subscriber(jobs(form), workers=2)
    async def handle(job: Job) -> None:
        await eventually(lambda: None in looks)

    await db.fill(1)
    async with db.running(handle):
        await db.finished(1)
    assert looks.index(None) < 5


# The migration of Laravel 11, in the types that its grammars give.
LARAVEL = {
    "mysql": """create table jobs (id bigint unsigned not null auto_increment primary key, queue varchar(255) not null,
      payload longtext not null, attempts tinyint unsigned not null, reserved_at int unsigned null,
      available_at int unsigned not null, created_at int unsigned not null)
      charset utf8mb4 collate utf8mb4_unicode_ci""",
    "postgres": """create table jobs (id bigserial not null primary key, queue varchar(255) not null,
      payload text not null, attempts smallint not null, reserved_at integer null, available_at integer not null,
      created_at integer not null)""",
    "sqlite": """create table jobs (id integer primary key autoincrement not null, queue varchar not null,
      payload text not null, attempts integer not null, reserved_at integer, available_at integer not null,
      created_at integer not null)""",
}


async def test_an_idle_source_finds_the_next_integer_time(db):
    await db.sql(
        "create table t (id $serial, held int, at int)", f"insert into t (at) values ({int(time.time()) + 60})"
    )
    async with db.broker(poll=60).connect() as connection:
        source = await connection.open(Subscription("t", source=bare(due="at")))
        for _ in range(2):  # the first look does not know the server's clock
            assert 0 < await source._table.next_due(time.monotonic()) <= 60


@pytest.mark.sampled
async def test_integer_times_as_in_the_jobs_of_laravel(db, form):
    began = int(time.time())
    await db.sql(
        LARAVEL[db.name],
        "create index jobs_queue_index on jobs (queue)",
        "insert into jobs (queue, payload, attempts, available_at, created_at) values "
        f"('mail', '1', 0, {began}, 86400), ('other', '2', 0, 0, 0), ('mail', '3', 1, {began + 3600}, {began})",
    )
    roles = {"queue": "queue", "payload": "payload", "attempts": "attempts", "leased_until": "reserved_at"}
    table = QueueTable("jobs", id="id", name="mail", form=form, due="available_at", created="created_at", **roles)
    seen = []

    @subscriber(table, group="shop")
    async def handle(number: int, message: Message) -> Retry | None:
        seen.append((number, message.attempt, message.timestamp, time.time()))
        return Retry(0.1) if len(seen) == 1 else None

    async with db.running(handle) as app:
        await db.has(2, "jobs")
        await app.publish("mail", 4, delay=7200)
        await app.publish("mail", 5)
        await db.has(3, "jobs")
        connection, subscription = app.connection(), app.build().subscribers[0].subscription
        assert [
            (one.waiting, one.delayed) for one in await Administration.of(connection).queues() if one.name == "mail"
        ] == [(0, 2)]
        assert [(one.message_id, one.due) for one in await Retrying.of(connection).retries(subscription)] == [
            ("jobs:3", began + 3600)
        ]
        assert await Retrying.of(connection).retry_now(subscription, ["jobs:3"]) == 1
        await db.has(2, "jobs")
        assert app.health().ok
    assert [one[:2] for one in seen] == [(1, 1), (1, 2), (5, 1), (3, 2)]
    assert seen[0][2] == 86400 and began <= seen[2][2] <= time.time() and seen[1][3] - seen[0][3] >= 0.1
    assert await db.count("jobs where available_at - created_at between 7200 and 7202 and attempts = 0") == 1


@pytest.mark.sampled
@pytest.mark.cases("repetition", db="postgres")
@pytest.mark.parametrize("transactional", [False, True])
async def test_a_status_with_its_values(db, form, transactional):
    numbers = transactional and form == "lease"
    kind, new, sent, failed, other = ("int", 1, 2, 3, 4) if numbers else ("varchar(9)", "new", "sent", "no?%", "draft")
    if db.name != "sqlite" and not transactional:
        labels = "('new', 'sent', 'no?%', 'draft')"
        kind = f"enum {labels}" if db.name == "mysql" else "stage"
        await db.sql(f"create type stage as enum {labels}" if db.name == "postgres" else "select 1")
    await db.sql(
        f"create table t (id $serial, n int, state {kind} not null default {other!r}, held $time null, why text)",
        f"insert into t (n, state) values (1, {new!r}), (2, {new!r}), (3, {other!r}), (4, {sent!r})",
    )
    table = bare(form, status="state", status_pending=new, status_done=sent, status_dead=failed, error="why")
    seen = []

    @subscriber(table, transactional=transactional, backoff=QUICKLY)
    async def handle(job: Job) -> DeadLetter | Retry | None:
        seen.append(job.n)
        return {(1, 1): Retry(0.01), (2, 1): DeadLetter("no")}.get((job.n, seen.count(job.n)))

    async with db.running(handle) as app:
        await app.publish("t", NewJob(5))
        await db.has(0, f"t where state = {new!r}")
        assert await db.column("select state from t order by id") == [sent, failed, other, sent, sent]
        assert {one.name: one.waiting for one in await Administration.of(app.connection()).queues()} == {
            "t": 0,
            "t.dead": 1,
        }
        letters = await Administration.of(app.connection()).dead_letters("t.dead")
        assert [one.message_id for one in await letters.list()] == ["t:2"]
        assert await letters.requeue() == 1
        await db.has(4, f"t where state = {sent!r} and why is null and held is null")
    assert sorted(seen) == [1, 1, 2, 2, 5]


@pytest.mark.sampled
@pytest.mark.cases("slow", kind=["bigint null", "bool null", "smallint null"])
@pytest.mark.parametrize("kind", ["bigint null", "int not null default 0", "smallint null", "bool null"])
async def test_a_mark_is_a_time_or_a_flag(db, kind):
    await db.sql(f"create table t (id $serial, n int, held $time null, ended {kind})", "insert into t (n) values (1)")
    async with db.running(handler_of(bare(done="ended"))):
        await db.has(
            1, "t where ended" + {"bigint null": " > 1e9", "bool null": "", "smallint null": " > 0"}.get(kind, " = 1")
        )


async def test_a_type_without_any_column_gets_an_empty_row(db):
    @subscriber(jobs())
    async def handle(row: msgspec.defstruct("Nothing", [])) -> None: ...

    await db.fill(1)
    async with db.running(handle):
        await db.finished(1)

"""Status and dead letters of a service's own tables."""

import asyncio
import json
import sys

import pytest

from streamfw import DeadLetter, Message, QueueTable, subscriber
from streamfw.administration import Administration, Retrying
from streamfw.broker import Subscription
from streamfw.errors import NotPutBack, Unsupported
from tests.features.commands.cli_kit import commands_on
from tests.helpers import eventually

from .kit import bare, handler_of, jobs

pytestmark = pytest.mark.slow

SERVICE = """
from streamfw import App
from tests.features.own_tables.kit import handler_of, jobs

app = App(handler_of(jobs(), dead_letter="failed"), name="shop")
"""
ROUTES = """[brokers.default.routes]
"mail.*" = { table = "job", id = "id", queue = "customer", dead = "dead_at", done = "done_at" }
"""


@pytest.fixture
async def run(db, tmp_path, monkeypatch):
    """Runs a command in a thread, because it has an event loop of its own."""
    async with db.running():  # it creates our tables
        pass
    (tmp_path / "own_service.py").write_text(SERVICE)
    command = commands_on(db.url, tmp_path, monkeypatch, columns=200, secret=getattr(db.place, "password", ""))
    yield lambda *words: asyncio.to_thread(command, *words)
    sys.modules.pop("own_service", None)  # its app knows this database


async def test_an_apps_former_queue_is_shown_and_forgotten_without_its_table(db, run):
    app = "--app", "own_service:app"
    await db.fill(3)
    async with db.running() as publisher:
        await publisher.connection().create_group(Subscription("job", "shop"), [])
        await publisher.publish("job", 1)
    assert "shop (standard table)" in (await run("status", *app))[1]
    assert (await run("forget", "job", "--group", "shop", *app, "--yes"))[:2] == (0, "Forgotten; 1 message deleted.\n")
    assert (await db.count("job"), await db.count(db.messages)) == (3, 0)
    assert "has no group to forget" in (await run("forget", "job", "--group", "shop", *app, "--yes"))[2]


@pytest.mark.repetition
async def test_commands_with_an_app(db, run):
    app = "--app", "own_service:app"
    await db.fill(7)
    await db.sql(
        f"update job set run_at = {db.at(3600)} where n = 1",
        f"update job set locked_until = {db.at(3600)} where n = 2",
        f"update job set done_at = {db.at(0)} where n = 3",
        f"update job set dead_at = {db.at(-100)}, why = 'no', tries = 3 where n > 5",
    )
    status = json.loads((await run("status", *app, "--json"))[1])
    assert [[one[key] for key in ("name", "group", "waiting", "delayed", "in_work")] for one in status] == [
        ["job", "shop", 2, 1, 1],
        ["failed", "", 2, 0, 0],
    ]
    assert status[0]["oldest"] >= 0 and status[1]["oldest"] >= 99
    waiting = json.loads((await run("peek", "job", *app, "--json"))[1])
    assert [(one["id"], json.loads(one["body"])["n"]) for one in waiting] == [("job:4", 4), ("job:5", 5), ("job:1", 1)]
    (letter,) = json.loads((await run("dlq", "show", "failed", "--id", "job:7", *app, "--json"))[1])
    assert [letter[key] for key in ("error", "origin", "group", "attempt")] == ["no", "job", "shop", "3"]
    assert "1 retried" in (await run("dlq", "requeue", "failed", "--id", "job:7", *app))[1]
    assert "1 deleted" in (await run("dlq", "purge", "failed", "--all", "--yes", *app))[1]
    assert await db.sql("select n, tries, dead_at, why from job where n > 5") == [(7, 0, None, None)]
    shown = (await run("check", "own_service:app"))[1]
    assert all(text in shown for text in ("table job", "lease: a claim", "marked in dead_at"))
    assert (await run("forget", "job", "--yes", *app))[0] == 1
    if db.name == "postgres":
        for words in (("postgres", "pause", "job"), ("forget", "job", "--yes")):
            code, _, error = await run(*words, *app)
            assert (code, "own table 'job'" in error) == (1, True)
        assert '"n" bigint' in (await run("postgres", "ddl", *app))[1]


async def test_commands_with_configured_routes(db, run, tmp_path):
    (tmp_path / "streamfw.toml").write_text(ROUTES)
    await db.fill(4, lambda n: ["mail.eu", "mail.eu", "mail.us", "other"][n - 1])
    await db.sql(f"update job set dead_at = {db.at(0)} where n > 1")
    status = json.loads((await run("status", "--json"))[1])
    assert {one["name"]: one["waiting"] for one in status} == {
        "mail.eu": 1, "mail.eu.dead": 1, "mail.us": 0, "mail.us.dead": 1,
    }  # fmt: skip
    assert "job:1" in (await run("peek", "mail.eu"))[1]
    assert "1 retried" in (await run("dlq", "requeue", "mail.us.dead", "--all"))[1]
    assert await db.column("select n from job where dead_at is null order by n") == [1, 3]


async def test_a_table_that_cannot_be_read_has_no_numbers_and_the_log_says_why(db, caplog):
    async with db.broker(routes={"t": QueueTable("job", id="absent")}).connect() as connection:
        assert [(one.name, one.waiting) for one in await Administration.of(connection).queues()] == [("t", None)]
    assert "no such column" in caplog.text


async def failed_once(db, table, count):
    @subscriber(table)
    async def fail(row: dict) -> None:
        raise DeadLetter("no")

    async with db.running(fail):
        await db.has(count, db.messages)


@pytest.mark.sampled
@pytest.mark.cases("repetition", db="postgres")
@pytest.mark.parametrize("roles", [{}, {"done": "done"}, {"status": "state", "status_pending": 1, "status_done": 2}])
async def test_a_copied_letter_goes_back_to_its_table_as_it_was(db, roles):
    raw = "'\\xff00'" if db.name == "postgres" else "x'ff00'"
    await db.sql(
        """create table t (id $serial, raw $bytes, price decimal(5, 2), doc $json not null, at $time null, clock time,
          twice decimal(6, 2) generated always as (2 * price) stored, held $time null, tries int not null default 0,
          done bool not null default false, state int default 1)""",
        f"""insert into t (raw, price, doc, at, clock) values ({raw}, 0.1, 'null', {db.at(0)}, '01:02:03'),
          (null, null, '"a"', null, null)""",
    )
    table, before = bare(attempts="tries", **roles), await db.sql("select * from t order by id")
    await failed_once(db, table, 2)
    async with db.broker().connect() as connection:
        await (await connection.open(Subscription("t", "shop"))).close()  # from before the service had its table
        with pytest.raises(NotPutBack, match=r"0 of 2.*not known here: give --app"):
            await (await Administration.of(connection).dead_letters("t.dead")).requeue()
    async with db.broker(routes={"t": table}).connect() as connection:
        assert await (await Administration.of(connection).dead_letters("t.dead")).requeue() == 2
    assert await db.sql("select * from t order by id") == before
    assert await db.count(db.messages) == 0


async def test_a_letter_stays_if_its_row_is_refused(db):
    await db.sql(
        "create table t (id int not null primary key, n int, held $time null)",
        "insert into t (id, n) values (1, 1), (2, null), (3, null)",
    )
    await failed_once(db, bare(), 3)
    await db.sql("alter table t drop column n", "insert into t (id) values (2)")
    async with db.broker(routes={"t": bare()}).connect() as connection:
        letters = await Administration.of(connection).dead_letters("t.dead")
        with pytest.raises(NotPutBack, match=r"1 of 3.*no column 'n'.*refuses them: .*(uplicate|UNIQUE)"):
            await letters.requeue()
        assert [one.message_id for one in await letters.list()] == ["t:1", "t:2"]
        assert (await letters.purge(), await letters.list(), await db.count("t")) == (2, [], 2)


async def test_a_letter_that_a_trigger_refuses_stays_alone(db):
    await db.fill(4)
    table = jobs(done=None, dead=None, error=None)
    await failed_once(db, table, 4)
    await db.refuse_inserts()
    async with db.broker(routes={"job": table}).connect() as connection:
        with pytest.raises(NotPutBack, match="3 of 4"):
            await (await Administration.of(connection).dead_letters("job.dead")).requeue()
    assert await db.column("select n from job order by n") == [1, 2, 4]


async def test_what_the_services_own_statement_has_done_is_not_undone(db):
    await db.fill(1)
    await db.sql(f"update job set dead_at = {db.at(0)}, n = -1")
    own = {"where": "n > 0", "on_dead": "update job set n = -n where id = :id"}
    routes = {"a": jobs(dead=None, **own), "b": jobs(**own), "c": jobs(where="n > 0")}
    async with db.broker(routes=routes).connect() as connection:
        with pytest.raises(Unsupported, match="only the statement on_dead="):
            await (await Administration.of(connection).dead_letters("a.dead")).list()
        with pytest.raises(NotPutBack, match="would still not be claimed"):
            await (await Administration.of(connection).dead_letters("b.dead")).requeue()
        assert not await (await Administration.of(connection).dead_letters("c.dead")).list()
    assert await db.count("job where dead_at is not null") == 1


async def test_rows_behind_a_delayed_row_of_their_key_count_as_delayed(db):
    await db.fill(3, lambda n: n // 3)
    await db.sql(f"update job set run_at = {db.at(3600)} where n = 1")
    async with db.running(handler_of(jobs(), ordered_by="key")) as app:
        await db.finished(1)
        assert [
            (one.waiting, one.delayed)
            for one in await Administration.of(app.connection()).queues()
            if one.name == "job"
        ] == [(0, 2)]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("kind", "roles"), [("$json", {"dead": "dead"}), ("$bytes", {"done": "done"}), ("text", {}), ("$json", {})]
)
async def test_a_requeued_row_has_no_deadline(db, kind, roles):
    await db.sql(f"create table t (id $serial, h {kind}, body text, held $time null, dead $time null, done $time null)")
    table, seen = bare(headers="h", payload="body", **roles), []

    @subscriber(table, expired=DeadLetter)
    async def handle(message: Message) -> None:
        seen.append(message.headers["tenant"])

    async with db.running(handle) as app:
        await app.publish("t", 1, headers={"streamfw-due": "1000", "streamfw-expires": "60", "tenant": "é\\"})
        letters = await Administration.of(app.connection()).dead_letters("t.dead")
        await eventually(letters.list)
        assert not seen
        assert await letters.requeue() == 1
        await eventually(lambda: seen == ["é\\"])


async def test_what_a_group_has_left_in_the_standard_table(db):
    table = jobs()
    moved = Subscription("job", "shop", source=table, dead_letter="job.dead")
    await db.fill(1)
    await db.sql(f"update job set dead_at = {db.at(-3600)}")
    async with db.running() as app:
        connection = app.connection()
        await connection.create_group(Subscription("job", "shop", dead_letter="job.dead"), [])
        await app.publish("job", 1)
        await app.publish("job.dead", 2)
        found = {(one.name, one.group): one for one in await Administration.of(connection).queues([moved])}
        assert found["job", "shop"].waiting == 0
        assert found["job", "shop (standard table)"].waiting == 1
        assert found["job.dead", ""].waiting == 2
        assert found["job.dead", ""].oldest >= 3500
        assert await Administration.of(connection).withdraw("job", "shop (standard table)") == 1


@pytest.mark.sampled
@pytest.mark.parametrize("id", ["id", ("customer", "id")], ids=str)
async def test_dead_rows_are_read_in_pages_in_the_order_of_their_list(db, id):
    await db.fill(510, lambda n: f"o''{n % 2}")
    await db.sql(f"update job set dead_at = {db.at(-5)} where n > 1")
    await db.sql(f"update job set dead_at = {db.at(-9)} where n > 255")
    async with db.broker(routes={"t": QueueTable("job", id=id, dead="dead_at")}).connect() as connection:
        letters = await Administration.of(connection).dead_letters("t.dead")
        pages = [[letter.message_id for letter in page] async for page in letters._pages()]
        listed = [letter.message_id for letter in await letters.list(1000)]
    assert len(listed) == 509 and max(map(len, pages)) <= 500
    assert [message_id for page in pages for message_id in page] == listed


async def test_rows_with_more_json_than_a_sort_buffer_holds_are_listed(db):
    await db.sql("create table t (id $serial, body $json, held $time null, tries int, due $time null, dead $time null)")
    table = bare(payload="body", attempts="tries", due="due", dead="dead")
    body = json.dumps(["x" * 400_000])
    for tries, due, dead in [
        (0, "null", db.at(-1)),
        (0, "null", db.at(-2)),
        (0, "null", "null"),
        (1, db.at(99), "null"),
    ]:
        await db.sql(f"insert into t (body, tries, due, dead) values ('{body}', {tries}, {due}, {dead})")
    subscription = Subscription("t", source=table, dead_letter="t.dead")
    async with db.broker(routes={"t": table}).connect() as connection:
        waiting = await Administration.of(connection).peek(subscription)
        retries = await Retrying.of(connection).retries(subscription)
        letters = await Administration.of(connection).dead_letters("t.dead")
        listed = await letters.list(10)
        assert [(one.message_id, len(one.body)) for one in listed + waiting] == [(f"t:{n}", len(body)) for n in "2134"]
        assert len(retries) == 1
        assert await letters.requeue(["t:1"]) == 1

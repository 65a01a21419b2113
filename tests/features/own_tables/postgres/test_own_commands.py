"""`ddl`, and the types of Postgres in dead letters."""

import asyncio
import datetime as dt
import logging
import uuid

import msgspec
import pytest

from streamfw import App, DeadLetter, subscriber
from streamfw.administration import Administration
from streamfw_postgres import QueueTable
from streamfw_postgres.own_tables.ddl import build_ddl, default_table
from tests.features.commands.cli_kit import commands_on
from tests.helpers import eventually

from .kit import broker_of, every_form, running

pytestmark = pytest.mark.slow


@pytest.fixture
def run(database, migrated, tmp_path, monkeypatch):
    """Runs a command in a thread, because it has an event loop of its own."""
    command = commands_on(database.dsn, tmp_path, monkeypatch, columns=200, secret=database.password)
    return lambda *words: asyncio.to_thread(command, *words)


async def failed_once(database, db, table, count):
    @subscriber(table)
    async def fail(row: dict) -> None:
        raise DeadLetter("no")

    async with running(database, fail):
        await eventually(lambda: db.fetchval("select count(*) = $1 from streamfw.message", count))


@pytest.mark.sampled
@pytest.mark.parametrize("done", [None, "done"])
async def test_the_types_of_postgres_come_back_from_a_copied_letter(database, db, done):
    await db.execute(
        """create table t (id bigint generated always as identity primary key, raw bytea, price numeric, doc jsonb not
        null, tags text[], span interval, twice numeric generated always as (2 * price) stored, tries int not null
        default 0, done bool not null default false);
        insert into t (raw, price, doc, tags, span) values ('\\xff00', 0.10000000000000000001, 'null', '{a,null}',
        '1 mon -2 s'), (null, null, '"a"', null, null)"""
    )
    rows, table = (
        "select array(select t::text from t order by id)",
        QueueTable("t", id="id", attempts="tries", done=done),
    )
    before = await db.fetchval(rows)
    await failed_once(database, db, table, 2)
    async with broker_of(database, routes={"t": table}).connect() as connection:
        assert await (await Administration.of(connection).dead_letters("t.dead")).requeue() == 2
    assert await db.fetchval(rows) == before
    assert await db.fetchval("select count(*) from streamfw.message") == 0


@pytest.mark.cases("repetition", form=["rowlock", "advisory"])
@every_form
async def test_a_subscriber_runs_on_a_new_table_without_a_warning(database, db, run, form, caplog):
    code, sql, _ = await run("postgres", "ddl", "mail", "--form", form)
    assert code == 0
    await db.execute(sql)
    table, seen = eval(sql.splitlines()[0].removeprefix("-- ")), []
    assert table == default_table("mail", form)

    @subscriber(table)
    async def handle(n: int) -> None:
        seen.append(n)

    async with running(database, handle, poll=60) as app:
        await app.publish("mail", 1, key="a", headers={"a": "b"})
        await eventually(lambda: db.fetchval("select not exists (table mail)"))
        await app.connection()._wakeups.listener.listening.wait()
        await db.execute("insert into mail (payload) values ('2')")
        await eventually(lambda: seen == [1, 2])
    assert [one.message for one in caplog.records if one.levelno >= logging.WARNING] == []


class Mail(msgspec.Struct):
    id: uuid.UUID | None
    to: str
    at: dt.datetime | None = None
    tags: list[str] = []


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("roles", "ordered_by"),
    [
        ({}, None),
        ({"queue": "q$wake$", "priority": "p", "due": "due", "done": "d", "dead": "x"}, None),
        ({"status": "state", "status_pending": "it's new", "status_done": "sent"}, None),
        ({"key": "to", "order": "seq", "queue": "q", "leased_until": "until", "token": "t", "done": "d"}, "key"),
    ],
)
async def test_the_table_for_an_app_has_the_fields_of_its_handler(database, db, roles, ordered_by, caplog):
    table, seen = QueueTable('public."M\'ail"', id="id", name="mail", **roles), []

    @subscriber(table, ordered_by=ordered_by)
    async def handle(mail: Mail) -> None:
        seen.append((type(mail.id), mail.to, mail.tags))

    app = App(handle, broker=broker_of(database))
    readers = app.broker().routes.readers()
    await db.execute(build_ddl(readers, app.broker().row_fields(readers), "streamfw"))
    async with app.running():
        await app.publish("mail", Mail(None, "a", tags=["x"]))
        await eventually(lambda: seen)
    assert seen == [(uuid.UUID, "a", ["x"])]
    assert [one.message for one in caplog.records if one.levelno >= logging.WARNING] == []

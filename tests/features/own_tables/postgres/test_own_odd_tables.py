"""Cases that the generated tables in ``tests/faults`` have found, and their relatives."""

import asyncio

import pytest

from streamfw import Message, subscriber
from streamfw.errors import BrokerRefused
from streamfw_postgres import QueueTable
from streamfw_postgres.own_tables.catalog import read_table_info
from streamfw_postgres.own_tables.settling import SettleSql
from streamfw_postgres.own_tables.sql import TableSql
from tests.helpers import eventually

from .kit import QUICKLY, Job, every_form, fill, finished, jobs, running

pytestmark = pytest.mark.slow


@pytest.mark.sampled
@pytest.mark.parametrize("name", ['"a ""b"""."t"', '"a ""b""".t', 'a "b".t'])
async def test_quotes_in_the_name_of_a_schema_and_of_a_value(database, db, name):
    await db.execute('''create schema "a ""b"""; set search_path = "a ""b""";
        create table t ("i""d" int primary key, dead bool); insert into t values (1)''')

    @subscriber(QueueTable(name, id='i"d', dead="dead", on_done='delete from "a ""b""".t where "i""d" = :"i""d"'))
    async def handle(row: dict) -> None:
        pass

    async with running(database, handle):
        await eventually(lambda: db.fetchval("select count(*) = 0 from t"))


@pytest.mark.sampled
@pytest.mark.parametrize("form", ["lease", "advisory"])
@pytest.mark.parametrize(("kind", "key"), [("citext", "(array['k', 'K'])[n % 2 + 1]"), ("numeric", "round(1, n)")])
async def test_equal_keys_with_different_texts_keep_their_order(database, db, form, kind, key):
    await db.execute(f"create extension citext; alter table job alter customer type {kind} using null")
    await fill(db, 6, key)
    seen = []

    @subscriber(jobs(form), ordered_by="key", workers=4, backoff=QUICKLY)
    async def handle(job: Job, message: Message) -> None:
        assert message.attempt > job.n % 2
        seen.append(job.n)

    async with running(database, handle), running(database, handle):
        await finished(db, 6)
    assert seen == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize(
    ("kind", "words"),
    [
        ("interval", "equal values of 'customer' can differ"),
        ("feeling", "key= is refused: operator does not exist: feeling = feeling"),
    ],
)
async def test_a_key_that_cannot_be_compared_is_refused(database, db, kind, words):
    await db.execute("create type mood as enum ('ok'); create domain feeling as mood")
    await db.execute(f"alter table job alter customer type {kind} using null")

    @subscriber(jobs("lease"), ordered_by="key")
    async def handle(job: Job) -> None:
        pass

    with pytest.raises(BrokerRefused, match=words):
        async with running(database, handle):
            pass
    assert not asyncio.current_task().cancelling(), "a later timeout in this task could raise CancelledError"


@pytest.mark.sampled
@every_form
async def test_a_trigger_that_skips_redundant_updates(database, db, form, caplog):
    await db.execute("""
        alter table job alter locked_until type timestamptz(0);
        create trigger z before update on job for each row execute function suppress_redundant_updates_trigger()""")
    await fill(db, 1)
    on_done = "update job set n = 0 where id = :id"

    @subscriber(jobs(form, attempts=None, due=None, done=None, where="n > 0", on_done=on_done), backoff=QUICKLY)
    async def handle(job: Job, message: Message) -> None:
        assert message.attempt > 1

    async with running(database, handle):
        await eventually(lambda: db.fetchval("select n = 0 from job"))
    assert "still pending" not in caplog.text


async def test_a_renewal_that_changes_nothing_keeps_its_row(database, db):
    await db.execute("""
        create trigger z before update on job for each row execute function suppress_redundant_updates_trigger();
        insert into job (locked_until) values (to_timestamp(4e9))""")
    table = jobs("lease")
    shape = await read_table_info(lambda sql, values: db.fetchval(sql, *values), "job")
    assert await db.fetchval(SettleSql(TableSql(table, shape), None).renew(1.0), [1], [4 * 10**15], [4 * 10**15]) == 1

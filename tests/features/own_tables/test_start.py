"""What is wrong with a table is named at the start, and the advice works."""

import re

import pytest

from streamfw import QueueTable
from streamfw.errors import BrokerRefused

from .kit import bare, handler_of, jobs

pytestmark = pytest.mark.slow

CHILD = "create table mail (job bigint, foreign key (job) references job (id) {})"


async def refusal(db, table, **options):
    with pytest.raises(BrokerRefused) as raised:
        async with db.running(handler_of(table, **options)):
            pass
    return str(raised.value)


@pytest.mark.cases("repetition", db="postgres")
async def test_the_start_names_the_mistake(db):
    await db.sql(
        "create view seen as select * from job",
        """create table t (id int not null, k int not null, n int, held $time null, flag bool, small smallint,
          short varchar(9), primary key (id, k))""",
        "create table other (id $serial, held $time null)",
    )
    pair = {"id": ("id", "k")}
    wrong = {
        "there is no (table 'jobs'|such table)": jobs(table="jobs"),
        "it is a view": jobs(table="seen"),
        "due='runat': there is no such column; did you mean 'run_at'": jobs(due="runat"),
        "attempts='short': the column has the type .*, and an integer is needed": bare(**pair, attempts="short"),
        "due='flag': the column has the type .*, and a timestamp or an integer": bare(**pair, due="flag"),
        "status_done='sent' is no value": bare(**pair, status="small", status_pending=1, status_done="sent"),
        "there is no column 'n', which Job needs": bare(table="other"),
        r"id='id' is not unique.*its key is id=\('id', 'k'\)": bare(),
        "where= is refused: .*state": jobs(where="state = 1"),
        "query= is refused: .*absent": jobs(query="select * from claimed join absent using (id)"),
        "there is no column 'n'": jobs(query="select id from claimed"),
        "query= returns no column 'customer'": jobs(key=None, payload="customer", query="select id from claimed"),
        "on_retry= is refused: .*absent": jobs(on_retry="update job set absent = 1 where id = :id"),
    }
    if db.name != "sqlite":  # whose columns take any value
        wrong["due='small'"] = bare(**pair, due="small")
        wrong["a token has 19 digits"] = bare(**pair, token="short")
        wrong["is no value of the type"] = bare(**pair, status="short", status_pending="far too long")
        wrong["status_pending=-70000 is no value"] = bare(**pair, status="small", status_pending=-70_000)
    for words, table in wrong.items():
        assert re.search(words, await refusal(db, table))


async def test_a_generated_column_has_no_role_that_is_written(db):
    await db.sql("create table t (id $serial, n int, held $time null, twice int generated always as (2 * n) stored)")
    assert "attempts='twice': the column is generated" in await refusal(db, bare(attempts="twice"))


async def test_a_time_that_is_never_null_cannot_mark_rows(db):
    assert "done='run_at': a time must be null" in await refusal(db, jobs(due=None, done="run_at"))


@pytest.mark.sampled
@pytest.mark.parametrize("action", ["cascade", "set null"])
async def test_the_children_of_a_dead_row_are_never_lost(db, action):
    await db.sql(CHILD.format(f"on delete {action}"))
    assert "would change mail" in await refusal(db, jobs(done=None, dead=None))
    await db.fill(1)
    async with db.running(handler_of(jobs(done=None))):
        await db.has(0, "job")


async def test_a_foreign_key_that_forbids_deletions_is_named(db, caplog):
    await db.sql(CHILD.format(""))
    if db.name == "sqlite":
        async with db.running(handler_of(jobs(done=None))):
            assert "a foreign key of mail forbids" in caplog.text
    else:
        assert "a foreign key of mail forbids" in await refusal(db, jobs(done=None))


@pytest.mark.sampled
@pytest.mark.parametrize("ids", ["id", ("k", "id")], ids=["alone", "with the key"])
async def test_an_order_needs_a_column_that_grows(db, ids):
    await db.sql(
        "create table t (id $uuid not null primary key, k int not null, n int, held $time null)",
        "create index t_k on t (k)",
        "insert into t (id, k, n) values " + ", ".join(f"('{9 - n:032}', 1, {n})" for n in range(4)),
    )
    assert "name one with order=" in await refusal(db, bare(id=ids, key="k"), ordered_by="key")
    async with db.opened(bare(id=ids, key="k", order="n"), ordered_by="key") as source:
        assert [row.body.count(b'"n":%d' % n) for n, row in enumerate(await source.fetch(9, 10**6))] == [1] * 4


async def test_an_order_asks_for_an_index_on_the_key(db, caplog):
    await db.sql("create table t (id $serial, k int, n int, held $time null)")
    table = bare(key="k")
    if db.name == "postgres":
        told = await refusal(db, table, ordered_by="key")
    else:
        async with db.running(handler_of(table, ordered_by="key")):
            told = caplog.text
    await db.sql(re.search("needs an index on the key: (.*)", told)[1])
    caplog.clear()
    async with db.running(handler_of(table, ordered_by="key")):
        assert "index" not in caplog.text


@pytest.mark.sampled
@pytest.mark.cases("repetition", db="postgres")
@pytest.mark.parametrize(
    "roles",
    [
        {"due": "at", "done": "done_at", "dead": "dead_at"},
        {"priority": "place", "due": "at", "queue": "kind"},
        {"status": "kind", "status_pending": "new", "status_done": "sent"},
        {"done": "done_at", "where": "n in (1, 2)\n  and kind = 'a'"},
        {"due": "at", "done": "done_at", "where": "n > 0 and at <= current_timestamp"},
    ],
    ids=lambda roles: "-".join(roles),
)
async def test_a_missing_index_is_a_warning_whose_advice_ends_it(db, caplog, roles):
    await db.sql("""create table t (id $serial, n int, held $time null, at $time null, done_at $time null,
        dead_at $time null, place int not null, kind varchar(9))""")
    for warnings in (1, 0):
        caplog.clear()
        async with db.running(handler_of(QueueTable("t", id="id", leased_until="held", **roles))):
            advice = re.findall(r"no index for its claims.*: (create index .*)", caplog.text)
        assert len(advice) == warnings
        await db.sql(*advice, "select 1")


@pytest.mark.sampled
async def test_a_table_with_its_indexes_starts_without_a_warning(db, form, caplog):
    async with db.running(handler_of(jobs(form))):
        assert "index" not in caplog.text

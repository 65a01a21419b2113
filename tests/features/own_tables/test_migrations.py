"""Migrations of a table while its subscriber runs."""

import msgspec
import pytest

from streamfw import subscriber
from streamfw.errors import BrokerRefused

from .kit import bare, fetch, without

TABLE = "create table t (id $serial, a int, b int, c int, note varchar(9), held $time null)"


class Note(msgspec.Struct):
    note: str


@pytest.mark.sampled
@pytest.mark.cases("slow", transactional=False)
@pytest.mark.parametrize(("kind", "transactional"), [(Note, False), (dict, True)])
async def test_columns_that_nothing_names_may_change(db, form, kind, transactional, caplog):
    await db.sql(TABLE)
    seen = []

    async def handle(row: kind):
        seen.append(row["note"] if kind is dict else row.note)

    steps = ["add d int", "drop column a", "rename column b to e", "drop column c"]
    async with db.running(subscriber(bare(form), transactional=transactional)(handle)):
        for number, step in enumerate(steps):
            await db.sql(f"alter table t {step}", f"insert into t (note) values ('{number}')")
            await db.has(0, "t")
    assert seen == ["0", "1", "2", "3"]
    assert any("has lost the column 'a'" in text for text in caplog.messages) is (kind is dict)


class Payment(msgspec.Struct):
    a: int = 0


@pytest.mark.cases("repetition", db="postgres")
async def test_a_default_does_not_stand_in_for_a_renamed_column(db, form):
    await db.sql(TABLE)
    seen = []

    @subscriber(bare(form))
    async def handle(row: Payment):
        seen.append(row)

    async def migrate():
        async with db.running(handle):
            await db.sql("alter table t rename column a to e", "insert into t (e) values (1)")
            await db.has(0, "t")

    with pytest.raises(BrokerRefused, match="has lost the column 'a', which its handler's type names"):
        await migrate()
    assert (seen, await db.count("t")) == ([], 1)


async def test_a_dropped_role_is_named(db):
    await db.sql(TABLE)
    async with db.opened(bare(key="a")) as source:
        await db.sql("alter table t drop column a", "insert into t (note) values ('')")
        with pytest.raises(BrokerRefused, match="key='a'"):
            await fetch(source)


@without("sqlite", "postgres")
async def test_the_index_of_ids_may_be_renamed_under_a_handler(db):
    await db.sql(
        "create table t (id int not null, held $time null, unique first (id))", "insert into t (id) values (1)"
    )
    calls = []

    @subscriber(bare())
    async def handle(row: dict):
        calls.append(row["id"])
        await db.sql("alter table t rename index first to second")

    async with db.running(handle):
        await db.has(0, "t")
    assert calls == [1]

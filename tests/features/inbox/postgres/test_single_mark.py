"""The statement that marks one message with BEGIN: its cost, and its agreement with the one for several."""

from itertools import product

import pytest

from streamfw.contracts.store.marks import MarkId, MarkStore
from streamfw_postgres.inbox.tables import InboxStatements
from streamfw_postgres.schema.identifiers import with_schema
from streamfw_postgres.store.scripts import literal, run_script
from tests.brokers.postgres.postgres_kit import kit

pytestmark = pytest.mark.usefixtures("migrated")


@pytest.fixture
async def store(database):
    async with kit(database) as on:
        marks = MarkStore.of(on.connection).marks()
        await marks.known("c", ["warm"])
        sql = await database.connect()
        yield marks, sql
        await sql.close()


async def test_a_new_mark_runs_few_steps_of_a_kept_plan(store):
    marks, sql = store
    prepared = set()
    for number in range(20):
        assert await run_script(sql, [marks.early("c", [f"m{number}"]).statement], prepared) == "SELECT 1"
    [(name, plans)] = await sql.fetch("select name, custom_plans from pg_prepared_statements where from_sql")
    values = ",".join(map(literal, marks.early("c", ["new"]).statement[1]))
    plan = [row[0] for row in await sql.fetch(f"explain analyze execute {name}({values})")]
    steps = sum("actual time" in line for line in plan)
    assert plans == 5
    assert steps <= 6


@pytest.mark.parametrize("keeps_plans", [True, False])
async def test_it_answers_and_stores_as_the_statement_for_several_does(store, keeps_plans):
    marks, sql = store
    prepared = set() if keeps_plans else None
    several = with_schema(InboxStatements.EARLY, "streamfw")
    insert = "insert into streamfw.inbox (consumer, message_id, marked_at, tags, owner) values ('c', 'm', 'epoch', {})"
    stored = ["", *map(insert.format, ["null, null", "null, 'o'", "'{-1}', null", "'{2}', null", "'{2,3}', null"])]

    async def effect(before, statement):
        status = await run_script(sql, ["begin", before, statement], prepared)
        rows = await sql.fetch("select consumer, message_id, tags, keep, owner from streamfw.inbox")
        await sql.execute("rollback")
        return status, rows

    answers = set()
    for before, *facts in product(stored, [-1], [None, 4], [None, 2], [0.0, 100.5], [None, 60.0]):
        mark = MarkId.of("m")
        mark.tag, mark.content, mark.copy_of, mark.published, mark.keep = facts
        status, rows = await effect(before, marks.early("c", [mark]).statement)
        columns = [[value] for value in ("c", "m", *facts, "", 0.0, None)]
        assert (status, rows) == await effect(before, (several, columns))
        answers.add(status)
    assert answers == {"SELECT 0", "SELECT 1", "SELECT 2"}

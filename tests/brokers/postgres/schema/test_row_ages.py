"""The SQL for the time since which a row is due. Each test runs in one transaction, in which ``now()`` stands still."""

import pytest

from streamfw.brokerkit import header_column
from streamfw.message import DUE, Headers
from streamfw_postgres.schema.identifiers import with_schema
from streamfw_postgres.schema.row_ages import (
    DUE_SINCE_SQL,
    OUTBOX_DUE_SINCE_SQL,
    age_sql,
    due_mark_sql,
    requeued_mark_sql,
)

pytestmark = pytest.mark.usefixtures("migrated")

ROW_AGE = 1000
ADD_ROW = f"""
with c as (insert into streamfw.consumer (queue, grp) values ($1, 'g') returning id)
insert into streamfw.message (consumer, created_at, attempt, message_id, headers, body)
select id, now() - interval '{ROW_AGE} s', $2, 'm', $3, '' from c returning consumer"""


@pytest.fixture
async def sql(database):
    connection = await database.connect()
    async with connection.transaction():
        yield connection
    await connection.close()


async def server_time(sql):
    return await sql.fetchval("select extract(epoch from now())::float8")


async def test_the_age_of_an_outbox_outlasts_a_retry_and_a_move(sql):
    due = (DUE, b"%.6f" % (await server_time(sql) - 50))
    repeated = ("tag", b"a")  # Headers with a repeated name are stored as a list of pairs.
    cases = [
        ("outbox.tried", 1, [], ROW_AGE),
        ("outbox.delayed", 1, [due], 50),
        ("outbox.listed", 1, [repeated, repeated, due], 50),
        ("outbox.moved.to-shop", 0, [due], 50),
        ("outbox.failed.dead", 1, [], 0),
        ("orders", 1, [], 0),
    ]
    read_age = with_schema(f"select {age_sql(OUTBOX_DUE_SINCE_SQL)} from (select $1::int as id) c", "streamfw")
    for queue, attempt, headers, expected in cases:
        group = await sql.fetchval(ADD_ROW, queue, attempt, header_column.encode(Headers(headers)))
        assert round(await sql.fetchval(read_age, group)) == expected, queue


async def test_a_release_makes_a_row_neither_older_nor_younger(sql):
    now = await server_time(sql)
    lease = "now() + interval '30 s'"
    former_mark = due_mark_sql("now() - interval '20 s'")  # as a claim by a lock leaves it
    cases = [
        (lease, 0, ROW_AGE),
        (lease, -(now - 50), 50),
        (lease, float("-inf"), 0),
        (former_mark, 0, 20),
        (former_mark, -(now - 10), 10),
    ]
    await sql.execute(ADD_ROW, "orders", 0, None)
    release = f"update streamfw.message m set lease_until = {requeued_mark_sql('$1::float8', 'now()')}"
    for while_claimed, after, expected in cases:
        await sql.execute(f"update streamfw.message set lease_until = {while_claimed}")
        age = await sql.fetchval(f"{release} returning {age_sql(DUE_SINCE_SQL)}", after)
        assert round(age) == expected, (while_claimed, after)

"""A claim reads about as many rows as it takes, however many wait."""

import pytest

from streamfw.broker import Subscription
from streamfw.contracts.leases import Claim
from streamfw_mysql import MySqlBroker, QueueTable
from tests.helpers import eventually

NUMBERS = "(select a.n * 100 + b.n + 1 n from digits a, digits b) numbers"


@pytest.fixture(autouse=True)
def digits(mysql):
    mysql.sql("create table digits (n int)", f"insert into digits values {','.join(f'({n})' for n in range(100))}")


async def reads_of_a_claim(connection, subscription):
    rows = (await connection.open(subscription)).reader.due_reader

    async def work(session):
        async def count():
            return sum(int(one[1]) for one in await session.rows("show session status like 'Handler_read%'"))

        before = await count()
        claimed = await rows.select(session, 10, 1000, Claim(1, 0.0), {})
        return len(claimed), await count() - before

    return await connection.database.write(work)


@pytest.mark.sampled
@pytest.mark.parametrize("ordered_by", [None, "key"])
@pytest.mark.parametrize("delayed", [0, 1, 5000, 9990, 10_000])
async def test_the_standard_table(mysql, url, delayed, ordered_by):
    async with MySqlBroker(url).connect() as connection:
        await connection.open(Subscription("t"))
        mysql.sql(
            f"""insert into streamfw_message (consumer, created, message_id, message_key, body, due)
            select id, 0, n, n, '', if(n <= {delayed}, 1e18, null) from streamfw_consumer, {NUMBERS}""",
            "analyze table streamfw_message",
        )
        claimed, reads = await reads_of_a_claim(connection, Subscription("t", ordered_by=ordered_by))
    assert claimed == min(10, 10_000 - delayed) and reads < 100


@pytest.mark.sampled
@pytest.mark.parametrize("finished", [0, 5000, 9990])
@pytest.mark.parametrize(("done", "value"), [("timestamp null", "now()"), ("bool not null default 0", "1")])
@pytest.mark.parametrize("roles", [{}, {"queue": "queue", "dead": "dead", "priority": "priority"}], ids=["few", "all"])
async def test_an_own_table_with_the_advised_index(mysql, url, caplog, done, value, finished, roles):
    mysql.sql(
        f"""create table t (id int primary key, until datetime, done {done}, queue varchar(9) default 't',
        dead timestamp null, priority int not null default 0)""",
        f"insert into t (id) select n from {NUMBERS}",
        f"update t set done = {value} where id <= {finished}",
    )
    subscription = Subscription("t", source=QueueTable("t", id="id", leased_until="until", done="done", **roles))
    async with MySqlBroker(url).connect() as connection:
        await connection.open(subscription)
        mysql.sql(caplog.text[caplog.text.index("create index") :].splitlines()[0], "analyze table t")
        claimed, reads = await reads_of_a_claim(connection, subscription)
    assert claimed == 10 and reads < 100
    assert "may be null" not in caplog.text


async def test_a_flag_that_may_be_null_gets_a_warning(mysql, url, caplog):
    mysql.sql("create table t (id int primary key, until datetime, sent bool, index (sent, id))")
    async with MySqlBroker(url).connect() as connection:
        await connection.open(Subscription("t", source=QueueTable("t", id="id", leased_until="until", done="sent")))
    assert "the flag 'sent' may be null: make it `not null default 0`" in caplog.text


@pytest.mark.sampled
@pytest.mark.parametrize("waiting", [0, 1, 2000])
async def test_the_backlog_of_a_held_key_in_an_own_table_is_read_once(mysql, url, waiting):
    mysql.sql(
        "create table t (id int primary key, k varchar(9), until datetime, due datetime, index (k, id))",
        f"insert into t (id, k) select n, if(n <= 3000, 'held', n % 5000) from {NUMBERS}",
        "update t set until = '2200-01-01' where id = 1",
        f"update t set due = '2200-01-01' where id > 10000 - {waiting}",
        "analyze table t",
    )
    table = QueueTable("t", id="id", key="k", leased_until="until", due="due")
    async with MySqlBroker(url).connect() as connection:
        claimed, reads = await reads_of_a_claim(connection, Subscription("t", source=table, ordered_by="key"))
    assert claimed == 10 and reads < 50_000


@pytest.mark.sampled
@pytest.mark.parametrize("delayed", [0, 5000, 10_000])
async def test_one_look_wakes_the_queues_that_have_messages(mysql, url, delayed):
    async with MySqlBroker(url, poll=0.05).connect() as connection:
        woken = {}
        for name in ("t", "idle"):
            source = await connection.open(Subscription(name))
            source.wake = lambda after, name=name: woken.update({name: after})
        mysql.sql(
            f"""insert into streamfw_message (consumer, created, message_id, body, due)
            select id, 0, n, '', if(n <= {delayed}, 1e18, null) from streamfw_consumer, {NUMBERS} where queue = 't'""",
            "analyze table streamfw_message",
        )
        await eventually(lambda: woken)
        assert list(woken) == ["t"] and (woken["t"] > 0) == (delayed == 10_000)
        await connection._background_tasks.close()

        async def counted(work):
            async def count(session):
                return sum(int(one[1]) for one in await session.rows("show session status like 'Handler_read%'"))

            async def reads(session):
                before = await count(session)
                await work(session)
                return await count(session) - before

            return await connection.database.write(reads)

        connection.database.read = counted
        assert (
            await connection.poller._seconds_until_due(
                [rows.consumer for rows in connection._standard_sources.values()]
            )
            < 100
        )

"""Ordered claims beside keys that wait in the table, and the messages that were kept for the first groups."""

import sqlite3

import pytest

from streamfw import App, Limit, Message, Retry, subscriber
from streamfw.broker import Settlement, Subscription, Waiting
from streamfw.message import Outgoing
from streamfw.outcome import ACK
from streamfw_sqlite import QueueTable
from tests.helpers import eventually


def of_keys(*keys, **fields):
    return [Outgoing(name="q", body=b"1", message_id=f"{key}{n}", key=key, **fields) for n, key in enumerate(keys)]


@pytest.fixture
def marks_at_once(monkeypatch):
    monkeypatch.setattr("streamfw.brokerkit.sql.skip_marks._SAMPLE_SECONDS", 0.0)


async def handled(source, limit=100):
    got = await source.fetch(limit, 10**9)
    assert not await source.settle([Settlement(one, ACK) for one in got])
    return [one.message_id for one in got]


async def test_the_backlog_of_a_waiting_key_is_read_once_and_comes_later_in_order(file, marks_at_once):
    async with file.broker().connect() as connection:
        await connection.publish(of_keys(*"a" * 3000))
        source = await connection.open(Subscription("q", ordered_by="key"))
        source.requeue([Waiting(one, 3600.0, holds_key=True) for one in await source.fetch(1, 10**9)])
        steps, database = [], connection.database
        for worker in (database.write_lock.writer, database._reader):
            await worker.call(lambda w=worker: w.connection.set_progress_handler(lambda: steps.append(1), 100))
        for key in "bcde":
            steps.clear()
            await connection.publish(of_keys(key, priority=1) + of_keys(key.upper(), priority=-1))
            assert await handled(source) == [f"{key.upper()}0", f"{key}0"]
        assert len(steps) < 30
        file.script("update streamfw_message set leased_until = 1 where leased_until is not null")
        source.wake()
        assert await handled(source, 3) == ["a0", "a1", "a2"]


async def test_a_delayed_message_before_a_backlog_is_found(file, marks_at_once):
    async with file.broker().connect() as connection:
        await connection.publish(of_keys("late", delay=3600) + of_keys(*"a" * 10))
        source = await connection.open(Subscription("q", ordered_by="key"))
        source.requeue([Waiting(one, 3600.0, holds_key=True) for one in await source.fetch(1, 10**9)])
        for key in "bcd":
            await connection.publish(of_keys(key))
            await handled(source)
        file.script("update streamfw_message set due = 1 where due is not null")
        assert await handled(source) == ["late0"]


@pytest.mark.slow
async def test_more_keys_may_wait_than_a_statement_has_values(file):
    async with file.broker().connect() as connection:
        source = await connection.open(Subscription("q", ordered_by="key"))
        file.script("""
            with recursive n (i) as (select 0 union all select i + 1 from n where i < 33000)
            insert into streamfw_message (consumer, leased_until, created, message_id, message_key, body)
            select 1, 1 << 62, 0, i, 'ü"' || i, '' from n""")
        await connection.publish(of_keys('ü"7', "other"))
        assert await handled(source) == ["other1"]


async def test_a_pause_beyond_the_lease_is_in_the_table_before_any_crash(file):
    @subscriber("q", ordered_by="key")
    async def fail(message: Message):
        raise Retry(after=600)

    async with App(fail, name="default", broker=file.broker()).running() as app:
        await app.publish_many("q", [1, 2], key="a")
        sql = "select token, attempts, leased_until - created >= 600e6 from streamfw_message order by id"
        await eventually(lambda: file.rows(sql) == [(None, 1, 1), (None, 0, None)])


async def test_the_copies_for_the_first_groups_are_one_dead_letter(file):
    async with file.broker().connect() as connection:
        await connection.publish(of_keys("a", "b"))
        for _ in range(2):
            await connection.expect([Subscription("q", group) for group in "xyz"])
        assert [one.waiting for one in await connection.queues()] == [2, 2, 2]
        assert len(await (await connection.dead_letters("q")).list()) == 2


async def test_messages_that_went_back_for_their_limit_still_show_in_the_state(file):
    @subscriber("q", limit=Limit(1, per=3600, by="key", each_process=True), held=1)
    async def work(message: Message):
        pass

    async with App(work, name="default", broker=file.broker()).running() as app:
        await app.publish_many("q", [1, 2, 3], key="a")
        await eventually(lambda: file.bodies() == [b"2", b"3"])
        await app.publish("q", 4, key="b")  # the next fetch needs the room
        await eventually(lambda: file.rows("select attempts, due > 0 from streamfw_message") == [(0, 1)] * 2)
        (state,) = app.health().states.values()
        assert (state.state, state.reason, state.ok) == ("limited", "2 messages waiting for a limit", True)


@pytest.mark.parametrize("count", [2, 1200])
@pytest.mark.parametrize("key", ["'k' || id", "id", "cast(id as blob)", "cast(x'ff' || id as text)", "char(0) || id"])
async def test_any_number_and_kind_of_held_keys_fits_one_statement(file, key, count):
    file.script(f"""create table job (id integer primary key, lane, until real, body blob default '1');
    with recursive n (id) as (select 1 union all select id + 1 from n where id < {count})
    insert into job (id, lane, until) select id, {key}, 9e9 from n;
    insert into job (lane) select lane from job;
    insert into job (lane) values ('free')""")
    table, seen = QueueTable("job", id="id", key="lane", leased_until="until", payload="body"), []

    @subscriber(table, ordered_by="key")
    async def work(message: Message):
        seen.append(message.key)

    async with App(work, broker=file.broker()).running() as app:
        writer = app.connection().database.write_lock.writer
        await writer.call(lambda: writer.connection.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, 999))
        file.script("insert into job (lane) values ('later')")
        await eventually(lambda: "later" in seen)
    assert seen == ["free", "later"]

"""What only MySQL has in a service's own tables. The rest is in ``tests/features/own_tables``."""

import asyncio
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import msgspec
import pytest

from streamfw import App, Backoff, DeadLetter, Message, subscriber
from streamfw.administration import Administration
from streamfw.broker import Subscription
from streamfw.contracts.leases import Claim
from streamfw.errors import BrokerRefused, Rejected
from streamfw_mysql import MySqlBroker, QueueTable
from tests.helpers import eventually
from tests.publish_results import results_of

FORMS = pytest.mark.parametrize("form", ["lease", "rowlock"])


class Job(msgspec.Struct):
    id: int


@pytest.mark.sampled
@FORMS
@pytest.mark.parametrize("transactional", [False, True])
async def test_every_role(mysql, url, form, transactional):
    mysql.sql(
        """create table `a ?%``b` (id int, region char(2), queue varchar(20), until datetime, tries tinyint default 0,
        due timestamp(3) null, done bool not null default 0, dead timestamp null, error varchar(9) charset latin1,
        primary key (region, id), index (queue, done))""",
        """insert into `a ?%``b` (id, region, queue) values (1, 'eu', 'mail'), (2, 'eu', 'mail'), (3, 'eu', 'mail'),
        (4, 'eu', 'Mail'), (5, 'eu', 'mail '), (6, '?%', 'mail')""",
    )
    roles = {"queue": "queue", "attempts": "tries", "due": "due", "done": "done", "dead": "dead", "error": "error"}
    table = QueueTable(
        "a ?%`b", id=("region", "id"), name="mail", form=form, leased_until="until", where="region <> '?%'", **roles
    )
    seen = []

    @subscriber(table, workers=3, transactional=transactional, backoff=Backoff(first=0.05, max=0.05))
    async def send(job: Job, message: Message):
        seen.append((job.id, message.attempt))
        if job.id == 2 and message.attempt < 3:
            raise OSError
        if job.id == 3:
            raise DeadLetter("no 📫 for this address")

    state = "select done, dead between now() - interval 1 hour and now() + interval 1 second, error from `a ?%``b`"
    ended = [(1, None, None), (1, None, None), (0, 1, "no \\U0001"), *[(0, None, None)] * 3]
    async with App(send, broker=url).running():
        await eventually(lambda: mysql.sql(f"{state} order by id") == ended)
    assert sorted(seen) == [(1, 1), (2, 1), (2, 2), (2, 3), (3, 1)]


async def test_the_row_is_the_message(mysql, url):
    class Row(msgspec.Struct):
        id: bytes
        flag: bool
        bit: bool
        price: Decimal
        made: datetime
        doc: dict[str, int]
        note: str | None

    mysql.sql(
        "create table t (id binary(2) primary key, flag bool, bit bit, price decimal(5, 2), made timestamp, doc json, "
        "note text)",
        """insert into t values (x'00ff', 1, 1, 1.10, from_unixtime(86400), '{"a": 1}', null)""",
        """insert into t values (x'01ff', 1, 1, 1.10, from_unixtime(86400), '[]', 'undecodable')""",
    )
    seen = []

    @subscriber(QueueTable("t", id="id"), transactional=True)
    async def handle(row: Row):
        seen.append(row)

    async with App(handle, broker=url).running() as app:
        await eventually(lambda: not mysql.sql("select 1 from t"))
        (letter,) = await (await app.connection().dead_letters("t.dead")).list()
    assert seen == [Row(b"\0\xff", True, True, Decimal("1.10"), datetime(1970, 1, 2, tzinfo=UTC), {"a": 1}, None)]
    assert msgspec.json.decode(letter.body)["note"] == "undecodable"


async def test_keys_that_differ_in_case_do_not_wait_for_each_other(mysql, url):
    mysql.sql(
        "create table t (id int primary key, k varchar(9), until datetime(6))",
        "insert into t values (1, 'a', utc_timestamp() + interval 1 hour), (2, 'a', null), (3, 'A', null)",
    )
    table = QueueTable("t", id="id", key="k", leased_until="until")
    seen = asyncio.Queue()

    @subscriber(table, ordered_by="key")
    async def handle(job: Job):
        seen.put_nowait(job.id)

    async with App(handle, broker=url).running():
        assert await seen.get() == 3
    assert seen.empty()


async def test_the_start_names_what_is_wrong(mysql, url):
    mysql.sql(
        "create table plain (id int primary key) engine=MyISAM",
        """create table t (id int primary key, ratio float not null unique, maybe int,
        at datetime not null default now(), touched timestamp null on update now())""",
    )
    wrong = {
        "MyISAM has no row locks": QueueTable("plain", id="id"),
        "may be null": QueueTable("t", id="maybe"),
        "cannot be found again": QueueTable("t", id="ratio"),
        "drop its `on update`": QueueTable("t", id="id", leased_until="touched"),
    }
    if mysql.sql("select now() <> utc_timestamp()") == [(1,)]:
        wrong["its default is local time"] = QueueTable("t", id="id", due="at")
    async with MySqlBroker(url).connect() as connection:
        for words, table in wrong.items():
            with pytest.raises(BrokerRefused, match=words):
                await connection.open(Subscription(table.name, source=table))


async def test_published_messages_become_rows(mysql, url):
    mysql.sql(
        """create table mail (id serial, due timestamp null, at timestamp null, tags json, raw blob,
        address varchar(9) unique)"""
    )

    class Mail(msgspec.Struct):
        address: str
        at: datetime = datetime(2026, 1, 2, tzinfo=UTC)
        tags: tuple[str, ...] = ("a",)
        raw: bytes = b"\xff"

    app, seen = App(name="default", broker=url), []

    @app.subscriber(QueueTable("mail", id="id", due="due"))
    async def send(mail: Mail):
        seen.append(mail)

    @app.subscriber("orders", transactional=True, publishes="mail")
    async def sell(address: str) -> Mail:
        return Mail(address)

    async with app.running():
        answers = await results_of(
            app.publish_many("mail", [Mail("later"), Mail("later"), Mail("far too long")], delay=3600)
        )
        assert [type(one) for one in answers] == [str, Rejected, Rejected]
        await app.publish("orders", "handler")
        with mysql.connect(autocommit=False) as db, db.cursor() as cursor:
            cursor.execute("set time_zone = '-08:00'")
            await app.publish("mail", Mail("caller"), using=db)
            with pytest.raises(Rejected, match="Duplicate"):
                await app.publish("mail", Mail("later"), using=db)
            db.commit()
            cursor.execute("select @@time_zone")
            assert cursor.fetchone() == ("-08:00",)
        await eventually(lambda: mysql.sql("select address from mail") == [("later",)] and len(seen) == 2)
    assert sorted(seen, key=str) == [Mail("caller"), Mail("handler")]


@pytest.mark.parametrize("own", [True, False])
async def test_a_claim_of_nearly_all_rows_does_not_wait_for_the_others(mysql, url, own):
    app = App(broker=f"{url}&form=rowlock")
    name, source = ("t", QueueTable("t", id="id", payload="body")) if own else ("streamfw_message", None)
    mysql.sql("create table t (id serial, body blob not null, primary key (id))")
    async with app.running():
        await app.publish_many("t", range(400))
        mysql.sql("insert into t select id, body from streamfw_message", f"analyze table {name}")
        with mysql.connect(autocommit=False) as other:
            other.cursor().execute(f"select * from {name} where id = 1 for update")
            rows = (await app.connection().open(Subscription("t", source=source))).reader.due_reader

            async def work(session):
                claimed = await rows.select(session, 1000, 1000, Claim(1, 0.0), {})
                return await rows.acknowledge_in(session, claimed)

            assert await app.connection().database.settle(work) == 399


@pytest.mark.repetition  # a rare fault, or a repetition with more processes
@FORMS
async def test_a_dead_letter_beyond_the_packet_size_holds_up_no_other_row(mysql, url, form):
    mysql.sql(
        "create table t (id int primary key, until datetime(6), note text)",
        "insert into t (id, note) values (1, repeat('x', 20000)), (2, '')",
    )

    @subscriber(QueueTable("t", id="id", form=form, leased_until="until"))
    async def handle(job: Job):
        app.connection().standard_table.dialect._max_packet = 30_000
        raise DeadLetter("no")

    app = App(handle, broker=url, drain_timeout=2)  # the refused row never settles
    async with app.running():
        await eventually(lambda: mysql.sql("select id from t") == [(1,)])
    assert mysql.sql("select message_id from streamfw_message") == [("t:2",)]


@pytest.mark.parametrize("due", ["not null", "null"])
async def test_a_claim_reads_the_index_in_the_order_of_priority_and_due_time(mysql, url, due):
    rows = ", ".join(f"({n % 3}, '2020-01-01' + interval {n * 7919 % 3000} second)" for n in range(3000))
    mysql.sql(
        f"create table t (id serial primary key, priority int not null, run_at datetime {due}, until datetime(6), "
        "index (priority, run_at))",
        f"insert into t (priority, run_at) values {rows}",
        "update t set run_at = null where id % 100 = 0" if due == "null" else "do 0",
        "analyze table t",
    )
    table = QueueTable("t", id="id", priority="priority", due="run_at", leased_until="until")
    async with MySqlBroker(url).connect() as connection:
        rows = (await connection.open(Subscription("t", source=table))).reader.due_reader

        async def work(session):
            async def reads():
                return sum(int(one[1]) for one in await session.rows("show session status like 'Handler_read%'"))

            before = await reads()
            return len(await rows.select(session, 5, 1000, Claim(1, 0.0), {})), await reads() - before

        claimed, read = await connection.database.write(work)
    assert claimed == 5 and read < 100


@pytest.mark.sampled
@pytest.mark.parametrize(("charset", "stored"), [("utf8mb3", "ż \ufffd"), ("latin1", "? ?"), ("utf8mb4", "ż 📫")])
async def test_an_error_reaches_on_dead_in_any_character_set(mysql, url, charset, stored):
    mysql.sql(
        f"create table t (id int primary key, note varchar(9)) charset {charset}", "insert into t (id) values (1)"
    )

    @subscriber(QueueTable("t", id="id", where="note is null", on_dead="update t set note = :error where id = :id"))
    async def handle(job: Job):
        raise DeadLetter("ż 📫")

    async with App(handle, broker=url).running():
        await eventually(lambda: mysql.sql("select note from t") == [(stored,)])


async def test_a_time_is_a_duration_too_and_comes_back_from_a_copied_letter(mysql, url):
    class Row(msgspec.Struct):
        span: timedelta

    mysql.sql("create table t (id serial primary key, span time(6))")
    span, seen = -timedelta(hours=30, microseconds=5), []

    @subscriber(QueueTable("t", id="id"))
    async def handle(row: Row):
        seen.append(row.span)
        return DeadLetter("once") if len(seen) == 1 else None

    async with App(handle, broker=url).running() as app:
        await app.publish("t", Row(span))
        await eventually((await app.connection().dead_letters("t.dead")).requeue)
        await eventually(lambda: seen == [span, span])


async def test_dead_rows_with_large_json_can_be_requeued(mysql, url):
    """MySQL 8 refuses to sort a row that is larger than its sort buffer. MariaDB sorts it."""
    mysql.sql(
        "create table t (id int primary key, body json, dead datetime(6))",
        "insert into t values (1, json_array(repeat('x', 400000)), now()), (2, '[]', now())",
    )

    @subscriber(QueueTable("t", id="id", payload="body", dead="dead"))
    async def handle(body: list[str]): ...

    app = App(handle, broker=url)
    async with app.running(subscribe=False):
        letters = await Administration.of(app.connection()).dead_letters("t.dead")
        assert await letters.requeue() == 2

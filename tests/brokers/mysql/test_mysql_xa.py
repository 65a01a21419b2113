"""Handlers without XA, and what the binary log shows."""

import pytest

from streamfw import Ack, App, Backoff, Message, subscriber
from streamfw.broker import Subscription
from streamfw.contracts.preflight import connect_read_only
from streamfw.contracts.store.few_connections import own_transaction
from streamfw.errors import BrokerRefused
from streamfw.inbox import Inbox
from streamfw_mysql import MySqlBroker, Queue, Transaction
from streamfw_mysql.link import Link
from tests.helpers import eventually
from tests.services import mysql as servers

LEFT = "select 1 from streamfw_message"


@pytest.mark.sampled
@pytest.mark.parametrize("form", ["lease", "rowlock"])
async def test_without_xa_only_ddl_keeps_the_writes_of_a_failed_attempt(mysql, url, form):
    mysql.sql("create table effect (what varchar(9))")
    faults = ["commit()", "begin()", "rollback", "raises", "ddl", "none"]

    @subscriber(Queue("a", form=form), transactional=True, attempts=6, backoff=Backoff(first=0.01, max=0.01))
    async def handle(number: int, db: Transaction):
        await db.cursor().execute("insert into effect values (%s)", [fault := faults.pop(0)])
        if fault.endswith("()"):
            await getattr(db, fault[:-2])()
        elif fault == "raises":
            await db.cursor().execute("commit")
            raise OSError
        elif fault != "none":
            await db.cursor().execute("create table other (n int)" if fault == "ddl" else fault)
            await db.cursor().execute("insert into effect values ('after')")

    async with App(handle, name="default", broker=f"{url}&xa=false").running() as app:
        await app.publish("a", 7)
        await eventually(lambda: not mysql.sql(LEFT))
    assert mysql.sql("select * from effect") == [("ddl",), ("none",)]


async def test_the_binary_log_has_xa_only_on_mysql_and_with_the_option(services_directory):
    @subscriber("a", transactional=True)
    async def handle(number: int, db: Transaction):
        await db.cursor().execute("insert into effect values (1)")

    with servers.own(services_directory, "--log-bin=changes", "--server-id=1", "--binlog-format=row") as server:
        database = server.facts.create()
        is_mysql = "MariaDB" not in database.sql("create table effect (n int)", "select version()")[0][0]
        for xa in (False, True):
            file = server.facts.sql("flush binary logs", "show binary logs")[-1][0]
            async with App(handle, name="default", broker=MySqlBroker(database.url, xa=xa)).running() as app:
                await app.publish("a", 7)
                await eventually(lambda: not database.sql(LEFT))
            events = [f"{one[2]} {one[5]}" for one in server.facts.sql(f"show binlog events in '{file}'")]
            assert any(".effect)" in event for event in events)
            assert any("XA " in event for event in events) == (xa and is_mysql), events


@pytest.mark.sampled
@pytest.mark.parametrize("form", ["lease", "rowlock"])
@pytest.mark.parametrize("ending", ["create table if not exists other (n int)", "rollback"])
async def test_without_xa_an_inbox_repeats_no_handler_that_has_committed_everything(mysql, url, form, ending, caplog):
    mysql.sql("create table effect (attempt int)")

    @subscriber(Queue("a", form=form), transactional=True, backoff=Backoff(first=0.01, max=0.01))
    async def handle(number: int, db: Transaction, message: Message):
        await db.cursor().execute("insert into effect values (%s)", [message.attempt])
        if message.attempt == 1:
            await db.cursor().execute(ending)
            await db.cursor().execute("select * from effect")

    async with App(handle, name="default", broker=f"{url}&xa=false", middleware=[Inbox()]).running() as app:
        await app.publish("a", 7)
        await eventually(lambda: not mysql.sql(LEFT))
    assert mysql.sql("select * from effect") == [(2 if ending == "rollback" else 1,)]
    assert "inbox then skips the retry" in caplog.text


@pytest.fixture
def server_without_xa(monkeypatch):
    """Make the server refuse each XA statement, by a syntax error."""
    send = Link.run

    def run(link, sql, *arguments):
        return send(link, sql.replace("xa start", "xa is unknown"), *arguments)

    monkeypatch.setattr(Link, "run", run)


@pytest.mark.parametrize("options", [{"transactional": True}, {"transactional": "default", "broker": "other"}])
async def test_a_server_without_xa_refuses_transactional_subscribers_until_the_option_says_so(
    mysql, url, server_without_xa, options
):
    mysql.sql("create table effect (n int)")

    @subscriber("a", **options)
    async def handle(number: int, db: Transaction):
        await db.cursor().execute("insert into effect values (%s)", [number])

    def app_at(url):
        return App(handle, name="shop", brokers={"default": url, "other": "memory://"})

    with pytest.raises(BrokerRefused, match="xa=false"):
        async with app_at(url).running():
            pass
    async with connect_read_only(MySqlBroker(url)) as connection:
        with pytest.raises(BrokerRefused, match="xa=false"):
            await connection.check_server([Subscription("a", transactional=True)])

    async with app_at(f"{url}&xa=false").running() as app:
        await app.publish("a", 7, broker=options.get("broker", "default"))
        await eventually(lambda: mysql.sql("select * from effect") == [(7,)])


async def test_a_server_without_xa_serves_other_subscribers_and_our_own_transactions(url, server_without_xa):
    seen = []

    @subscriber("a")
    async def handle(number: int):
        seen.append(number)

    async with App(handle, name="shop", broker=url).running() as app:
        async with own_transaction(app.connection("default")) as unit:
            await unit.finish(Ack())
        await app.publish("a", 7)
        await eventually(lambda: seen == [7])

"""``streamfw mysql migrate``, and what a program meets before and after it."""

import asyncio
import enum
from unittest.mock import AsyncMock

import pymysql
import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from streamfw import App, subscriber
from streamfw.administration import pausing
from streamfw.errors import BrokerRefused, StreamError
from streamfw.integrations.sync import SyncApp
from streamfw_mysql import MySqlBroker, table_locks
from streamfw_mysql.broker import migrate
from streamfw_mysql.dialect import sql_literal
from tests.core.kept_broker import runner
from tests.helpers import eventually


def test_migrate_shows_its_plan_and_creates_the_tables_once(mysql, url):
    def migrate(*options):
        code, said, errors = runner()("mysql", "migrate", "--broker", url, *options)
        assert code == 0 and mysql.password not in said, errors
        return said

    assert "create table" in migrate("--plan").lower()
    assert not mysql.sql("show tables")
    assert migrate().endswith("the tables were migrated\n")
    assert migrate().endswith("the tables are up to date\n")
    mysql.sql("drop table streamfw_pause")
    assert migrate().endswith("the tables were migrated\n")


async def test_opening_a_connection_tries_a_locked_migration_only_once(mysql, url, monkeypatch):
    """A command such as `pause` opens several connections, and must not wait for the lock that it is to free."""
    broker = MySqlBroker(url, auto_migrate=True)
    await migrate(broker)
    mysql.sql("drop index streamfw_job_list_task on streamfw_job")
    watch = AsyncMock(wraps=table_locks._interrupt_if_waiting)
    monkeypatch.setattr(table_locks, "_interrupt_if_waiting", watch)
    with mysql.connect(autocommit=False) as report:
        report.cursor().execute("select * from `streamfw_job`")
        async with broker.connect():
            assert watch.await_count == 1


async def test_an_app_starts_and_can_be_paused_only_after_the_migration(mysql_server, mysql, url, monkeypatch):
    monkeypatch.setattr(pausing, "PAUSE_POLL_SECONDS", 0.02)
    shipped = []

    @subscriber("orders")
    async def ship(item: int) -> None:
        shipped.append(item)

    def run(*words):
        return asyncio.to_thread(runner(), *words, "--broker", url)

    await run("mysql", "migrate")
    mysql.sql("drop table streamfw_pause")
    mysql_server.sql(f"revoke create on {mysql.database}.* from {mysql.user}")
    with pytest.raises(BrokerRefused, match="streamfw mysql migrate"):
        async with App(ship, name="default", broker=url).running():
            pass

    mysql_server.sql(f"grant create on {mysql.database}.* to {mysql.user}")
    await run("mysql", "migrate")
    async with App(ship, name="default", broker=url).running() as app:
        await app.publish("orders", 1)
        await eventually(lambda: shipped)
        assert (await run("pause", "orders"))[0] == 0
        await eventually(lambda: app.snapshot().subscribers[0].paused)


async def test_a_blocking_handler_gets_a_session_of_the_broker(mysql, url):
    mysql.sql("create table shipped (item int)")

    @subscriber("orders", transactional=True, attempts=1)
    def ship(item: int, session: Session) -> None:
        session.execute(text("insert into shipped values (:item)"), {"item": item})
        if item == 1:
            raise ValueError("no stock")

    async with App(ship, name="default", broker=MySqlBroker(url, auto_migrate=True)).running() as app:
        await app.publish_many("orders", [1, 2])
        letters = await app.connection().dead_letters("orders.dead")
        await eventually(letters.list)
        await eventually(lambda: asyncio.to_thread(mysql.sql, "select item from shipped"))
    assert [tuple(row) for row in mysql.sql("select item from shipped")] == [(2,)]


def test_a_certificate_needs_its_key():
    with pytest.raises(ValueError, match="our certificate and its key come together"):
        MySqlBroker("mysql://ann@127.0.0.1:1/shop", cert="client.pem")


async def test_a_callers_transaction_in_a_database_without_the_tables(mysql, url):
    login = {"host": mysql.host, "port": mysql.port, "user": mysql.user, "password": mysql.password}
    with pymysql.connect(**login, database=mysql.database) as connection:
        events = SyncApp(App(broker=MySqlBroker(url, auto_migrate=False)))
        connection.begin()
        with pytest.raises(StreamError, match="lacks our tables: run `streamfw mysql migrate`"):
            await asyncio.to_thread(events.publish, "orders", 1, using=connection)


def test_subclasses_of_plain_values_are_written_as_their_values(mysql):
    class Size(enum.IntEnum):
        LARGE = 3

    class Colour(str, enum.Enum):  # noqa: UP042 - its str() is not its value
        RED = "r'ed"

    assert list(mysql.sql(f"select {sql_literal(Size.LARGE)}, {sql_literal(Colour.RED)}")[0]) == [3, "r'ed"]

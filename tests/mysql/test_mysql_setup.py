"""``streamfw mysql migrate``, and what a program meets before and after it."""

import asyncio

import pytest
from sqlalchemy import text
from sqlalchemy.orm import Session

from streamfw import App, subscriber
from streamfw_mysql import MySqlBroker
from tests.helpers import eventually
from tests.unit.kept_broker import runner


def test_migrate_shows_its_plan_and_creates_the_tables_once(mysql, url):
    def migrate(*options):
        code, said, errors = runner()("mysql", "migrate", "--broker", url, *options)
        assert code == 0 and mysql.password not in said, errors
        return said

    assert "create table" in migrate("--plan").lower()
    assert not mysql.sql("show tables")
    assert migrate().endswith("the tables were created\n")
    assert migrate().endswith("the tables are up to date\n")


async def test_a_blocking_handler_gets_a_session_of_the_broker(mysql, url):
    mysql.sql("create table shipped (item int)")

    @subscriber("orders", transactional=True, attempts=1)
    def ship(item: int, session: Session) -> None:
        session.execute(text("insert into shipped values (:item)"), {"item": item})
        if item == 1:
            raise ValueError("no stock")

    async with App(ship, broker=MySqlBroker(url, auto_migrate=True)).running() as app:
        await app.publish_many("orders", [1, 2])
        letters = await app.connection().dead_letters("orders.dead")
        await eventually(letters.list)
        await eventually(lambda: asyncio.to_thread(mysql.sql, "select item from shipped"))
    assert [tuple(row) for row in mysql.sql("select item from shipped")] == [(2,)]


def test_a_certificate_needs_its_key():
    with pytest.raises(ValueError, match="our certificate and its key come together"):
        MySqlBroker("mysql://ann@127.0.0.1:1/shop", cert="client.pem")

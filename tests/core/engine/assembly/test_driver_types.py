"""A parameter with a driver's class is told what to take instead, and is not mistaken for a field of the body."""

import sqlite3

import asyncmy
import asyncpg
import pytest
from sqlalchemy.ext.asyncio import AsyncConnection, AsyncEngine

from streamfw import App, Batch, subscriber
from tests.core.app.test_first_steps import mistakes

TAKE = "for the message's transaction, write `sql: Transaction`, with Transaction from"


@pytest.mark.parametrize(
    ("kind", "transactional", "advice"),
    [
        (asyncpg.Connection, True, f"{TAKE} streamfw_postgres"),
        (asyncpg.Connection | None, True, f"{TAKE} streamfw_postgres"),
        (sqlite3.Connection, True, f"{TAKE} streamfw_sqlite"),
        (asyncmy.Connection, True, f"{TAKE} streamfw_mysql"),
        (AsyncConnection, True, f"{TAKE} your broker's package"),
        (asyncpg.Connection, False, "add transactional=True and write `sql: Transaction`"),
        (asyncpg.Pool, False, "borrow the broker's with Pool from streamfw_postgres"),
        (AsyncEngine, False, "take Annotated[AsyncEngine, State]"),
    ],
)
def test_wherever_the_parameter_stands(kind, transactional, advice, tmp_path):
    async def last(order: int, sql: kind): ...
    async def first(sql: kind, order: int): ...
    async def alone(sql: kind): ...
    async def of_batch(sql: kind): ...

    for handler, batch in ((last, None), (first, None), (alone, None), (of_batch, Batch(2))):
        mark = subscriber("orders", transactional=transactional, batch=batch)
        text = mistakes(App(mark(handler), name="default", broker=f"sqlite:///{tmp_path}/db"))
        assert advice in text
        assert "body" not in text.replace(str(tmp_path), "")


def test_a_thread_is_advised_a_session(tmp_path):
    @subscriber("orders", transactional=True)
    def ship(order: int, sql: sqlite3.Connection): ...

    assert "transaction, take a Session of SQLAlchemy" in mistakes(
        App(ship, name="default", broker=f"sqlite:///{tmp_path}/db")
    )

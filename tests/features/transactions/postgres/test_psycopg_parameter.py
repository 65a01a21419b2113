"""A connection of psycopg as a handler's parameter. `programs/test_plain_driver.py` has its commits and savepoints."""

import asyncio

import psycopg
import pytest
from fastapi import Depends
from sqlalchemy.orm import Session

from streamfw import App, Drop, SharedCommit, subscriber
from streamfw_postgres import Transaction
from tests.helpers import eventually

from .conftest import AT_ONCE

INSERT = "insert into sale (n) values (%s)"


class Own(psycopg.Connection):
    pass


def blocking(n: int, conn: psycopg.Connection): ...
def blocking_with_async(n: int, conn: psycopg.AsyncConnection): ...
async def async_with_blocking(n: int, conn: psycopg.Connection): ...
def with_session(n: int, conn: psycopg.Connection, session: Session): ...
async def with_transaction(n: int, conn: psycopg.AsyncConnection, db: Transaction): ...
def with_subclass(n: int, conn: Own): ...


@pytest.mark.parametrize(
    ("handler", "url", "remedy"),
    [
        (blocking, "sqlite:///shop.db", "needs a transaction in Postgres"),
        (blocking_with_async, "postgres://localhost/shop", "a `def` handler a Connection"),
        (async_with_blocking, "postgres://localhost/shop", "takes an AsyncConnection"),
        (with_session, "postgres://localhost/shop", "take either a session"),
        (with_transaction, "postgres://localhost/shop", "connection of psycopg, so use that"),
        (with_subclass, "postgres://localhost/shop", "take psycopg.Connection"),
    ],
)
async def test_the_build_names_a_mistake(handler, url, remedy):
    with pytest.raises(Exception, match=remedy):
        App(subscriber("orders", transactional=True)(handler), name="shop", broker=url).build()


async def test_a_provider_gets_the_connection_and_may_supply_another(shop):
    async def repository(conn: psycopg.AsyncConnection):
        yield conn
        await conn.execute(INSERT, [2])

    @subscriber("orders", transactional=True)
    async def sell(n: int, own=Depends(repository), other: psycopg.AsyncConnection = Depends(lambda: "other")):
        assert other == "other"
        await own.execute(INSERT, [n])

    await shop.load([1])
    await shop.drain(shop.app(sell))
    assert (await shop.sales(), await shop.commits()) == ([1, 2], [2])


async def test_handlers_share_a_commit_and_may_use_pipelines_and_cursors(shop):
    @subscriber("orders", transactional=True, workers=1, commit=SharedCommit(10, within=600))
    def sell(n: int, conn: psycopg.Connection):
        with conn.pipeline(), conn.transaction():
            conn.cursor().executemany(INSERT, [[n]])
        with conn.cursor("sales") as cursor:
            assert (n,) in list(cursor.execute("select n from sale"))

    await shop.load(range(20))
    await shop.drain(shop.app(sell))
    assert await shop.sales() == list(range(20))
    assert max(await shop.commits()) > 1


async def test_middleware_may_call_again_after_a_rollback(shop):
    calls = []

    async def again(message, call_next):
        try:
            return await call_next(message)
        except ValueError:
            return await call_next(message)

    @subscriber("orders", transactional=True, attempts=1, middleware=[again])
    def sell(n: int, conn: psycopg.Connection):
        calls.append(n)
        with conn:
            conn.execute(INSERT, [len(calls)])
            if len(calls) < 3:  # the first call has no savepoint yet, so its whole transaction is repeated
                raise ValueError("out of stock")

    await shop.load([0])
    await shop.drain(shop.app(sell))
    assert await shop.sales() == [3]


def unread_copy(n: int, conn: psycopg.Connection):
    with conn.cursor().copy("copy (select generate_series(1, 3)) to stdout") as copy:
        copy.read()


def unread_stream(n: int, conn: psycopg.Connection):
    for _ in conn.cursor().stream("select generate_series(1, 1e9::int)"):
        break


async def unread_async_stream(n: int, conn: psycopg.AsyncConnection):
    async for _ in conn.cursor().stream("select generate_series(1, 1e9::int)"):
        break


@pytest.mark.parametrize("handler", [unread_copy, unread_stream, unread_async_stream])
async def test_an_unread_result_is_named_with_its_remedy(shop, caplog, handler):
    await shop.load([0])
    async with shop.app(subscriber("orders", transactional=True, attempts=1)(handler)).running():
        await eventually(lambda: "use a named cursor" in caplog.text)


async def test_a_refused_commit_raises_the_error_of_psycopg(shop):
    @subscriber("orders", transactional=True, workers=1, attempts=1, on_error={psycopg.errors.UniqueViolation: Drop})
    def sell(n: int, conn: psycopg.Connection):
        conn.execute(INSERT, [n])

    await shop.sql.execute(
        "alter table sale add unique (n) deferrable initially deferred; insert into sale values (0, 1)"
    )
    await shop.load(range(3))
    await shop.drain(shop.app(sell))
    assert (await shop.sales(), await shop.waiting("orders.dead")) == ([1, 0, 2], [])


async def test_a_cancelled_statement_and_ended_connections_cost_no_place_in_the_pool(shop):
    calls = []

    @subscriber("orders", transactional=True, workers=1, attempts=2, backoff=AT_ONCE)
    async def sell(n: int, conn: psycopg.AsyncConnection):
        calls.append(conn.info.backend_pid)
        await conn.execute(INSERT, [n])
        if len(calls) == 1:
            await conn.execute("select pg_terminate_backend(pg_backend_pid())")
        elif len(calls) == 2:
            await asyncio.wait_for(conn.execute("select pg_sleep(600)"), 0.05)

    async def has_sold(numbers):
        return await shop.sales() == numbers

    async with shop.app(sell, options={"pool_size": 1}).running() as app:
        await app.publish("orders", 1)
        await eventually(lambda: has_sold([1]))
        await shop.sql.execute("select pg_terminate_backend($1, 60000)", calls[-1])
        await app.publish("orders", 2)
        await eventually(lambda: has_sold([1, 2]))
    assert len(calls) == 4

"""Locks that belong to a connection would be released before the commit of the message."""

from contextlib import suppress

import pytest
from sqlalchemy import text

from streamfw import App, current_connection, outside_transaction
from streamfw.errors import BrokerRefused
from streamfw.unit_of_work.connection_locks import refuse_connection_lock

from .sites import KINDS
from .test_joined_sessions import maker, on, refusal, sales, sell  # noqa: F401

# ruff: noqa: F811

LOCKS = pytest.mark.parametrize(
    ("site", "lock", "remedy"),
    [
        ("postgres", "select pg_advisory_lock(7)", "pg_advisory_xact_lock(), or `select .. for update`"),
        ("mysql", "select GET_LOCK(database(), 60)", "`select .. for update`"),
    ],
    indirect=["site"],
)


@pytest.mark.sampled
@LOCKS
@pytest.mark.parametrize("kind", KINDS)
async def test_the_connection_of_a_handler_refuses_the_lock(site, lock, remedy, kind, caplog, monkeypatch):
    monkeypatch.setenv("STREAMFW_TRANSACTION_WARNINGS", "false")

    async def work(n, access):
        with suppress(BrokerRefused):
            await access.execute(lock)
        await access.write(n)

    async with site.subscriber(kind, work, attempts=1) as (handler, components):
        app = App(handler, name="shop", broker=site.with_options(), components=components)
        await site.handled(app, [1])
    assert (site.sales(), site.waiting("orders.dead")) == ([], [1])
    assert remedy in caplog.text


@LOCKS
async def test_a_joined_session_refuses_the_lock(site, maker, lock, remedy, caplog):
    async def handler(n: int):
        await sell(maker, n)
        with suppress(BrokerRefused):
            async with maker() as session:
                await session.execute(text(lock))

    assert remedy in await refusal(site, maker, handler, caplog)


@on("postgres")
async def test_a_lock_with_an_argument_is_refused_on_the_driver(site, caplog):
    async def work(n, access):
        await current_connection().fetchval("select pg_try_advisory_lock($1)", n)

    async with site.subscriber("raw", work, attempts=1) as (handler, _):
        await site.handled(App(handler, name="shop", broker=site.with_options()), [1])
    assert "pg_try_advisory_xact_lock()" in caplog.text


@on("postgres")
async def test_a_connection_outside_the_transaction_can_lock(site, maker):
    async def handler(n: int):
        with outside_transaction():
            async with maker() as session:
                await session.execute(text("select pg_advisory_lock(7), pg_advisory_unlock(7)"))
        await sell(maker, n)

    assert await sales(site, maker, handler) == [1]


@pytest.mark.parametrize(
    ("sql", "dialect", "is_refused"),
    [
        ('SELECT pg_catalog."pg_try_advisory_lock_shared" (1, 2)', "postgresql", True),
        ("insert into log select pg_advisory_lock(1)", "postgresql", True),
        ("do $$ begin perform pg_advisory_lock(1); end $$", "postgresql", True),
        ("do get_lock('a', 1)", "mariadb", True),
        ("select get_lock('a')", "postgresql", False),
        ("select pg_advisory_xact_lock(1), 'pg_advisory_lock(1)' -- pg_advisory_lock(1)", "postgresql", False),
        ("create function f() returns void as $$ select pg_advisory_lock(1) $$ language sql", "postgresql", False),
        ("select budget_lock(1), is_free_lock('a'), get_lock from t", "mysql", False),
    ],
)
def test_the_statements_that_take_such_a_lock(sql, dialect, is_refused):
    refusals = []
    try:
        refuse_connection_lock(sql, dialect)
    except BrokerRefused as error:
        refusals.append(error)
    assert len(refusals) == is_refused

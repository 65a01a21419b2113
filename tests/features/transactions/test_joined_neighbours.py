"""A joined session beside its own errors, other tasks, and the statements of streamfw."""

import asyncio
from contextlib import suppress
from typing import Annotated
from unittest.mock import Mock

import pytest
from sqlalchemy import event, text
from sqlalchemy.exc import IntegrityError, StatementError
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, scoped_session

from streamfw import Publisher, current_connection, outside_transaction
from streamfw.errors import BrokerRefused
from streamfw.unit_of_work import after_commit

from .layered import maker_of
from .sites import Sale
from .test_in_test_apps import repeat
from .test_joined_sessions import INSERT, UPDATE, app_of, maker, on, refusal, sales, sell  # noqa: F401

# ruff: noqa: F811
ONCE = {"attempts": 1, "middleware": []}


@on("sqlite")
@pytest.mark.parametrize("other", ["publish", "parameter", "publish with the parameter"])
async def test_the_rollback_of_a_session_spares_the_work_of_a_waiting_task(site, maker, other, monkeypatch):
    monkeypatch.setattr("streamfw.orm.joining.reservations.MAX_WAIT_SECONDS", 600.0)
    has_written = asyncio.Event()

    async def undone():
        async with maker() as session:
            await session.execute(INSERT, {"n": 8})
            has_written.set()
            for _ in range(5):
                await session.execute(text("select 1"))

    async def handler(n: int, own: AsyncSession, sold: Annotated[Publisher[int], "sold"]):
        task = asyncio.create_task(undone())
        await has_written.wait()
        if other == "parameter":
            await own.execute(INSERT, {"n": n})
        else:
            await sold.publish(n, using=None if other == "publish" else own)
        await task

    assert await sales(site, maker, handler, **ONCE) + site.waiting("sold") == [1]


@on("postgres")
async def test_a_writer_waits_for_a_lock_or_a_stream(site, maker, monkeypatch):
    monkeypatch.setattr("streamfw.orm.joining.reservations.MAX_WAIT_SECONDS", 600.0)
    order = []

    async def writer(has_begun):
        await has_begun.wait()
        async with maker.begin() as session:
            await session.execute(text(UPDATE))
            order.append("writer")

    async def handler(n: int):
        for sql in UPDATE, "set local my.tenant = 1", "select sell(1)", None:
            task = asyncio.create_task(writer(has_begun := asyncio.Event()))
            async with maker.begin() as session:
                await (session.execute(text(sql)) if sql else session.stream(text("select 1")))
                has_begun.set()
                await asyncio.wait([task], timeout=0.05)
                order.append("holder")
            await task

    await sales(site, maker, handler, **ONCE)
    assert order == ["holder", "writer"] * 4


@on("postgres")
async def test_a_session_goes_on_after_an_error_that_has_not_reached_the_server(site, maker):
    async def handler(n: int):
        async with maker.begin() as session:
            await session.execute(INSERT, {"n": 1})
            with pytest.raises(StatementError):
                await session.execute(INSERT)
            await session.execute(INSERT, {"n": 2})

    assert await sales(site, maker, handler, **ONCE) == [1, 2]


@on("postgres")
@pytest.mark.parametrize("then", ["statement", "savepoint"])
async def test_a_later_rollback_does_not_hide_an_error(site, maker, then, caplog):
    async def handler(n: int):
        async with maker.kw["bind"].connect() as connection:
            with suppress(IntegrityError):
                await connection.execute(INSERT, {"n": -1})
            await (connection.begin_nested() if then == "savepoint" else connection.execute(text("select 1")))

    assert "went on without a rollback" in await refusal(site, maker, handler, caplog)


@on("sqlite")
async def test_a_savepoint_ends_with_a_commit_in_sql(site, maker, caplog):
    async def handler(n: int):
        async with maker.kw["bind"].connect() as connection:
            savepoint = await connection.begin_nested()
            await connection.execute(text("commit"))
            await savepoint.rollback()

    assert "a savepoint that a commit has ended" in await refusal(site, maker, handler, caplog)


@on("sqlite")
async def test_reads_of_the_parameter_and_listeners_of_statements_allow_a_rollback(site, maker):
    @event.listens_for(maker.kw["bind"].sync_engine, "before_cursor_execute")
    def audit(connection, cursor, sql, *_):
        if sql.startswith("delete from sale"):
            connection.execute(INSERT, {"n": 9})

    async def handler(n: int, own: AsyncSession):
        async with maker() as session:
            await session.execute(text("delete from sale where id = 5"))
            await own.get(Sale, -1)
        await own.execute(text("delete from sale where id = 5"))

    assert await sales(site, maker, handler, **ONCE) == [9]


@on("sqlite")
async def test_the_listener_of_a_statement_does_not_wait_for_another_task(site, maker, monkeypatch):
    monkeypatch.setattr("streamfw.orm.joining.reservations.MAX_WAIT_SECONDS", 600.0)
    has_written = asyncio.Event()
    has_listened = asyncio.Event()
    engine = maker.kw["bind"].sync_engine

    @event.listens_for(engine, "before_cursor_execute")
    def audit(connection, cursor, sql, *_):
        if sql == "select 'audited'":
            with engine.begin() as other:
                other.execute(text("select 1"))
            has_listened.set()

    async def writer():
        async with maker.begin() as session:
            await session.execute(INSERT, {"n": 2})
            has_written.set()
            await has_listened.wait()

    async def handler(n: int):
        async with maker.begin() as session:
            await session.execute(INSERT, {"n": n})
            task = asyncio.create_task(writer())
            await has_written.wait()
            await session.execute(text("select 'audited'"))
            await task

    assert await sales(site, maker, handler, **ONCE) == [1, 2]


@on("sqlite")
async def test_a_cancelled_rollback_ends_its_task_and_fails_the_message(site, maker, caplog, monkeypatch):
    monkeypatch.setattr("streamfw.orm.joining.ledger.SavepointLedger.undo", Mock(side_effect=asyncio.CancelledError))
    tasks = []

    async def undone():
        async with maker() as session:
            await session.execute(INSERT, {"n": 1})
            await session.rollback()

    async def handler(n: int):
        tasks.append(asyncio.create_task(undone()))
        await asyncio.wait(tasks)

    assert "the rollback of a session was cancelled" in await refusal(site, maker, handler, caplog)
    assert tasks[0].cancelled()


@on("sqlite")
async def test_a_rollback_does_not_undo_a_write_of_the_store_unnoticed(site, maker):
    async def handler(n: int):
        async with maker() as session:
            await session.execute(INSERT, {"n": n})
            await app.connection().database.write_or_join(lambda store: store.run("insert into sale values (2)"))
            written.append(n)

    written = []
    app = app_of(site, maker, handler, **ONCE)
    await site.handled(app, [1])
    assert (written, site.sales(), site.waiting("orders.dead")) == ([1], [], [1])


@on("sqlite")
async def test_late_listeners_find_what_each_commit_had_in_its_info(site):
    values = [["a"], None, {"b"}, 7, {"c": 1}, ["d"], []]
    told = []

    def handler(n: int):
        with maker() as session:
            for number, value in enumerate(values):
                session.info["events"] = value
                session.add(Sale(id=number))
                session.commit()

    async with maker_of(site, blocking=True) as maker:
        event.listen(maker, "after_commit", lambda session: told.append(session.info["events"]))
        await sales(site, maker, handler, delay_listeners=True, **ONCE)
    assert told == values


@on("sqlite")
async def test_a_step_reads_what_the_database_has_computed_in_the_last_flush(site, maker):
    class Base(DeclarativeBase): ...

    class Receipt(Base):
        __tablename__ = "receipt"
        id: Mapped[int] = mapped_column(primary_key=True)
        total: Mapped[int]

    async def handler(n: int, own: AsyncSession):
        changed = await own.get(Receipt, 1)
        changed.total = Receipt.total + 1
        own.add(added := Receipt(id=2, total=text("6 * 7")))
        await after_commit(lambda: totals.extend([changed.total, added.total]))

    totals = []
    site.sql("create table receipt as select 1 as id, 10 as total")
    await sales(site, maker, handler, **ONCE)
    assert totals == [11, 42]


@on("sqlite")
async def test_a_repeated_call_is_free_of_the_sessions_and_tasks_of_the_failed_one(site, maker):
    session = maker()
    go = asyncio.Event()
    tasks = []

    async def left_behind():
        await go.wait()
        await sell(maker, 9)

    async def handler(n: int):
        await session.execute(INSERT, {"n": n})
        if not tasks:
            tasks.append(asyncio.create_task(left_behind()))
            raise LookupError
        await session.commit()
        go.set()
        await asyncio.wait(tasks)

    assert await sales(site, maker, handler, attempts=1, middleware=[repeat]) == [1]
    with pytest.raises(BrokerRefused, match="has ended"):
        await tasks[0]


@on("sqlite")
async def test_open_sessions_serve_the_next_attempt_and_message(site, maker):
    sessions = [maker(), maker()]
    failures = [LookupError]

    async def handler(n: int):
        for session in sessions:
            await session.execute(text("select 1"))
        if failures:
            await sessions[0].execute(INSERT, {"n": n})
            raise failures.pop()
        await sell(maker, n)

    assert await sales(site, maker, handler, [1, 2, 3], middleware=[], workers=1) == [1, 2, 3]
    assert not any(session.in_transaction() for session in sessions)


@on("sqlite")
async def test_a_def_handler_gets_its_scoped_session_back_clean_and_its_listeners_late(site):
    failures = [LookupError]
    told = []

    def handler(n: int):
        scoped.execute(INSERT, {"n": n})
        if failures:
            raise failures.pop()
        for number in n + 1, n + 2:
            scoped.info["last"] = number
            scoped.add(Sale(id=number))
            scoped.commit()

    async with maker_of(site, blocking=True) as maker:
        scoped = scoped_session(maker, scopefunc=int)
        event.listen(maker, "after_commit", lambda session: told.append(session.info["last"]))
        event.listen(maker, "after_commit", lambda session: told.append(site.sales()))
        await sales(site, maker, handler, delay_listeners=True, middleware=[])
    assert told == [2, [1, 2, 3], 3, [1, 2, 3]]


@on("sqlite")
@pytest.mark.parametrize("blocking", [False, True])
async def test_a_raw_connection_is_refused_unless_it_is_meant(site, blocking, caplog, monkeypatch):
    monkeypatch.setenv("STREAMFW_TRANSACTION_WARNINGS", "false")

    def in_thread(n: int):
        with outside_transaction():
            maker.kw["bind"].raw_connection().close()
        with suppress(BrokerRefused):
            maker.kw["bind"].raw_connection().close()

    async def in_loop(n: int):
        with suppress(BrokerRefused):
            await maker.kw["bind"].raw_connection()

    async with maker_of(site, blocking) as maker:
        assert "Use engine.connect()" in await refusal(site, maker, in_thread if blocking else in_loop, caplog)


@on("postgres")
async def test_async_code_does_not_get_a_blocking_driver(site, caplog):
    async def handler(n: int):
        current_connection()

    async with maker_of(site, blocking=True) as maker:
        assert "async code cannot use its connection" in await refusal(site, maker, handler, caplog)

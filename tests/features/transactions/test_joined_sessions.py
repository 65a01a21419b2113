"""The ways in which services get and end their sessions, under ``Sessions(join=True)``."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Annotated

import pytest
from dishka import Provider, Scope, make_async_container, provide
from fastapi import Depends
from sqlalchemy import event, select, text
from sqlalchemy.exc import DBAPIError, IntegrityError
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session
from sqlalchemy.orm import Session, scoped_session

from streamfw import App, Batch, SharedCommit, current_connection, outside_transaction, subscriber
from streamfw.errors import BrokerRefused
from streamfw.integrations.dishka import FromDishka, setup_dishka
from streamfw.orm.sqlalchemy import Sessions
from streamfw.orm.statement_effects import Effect, parse_statement
from tests.services.proxy import Proxy

from .layered import maker_of
from .sites import AT_ONCE, Sale, _Raw, by_way_of

INSERT = text("insert into sale values (:n)")
LOCK = "select * from sale for update"
OVERTAKEN = "an update could be lost"
WAITED = "has waited 10 s for that of another task"
UPDATE = "update sale set id = id - 1 where id < 0"


def on(*sites):
    return pytest.mark.parametrize("site", sites or ["sqlite", "postgres", "mysql"], indirect=True)


@pytest.fixture
async def maker(site):
    async with maker_of(site) as maker:
        yield maker


async def fails_once(message, call_next):
    result = await call_next(message)
    if message.attempt == 1:
        raise LookupError("after the handler")
    return result


def app_of(site, maker, handler, delay_listeners=None, **options):
    options = {"transactional": True, "backoff": AT_ONCE, "attempts": 2, "middleware": [fails_once], **options}
    components = [Sessions(maker, join=True, delay_listeners=delay_listeners)]
    return App(
        subscriber("orders", **options)(handler), name="default", broker=site.with_options(), components=components
    )


async def sales(site, maker, handler, numbers=(1,), **options):
    """Handle each message twice. A write that has not joined makes the second attempt fail."""
    await site.handled(app_of(site, maker, handler, **options), list(numbers))
    assert site.waiting("orders.dead") == []
    return site.sales()


async def refusal(site, maker, handler, caplog):
    await site.handled(app_of(site, maker, handler, attempts=1, middleware=[]), [1])
    assert (site.sales(), site.waiting("orders.dead")) == ([], [1])
    return caplog.text


async def sell(maker, n):
    async with maker.begin() as session:
        session.add(Sale(id=n))


@on()
async def test_every_way_to_the_engine_joins(site, maker, caplog):
    engine = maker.kw["bind"]
    derived = engine.execution_options(logging_token="derived")
    committing = engine.execution_options(isolation_level="AUTOCOMMIT")
    scoped = async_scoped_session(maker, asyncio.current_task)

    async def provided() -> AsyncIterator[AsyncSession]:
        async with maker.begin() as session:
            yield session

    class Sales(Provider):
        session = provide(staticmethod(provided), scope=Scope.REQUEST)

    async def handler(
        n: int, own: AsyncSession, a: Annotated[AsyncSession, Depends(provided)], b: FromDishka[AsyncSession]
    ):
        for number, session in enumerate([own, a, b, scoped]):
            session.add(Sale(id=number))
        await scoped.commit()
        await scoped.get(Sale, -1)
        async with engine.begin() as connection:
            await connection.execute(INSERT, {"n": 4})
        async with AsyncSession(derived) as session:
            await session.execute(INSERT, {"n": 5})
            await session.execute(text("commit"))
        async with committing.connect() as connection:
            await connection.execute(INSERT, {"n": 6})
            with suppress(IntegrityError):
                await connection.execute(INSERT, {"n": 6})
        await _Raw(current_connection(), None, site.name).write(7)

    app = app_of(site, maker, handler)
    setup_dishka(make_async_container(Sales()), app)
    await site.handled(app, [1])
    assert (site.sales(), site.waiting("orders.dead")) == (list(range(8)), [])
    assert "outside of" not in caplog.text
    await sell(maker, 8)
    assert 8 in site.sales()
    assert current_connection() is None


@pytest.mark.sampled
@on()
@pytest.mark.parametrize("place", ["def", "to_thread"])
async def test_blocking_sessions_join(site, place):
    async with maker_of(site, blocking=True) as maker:
        scoped = scoped_session(maker)

        def with_scoped(n: int):
            scoped.add(Sale(id=n))
            scoped.commit()
            scoped.get(Sale, -1)  # leaves a transaction open for the thread's next message

        def with_own(n):
            with maker.begin() as session:
                session.add(Sale(id=n))

        async def in_threads(n: int):
            await asyncio.gather(*(asyncio.to_thread(with_own, number) for number in range(6)))

        handler, numbers = (with_scoped, range(6)) if place == "def" else (in_threads, [1])
        assert await sales(site, maker, handler, numbers, workers=2) == list(range(6))


@on("sqlite")
async def test_a_blocking_session_in_the_event_loop_is_refused(site, caplog):
    async with maker_of(site, blocking=True) as maker:

        async def handler(n: int):
            with maker.begin() as session:
                session.execute(INSERT, {"n": n})

        assert "would stop the event loop" in await refusal(site, maker, handler, caplog)


@on("postgres", "mysql")
async def test_concurrent_sessions_that_lock_a_row_lose_no_update(site, maker, monkeypatch):
    monkeypatch.setattr("streamfw.orm.joining.reservations.MAX_WAIT_SECONDS", 600.0)
    site.sql("insert into sale values (0)")

    async def increment():
        async with maker.begin() as session:
            count = await session.scalar(select(Sale.id).where(Sale.id >= 0).with_for_update())
            await session.execute(text("update sale set id = :n where id >= 0"), {"n": count + 1})

    async def handler(n: int):
        await asyncio.gather(*(increment() for _ in range(10)))

    assert await sales(site, maker, handler) == [10]


@pytest.mark.sampled
@on("postgres")
@pytest.mark.parametrize(
    ("first", "second", "then", "starts_inside", "said"),
    [
        ("insert into sale values (1)", "insert into sale values (2)", "insert into sale values (3)", False, WAITED),
        (LOCK, "insert into sale values (2)", UPDATE, True, None),
        (LOCK, UPDATE, "select 1", False, WAITED),
        (LOCK, UPDATE, "select 1", True, None),
        (LOCK, UPDATE, UPDATE, True, OVERTAKEN),
        ("select * from generate_series(1, 1) a, sale for update", UPDATE, UPDATE, True, OVERTAKEN),
        (UPDATE, UPDATE, UPDATE, False, WAITED),
        ("select pg_advisory_xact_lock(1)", "select pg_advisory_xact_lock(1)", UPDATE, True, OVERTAKEN),
        ("set local my.tenant = 1", "set local my.tenant = 2", "select 1", False, WAITED),
        ("insert into sale values (1)", "select * from sale", None, False, WAITED),
        ("select * from sale", UPDATE, "select 1", False, None),
    ],
)
async def test_sessions_that_wait_for_each_other(
    site, maker, first, second, then, starts_inside, said, caplog, monkeypatch
):
    monkeypatch.setattr("streamfw.orm.joining.reservations.MAX_WAIT_SECONDS", 0.01)

    async def other_task(has_begun):
        await has_begun.wait()
        async with maker.begin() as session:
            await session.execute(text(second))

    async def handler(n: int):
        await sell(maker, 9)
        has_begun = asyncio.Event()
        other = other_task(has_begun) if starts_inside else asyncio.create_task(other_task(has_begun))
        async with maker() as session:
            await session.execute(text(first))
            has_begun.set()
            await asyncio.gather(other)
            if then is not None:
                await session.execute(text(then))
                await session.commit()

    if said is not None:
        assert said in await refusal(site, maker, handler, caplog)
    else:
        assert 9 in await sales(site, maker, handler)


@on("postgres")
async def test_repeatable_read_loses_no_update(site, monkeypatch):
    monkeypatch.setattr("streamfw.orm.joining.reservations.MAX_WAIT_SECONDS", 600.0)
    site.sql("insert into sale values (0)")
    interferences = ["update sale set id = 10 where id = 0"]

    async def increment():
        with suppress(DBAPIError):
            async with maker.begin() as session:
                count = await session.scalar(select(Sale.id).where(Sale.id >= 0))
                await session.execute(text("update sale set id = :n where id >= 0"), {"n": count + 1})

    async def handler(n: int):
        if interferences:
            site.sql(interferences.pop())
        await asyncio.gather(*(increment() for _ in range(3)), return_exceptions=True)

    async with maker_of(site, isolation_level="REPEATABLE READ") as maker:
        assert await sales(site, maker, handler, attempts=1, middleware=[]) == [13]


@on()
async def test_an_update_that_finds_no_row_needs_no_commit(site, maker):
    async def handler(n: int):
        async with maker() as session:
            await session.execute(text("update sale set id = 6 where id = 5"))
            await sell(maker, n)

    assert await sales(site, maker, handler) == [1]


@on("sqlite")
async def test_a_listener_that_would_miss_the_sessions_is_named(site, maker, caplog):
    def set_tenant(*_): ...

    async def handler(n: int): ...

    event.listen(maker.kw["bind"].sync_engine, "checkout", set_tenant)
    await sales(site, maker, handler)
    assert ["set_tenant" in said for said in caplog.messages if "not for each" in said] == [True]


@on("postgres")
async def test_savepoints_do_not_pile_up_in_a_batch(site, maker):
    locks = []

    async def handler(numbers: list[int]):
        for n in numbers:
            await sell(maker, n)
        async with maker() as session:
            sql = "select count(*) from pg_locks where pid = pg_backend_pid() and locktype = 'transactionid'"
            locks.append(await session.scalar(text(sql)))

    assert await sales(site, maker, handler, range(20), batch=Batch(20), middleware=[]) == list(range(20))
    assert set(locks) == {1}


@on("postgres")
async def test_a_further_reading_session_costs_three_round_trips(site):
    class Counting(Proxy):
        async def _pass_on(self, reader, writer, look):
            while data := await reader.read(65536):
                answers.append(data.count(b"Z\0\0\0\5T"))  # ready for a query, in a transaction
                writer.write(data)
            writer.close()

    async def handler(n: int):
        for _ in range(5):
            answers.clear()
            async with maker() as session:
                await session.get(Sale, n)
            round_trips.append(sum(answers))

    answers = []
    round_trips = []
    async with Counting.to_tcp("127.0.0.1", site.server.port) as proxy:
        far = by_way_of(site, site.server.at(proxy.host, proxy.port))
        far.sql = site.sql  # it blocks the proxy's event loop
        async with maker_of(far) as maker:
            await sales(site, maker, handler)
    assert round_trips[-4:] == [3, 3, 3, 3]


@on("postgres", "mysql")
async def test_a_reading_session_keeps_an_earlier_write_on_the_driver(site, maker):
    async def handler(n: int, own: AsyncSession):
        connection = await own.connection()
        async with maker() as session:
            await session.get(Sale, n)
        await connection.run_sync(lambda plain: plain.connection.cursor().execute("insert into sale values (1)"))
        async with maker() as session:
            await session.get(Sale, n)

    assert await sales(site, maker, handler) == [1]


@on("postgres")
async def test_a_failed_read_and_a_cancelled_one_harm_no_other_session(site, maker):
    async def handler(n: int):
        await sell(maker, 1)
        async with maker() as session:
            with suppress(DBAPIError):
                await session.execute(text("select 1 / 0"))
            await sell(maker, 2)
        async with maker() as session:
            await session.execute(text("select pg_sleep(0)"))
            with suppress(TimeoutError):
                async with asyncio.timeout(0.05):
                    await session.execute(text(site.slow))
        await sell(maker, 3)

    assert await sales(site, maker, handler) == [1, 2, 3]


async def _commit_after_error(maker, own):
    async with maker.begin() as session:
        await session.execute(INSERT, {"n": 1})
        with suppress(IntegrityError):
            await session.execute(INSERT, {"n": 1})


async def _undo_another_session(maker, own):
    async with maker() as session:
        await session.execute(INSERT, {"n": 1})
        await sell(maker, 2)


async def _undo_the_parameter(maker, own):
    async with maker() as session:
        await session.execute(INSERT, {"n": 1})
        await own.execute(INSERT, {"n": 2})


async def _undo_the_driver(maker, own):
    driver = current_connection()
    async with maker() as session:
        await session.execute(INSERT, {"n": 1})
        await driver.execute("insert into sale values (2)")


async def _undo_a_copy(maker, own):
    async with maker() as session:
        raw = await (await session.connection()).get_raw_connection()
        await raw.driver_connection.copy_records_to_table("sale", records=[(1,)])


async def _undo_by_the_parameter(maker, own):
    savepoint = await own.begin_nested()
    await sell(maker, 1)
    await savepoint.rollback()


async def _update(maker):
    async with maker.begin() as session:
        await session.execute(text(UPDATE))


async def _overtake_the_parameter(maker, own):
    await own.execute(text(LOCK))
    await asyncio.gather(_update(maker))
    await own.execute(text(UPDATE))


async def _overtake_a_lock_of_another_session(maker, own):
    async with maker.begin() as session:
        await session.execute(text(LOCK))
        await asyncio.gather(_update(maker))
        await _update(maker)


async def _undo_what_a_trigger_may_have_written(maker, own):
    async with maker() as session:
        await session.execute(INSERT, {"n": 1})
        async with maker.begin() as inner:
            await inner.execute(text("delete from sale where id = 5"))


async def _leave_open(maker, own):
    await maker().execute(INSERT, {"n": 1})


async def _ask_for_serializable(maker, own):
    await sell(maker, 1)
    await maker().connection(execution_options={"isolation_level": "SERIALIZABLE"})


async def _write_during_a_stream(maker, own):
    async with maker() as session:
        rows = await session.stream(select(Sale))
        try:
            await sell(maker, 1)
        finally:
            await rows.close()


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("site", "work", "said"),
    [
        ("postgres", _commit_after_error, "went on without a rollback"),
        ("sqlite", _undo_another_session, "the work of another session"),
        ("sqlite", _undo_the_parameter, "the work of another session"),
        ("sqlite", _undo_the_driver, "would also undo"),
        ("postgres", _undo_the_driver, "the driver's own connection"),
        ("postgres", _undo_a_copy, "the driver's own connection"),
        ("sqlite", _undo_by_the_parameter, "has undone the writes of a joined session"),
        ("postgres", _overtake_the_parameter, "an update could be lost"),
        ("postgres", _overtake_a_lock_of_another_session, "an update could be lost"),
        ("sqlite", _undo_what_a_trigger_may_have_written, "the work of another session"),
        ("sqlite", _leave_open, "still open when its handler ended"),
        ("postgres", _ask_for_serializable, "isolation_level='SERIALIZABLE'"),
        ("mysql", _write_during_a_stream, "streams its rows"),
    ],
    indirect=["site"],
)
async def test_the_attempt_fails_although_the_handler_catches_everything(site, maker, work, said, caplog):
    async def handler(n: int, own: AsyncSession):
        with suppress(Exception):
            await work(maker, own)

    assert said in await refusal(site, maker, handler, caplog)


@pytest.mark.sampled
@on("sqlite", "postgres")
@pytest.mark.parametrize("commit", [None, SharedCommit(2, 600)], ids=["alone", "shared"])
async def test_a_task_that_outlives_its_handler_is_refused(site, maker, commit):
    go = asyncio.Event()
    tasks = []

    async def later():
        await go.wait()
        await sell(maker, 9)

    async def handler(n: int):
        if tasks:
            go.set()
            await asyncio.wait(tasks)
        else:
            tasks.append(asyncio.create_task(later()))
        await sell(maker, n)

    assert await sales(site, maker, handler, [1, 2], commit=commit, middleware=[], workers=1) == [1, 2]
    with pytest.raises(BrokerRefused, match="a handler that has ended"):
        await tasks[0]


@on()
async def test_an_audit_row_commits_apart(site, maker, caplog):
    async def handler(n: int):
        await sell(maker, 1)
        with outside_transaction():
            await sell(maker, 2)
        raise LookupError

    await site.handled(app_of(site, maker, handler, attempts=1), [1])
    assert site.sales() == ([] if site.name == "sqlite" else [2])
    assert ("nothing can commit apart" in caplog.text) == (site.name == "sqlite")
    assert "If you mean it" not in caplog.text


@on("sqlite")
async def test_commit_listeners_wait_for_the_real_commit(site, maker):
    class Collecting(Session): ...

    told = []
    maker.configure(sync_session_class=Collecting)
    event.listen(
        Collecting, "transient_to_pending", lambda session, new: session.info.setdefault("new", []).append(new)
    )
    event.listen(Collecting, "after_rollback", lambda session: session.info.get("new", []).clear())

    @event.listens_for(Collecting, "after_commit")
    def tell(session):
        told.extend((sale.id, site.sales()) for sale in session.info.pop("new", []))

    async def handler(n: int):
        async with maker() as session:
            for number, end in enumerate([session.commit, session.commit, session.rollback, session.commit]):
                session.add(Sale(id=number))
                await session.flush()
                await end()

    assert await sales(site, maker, handler, delay_listeners=True) == [0, 1, 3]
    assert told == [(number, [0, 1, 3]) for number in (0, 1, 3)]


@pytest.mark.parametrize(
    ("sql", "effect"),
    [
        ("-- insert\n(SELECT 'delete from x', updated FROM sale)", Effect.READ),
        ("select * from sale for no key update skip locked", Effect.LOCK),
        ("select set_config('tenant', '1', true)", Effect.STATE),
        ("with gone as (delete from sale returning id) select * from gone", Effect.WRITE),
        ("select 1; update sale set id = 2", Effect.WRITE),
        ("do $$ begin perform 1; end $$", Effect.UNKNOWN),
    ],
)
def test_the_effect_of_a_statement(sql, effect):
    assert parse_statement(sql).effect is effect

"""What only a `SyncTestApp` does. `test_sync_testapp_alike` has what it shares with a `TestApp`."""

import asyncio
import signal
import sqlite3
import threading
import time
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from contextvars import ContextVar
from pathlib import Path
from typing import Annotated, Any

import anyio.from_thread
import flask
import pytest
from asgiref.sync import async_to_sync, sync_to_async
from fast_depends import Depends
from fastapi import FastAPI
from sqlalchemy import Connection, create_engine, event, text
from sqlalchemy.orm import Session, scoped_session, sessionmaker

from streamfw import App, Backoff, Batch, Message, SyncPublisher, every, subscriber
from streamfw.errors import NotRunning, ReplyTimeout, Unsupported
from streamfw.integrations import asgi
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs
from streamfw.orm.sqlalchemy import Sessions
from streamfw.testing import NotSettled, SyncTestApp

HOUR = 3600.0
tenant: ContextVar[str] = ContextVar("tenant", default="nobody")
calls: list[tuple[object, threading.Thread]] = []


def note(what: object) -> None:
    calls.append((what, threading.current_thread()))


def noted() -> list[object]:
    """Return what was noted, all of which must have happened in this thread."""
    assert {thread for _, thread in calls} <= {threading.current_thread()}
    return [what for what, _ in calls]


@pytest.fixture(autouse=True)
def _nothing_is_left() -> Iterator[None]:
    calls.clear()
    yield
    assert "SyncTestApp" not in [one.name for one in threading.enumerate()]


def running(work: Callable[[int], object], **options: Any) -> App:
    @subscriber("orders", **options)
    def ship(number: int) -> None:
        work(number)

    return App(ship)


@subscriber("sums", run_in="process")
def add(numbers: list[int]) -> None:
    note(sum(numbers))


# ------------------------------------------------------------------ where and when handlers run


def test_blocking_code_runs_in_the_tests_thread_with_the_handlers_context() -> None:
    async def of_tenant(message: Message, call_next: Callable[[Message], Any]) -> object:
        token = tenant.set("acme")
        try:
            return await call_next(message)
        finally:
            tenant.reset(token)

    async def looked_up() -> None:
        await sync_to_async(note)(f"async provider of {tenant.get()}")

    @subscriber("orders", workers=4)
    def ship(number: int, receipts: Annotated[SyncPublisher[int], "receipts"], _: None = Depends(looked_up)) -> None:
        note(f"ship of {tenant.get()}")
        receipts.publish(number)
        assert anyio.from_thread.run_sync(threading.current_thread) is not threading.current_thread()
        anyio.from_thread.check_cancelled()
        async_to_sync(sync_to_async(note))("there and back")

    @subscriber("receipts", publishes="sums")
    async def archive(number: int, _: None = Depends(lambda: note("blocking provider"))) -> list[int]:
        await sync_to_async(note)("archive")
        return [number, number]

    with SyncTestApp(App(ship, archive, add, middleware=[of_tenant])) as tb:
        tb.publish("orders", 21)
        tb.settle()
    assert set(noted()) == {
        "async provider of acme",
        "ship of acme",
        "there and back",
        "blocking provider",
        "archive",
        42,
    }
    assert tenant.get() == "nobody"


def test_a_lifespan_and_publish_middleware_may_need_the_tests_thread() -> None:
    async def lifespan() -> AsyncIterator[None]:
        await sync_to_async(note)("begin")
        yield
        await sync_to_async(note)("end")

    async def stamp(message: Any, call_next: Callable[[Any], Any]) -> None:
        await sync_to_async(note)("stamp")
        await call_next(message)

    app = App(add, lifespan=lifespan, publish_middleware=[stamp])
    with SyncTestApp(app) as tb:
        tb.publish("sums", [])
        SyncApp(app).publish("sums", [])
    assert noted() == ["begin", "stamp", "stamp", "end"]


def test_messages_wait_at_the_broker_until_the_test_asks_for_handlers() -> None:
    app = running(note)
    with SyncTestApp(app) as tb:
        for _ in range(2):  # also after a fetch has begun
            calls.clear()
            first, *_ = [tb.publish("orders", priority, priority=priority) for priority in (4, 3, 1, 2)]
            assert SyncApp(app).cancel("orders", message_id=first) and not calls
            tb.settle()
            assert noted() == [1, 2, 3]
        tb.publish("orders", 5)
    assert len(tb.received("orders")) == 6


def test_a_batch_gets_all_that_waits_and_a_schedule_follows_advance() -> None:
    @subscriber("orders", batch=Batch(3, wait=HOUR))
    def ship(numbers: list[int]) -> None:
        note(numbers)

    @every(hours=1)
    def tidy() -> None:
        note("tidy")

    with SyncTestApp(App(ship, tidy)) as tb:
        for number in range(4):
            tb.publish("orders", number)
        tb.settle()
        assert noted() == [[0, 1, 2], [3]]
        calls.clear()
        tb.advance(3 * HOUR)
        assert noted() == ["tidy"] * 3


@pytest.mark.slow
def test_a_wait_for_a_reply_or_a_result_runs_handlers() -> None:
    @subscriber("doubles")
    def double(number: int) -> int:
        note(number)
        return 2 * number

    def ask(number: int) -> None:
        assert events.request("doubles", number, int) == 2 * number
        assert events.jobs.result(events.publish("doubles", number), int) == 2 * number

    @subscriber("orders")
    def ship(number: int) -> None:
        ask(number)

    app = App(double, ship, components=[Jobs("doubles")])
    events = SyncApp(app)
    with SyncTestApp(app) as tb:
        ask(1)
        tb.publish("orders", 2)
        tb.settle()
        tb.publish("orders", 3, delay=HOUR)
        tb.advance(HOUR)
        tb.assert_acked(ship, times=2)
        with ThreadPoolExecutor() as pool, pytest.raises(ReplyTimeout, match="only while the test's own thread waits"):
            pool.submit(events.request, "doubles", 4, int, timeout=0.05).result()
        assert noted() == [1, 1, 2, 2, 3, 3]


@pytest.mark.filterwarnings("ignore:Using `httpx` with `starlette.testclient`")
def test_an_endpoint_under_starlettes_client_publishes_to_the_test_app() -> None:
    from starlette.testclient import TestClient  # the import warns

    app = running(note)
    web = FastAPI(lifespan=asgi.lifespan(app))

    @web.post("/orders")
    async def order() -> str:
        return await app.publish("orders", 1)

    with SyncTestApp(app) as tb, TestClient(web) as client:
        client.post("/orders")
        tb.settle()
    assert noted() == [1]


def test_two_apps_may_run_in_one_test() -> None:
    with SyncTestApp(running(note)) as outer, SyncTestApp(running(lambda one: outer.publish("orders", one))) as inner:
        inner.publish("orders", 1)
        inner.settle()
        assert not calls
        outer.settle()
    assert noted() == [1]


def test_live_handlers_wait_for_settle_too(tmp_path: Path) -> None:
    @subscriber("orders", transactional=True, workers=2)
    def ship(number: int, session: Session) -> None:
        note(session.execute(text("insert into shipped values (:number)"), {"number": number}).rowcount)

    path = tmp_path / "shop.db"
    with closing(sqlite3.connect(path, isolation_level=None)) as own:
        own.execute("create table shipped (number)")
        with SyncTestApp(App(ship, name="default", broker=f"sqlite:///{path}"), live=True) as tb:
            tb.publish("orders", 1)
            for number, end in ((2, "commit"), (3, "rollback")):
                own.execute("begin")
                tb.publish("orders", number, using=own)
                own.execute(end)
            assert not calls
            tb.settle()
        assert sorted(own.execute("select * from shipped")) == [(1,), (2,)] and noted() == [1, 1]


# ------------------------------------------------------------------ time


def test_a_slow_handler_uses_up_neither_the_timeout_of_settle_nor_virtual_time(monkeypatch: pytest.MonkeyPatch) -> None:
    def pause(number: int) -> None:
        time.sleep(0.05)  # the loop is to wait for this call by then
        now = time.clock_gettime
        monkeypatch.setattr(time, "clock_gettime", lambda clock: now(clock) + 60)
        note(number)

    with SyncTestApp(running(pause)) as tb:
        tb.publish("orders", 1)
        tb.publish("orders", 2, delay=HOUR)
        tb.publish("orders", 3, delay=2 * HOUR)
        tb.settle()
        tb.advance(HOUR)
    assert noted() == [1, 2]


def test_handlers_that_never_stop_publishing_are_not_settled() -> None:
    with SyncTestApp(running(lambda number: tb.publish("orders", number))) as tb:
        tb.publish("orders", 1)
        with pytest.raises(NotSettled, match="ship"):
            tb.settle(timeout=0.05)


def test_a_handler_that_exceeds_its_timeout_fails_in_settle_and_in_advance() -> None:
    with SyncTestApp(running(lambda _: time.sleep(0.2), timeout=0.02, attempts=2, backoff=Backoff(first=300))) as tb:
        tb.publish("orders", 1)
        for wait in (tb.settle, lambda: tb.advance(HOUR)):
            with pytest.raises(TimeoutError, match="ran longer"):
                wait()
        tb.assert_dead_lettered("orders", times=1)


def test_the_loop_goes_on_while_a_library_freezes_time(monkeypatch: pytest.MonkeyPatch) -> None:
    with SyncTestApp(running(lambda _: anyio.from_thread.run(asyncio.sleep, 0.01))) as tb, monkeypatch.context() as now:
        now.setattr(time, "monotonic", lambda: 1e9)
        now.setattr(time, "time", lambda: 1e9)
        tb.publish("orders", 1)
        tb.settle()
        tb.assert_acked("orders", times=1)


# ------------------------------------------------------------------ errors


class Bare(BaseException):
    pass


@pytest.mark.parametrize("kind", [AssertionError, Bare, pytest.fail.Exception, KeyboardInterrupt, SystemExit])
def test_whatever_a_handler_raises_is_raised_once(kind: type[BaseException]) -> None:
    def fail(number: int) -> None:
        raise kind(f"order {number}")

    with SyncTestApp(running(fail, attempts=1)) as tb:
        tb.publish("orders", 1)
        with pytest.raises(kind, match="order 1") as raised:
            tb.settle()
    assert raised.traceback[-1].name == "fail"


def test_ctrl_c_ends_a_wait_for_the_loop() -> None:
    @subscriber("orders")
    async def ship(number: int) -> None:
        signal.pthread_kill(thread, signal.SIGINT)
        await asyncio.sleep(HOUR)

    thread = threading.get_ident()
    with pytest.raises(KeyboardInterrupt), SyncTestApp(App(ship), timeout=HOUR) as tb:  # noqa: PT012 - through both
        tb.publish("orders", 1)
        tb.settle()


def test_misuse_is_explained() -> None:
    async def in_loop() -> None:
        with SyncTestApp(App()):
            pass

    with pytest.raises(Unsupported, match="async with TestApp"):
        asyncio.run(in_loop())
    with pytest.raises(TypeError, match="pass your app"):
        SyncTestApp()
    tb = SyncTestApp(running(lambda _: tb.settle(), attempts=1))
    with pytest.raises(NotRunning, match="not entered"):
        tb.settle()
    with tb, ThreadPoolExecutor() as pool:
        pool.submit(tb.publish, "orders", 1).result()
        with pytest.raises(Unsupported, match="the thread that has entered"):
            pool.submit(tb.settle).result()
        with pytest.raises(Unsupported, match="in a handler"):
            tb.settle()
        with pytest.raises(NotRunning, match="runs already"), SyncTestApp(tb.app):
            pass
    with pytest.raises(NotRunning, match="was left"):
        tb.settle()


# ------------------------------------------------------------------ the test's transaction


@pytest.fixture
def connection() -> Iterator[Connection]:
    """A database in memory, which only this thread may use, with an open transaction."""
    engine = create_engine("sqlite://", connect_args={"isolation_level": None})
    event.listen(engine, "begin", lambda connection: connection.exec_driver_sql("begin"))
    with engine.connect() as connection:
        connection.execute(text("create table shipped (number)"))
        yield connection
        connection.rollback()
        assert not connection.scalar(text("select count(*) from sqlite_master")), "something was committed"
    engine.dispose()


def insert(session: Session, number: int) -> None:
    session.execute(text("insert into shipped values (:number)"), {"number": number})
    session.commit()


def shipped(connection: Connection) -> list[int]:
    return sorted(connection.scalars(text("select * from shipped")))


def test_a_handler_shares_the_transaction_of_a_flask_test(connection: Connection) -> None:
    session = scoped_session(sessionmaker(bind=connection, join_transaction_mode="create_savepoint"))
    web, events = flask.Flask("shop"), SyncApp(App(broker="postgres://127.0.0.1:1/never"))

    @web.post("/orders")
    def order() -> str:
        insert(session(), 1)
        return events.publish("orders", 1, using=session)

    def ship(number: int) -> None:
        insert(session(), number + session.scalar(text("select sum(number) from shipped")))

    with SyncTestApp(running(ship)) as tb:
        assert web.test_client().post("/orders").status_code == 200
        tb.settle()
    session.remove()
    assert shipped(connection) == [1, 2]


@pytest.mark.parametrize("given", ["sessionmaker", "transaction"])
def test_a_transactional_handler_gets_a_savepoint(connection: Connection, given: str) -> None:
    @subscriber("orders", transactional=True, workers=4, attempts=1)
    def ship(number: int, session: Session, receipts: Annotated[SyncPublisher[int], "receipts"]) -> None:
        insert(session, number)
        receipts.publish(number)
        assert number != 2

    @contextmanager
    def savepoint() -> Iterator[Session]:
        with connection.begin_nested() as nested, Session(connection, join_transaction_mode="rollback_only") as session:
            yield session
            assert nested.is_active

    if given == "sessionmaker":
        tb = SyncTestApp(App(ship, components=[Sessions(sessionmaker(bind=connection))]))
    else:
        tb = SyncTestApp(App(ship), transaction=savepoint)
    with tb, tb.expect(AssertionError, match="2"):
        for number in (1, 2, 3):
            tb.publish("orders", number)
        tb.settle()
    assert shipped(connection) == sorted(one.value for one in tb.published("receipts")) == [1, 3]

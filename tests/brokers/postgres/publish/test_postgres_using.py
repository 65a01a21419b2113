"""Publishing in the caller's own transaction: asyncpg, SQLAlchemy and psycopg, with and without a running app."""

import asyncio
import gc
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from types import FrameType
from typing import Any

import asyncpg
import psycopg
import pytest
from sqlalchemy import create_engine, event
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from streamfw import App, Message, NextPublish, Outgoing, Publisher, SyncPublisher, subscriber
from streamfw.errors import Rejected, Unsupported
from streamfw.outbox import Outbox
from tests.helpers import eventually
from tests.services.postgres import Postgres

Use = Callable[[Any, bool], Awaitable[None]]


@pytest.fixture
def url(migrated: None, database: Postgres) -> str:
    return database.over_tcp().dsn


class RolledBack(Exception):
    pass


@asynccontextmanager
async def of_asyncpg(url: str) -> AsyncIterator[asyncpg.Connection]:
    connection = await asyncpg.connect(url)
    try:
        async with connection.transaction():
            yield connection
    finally:
        await connection.close()


@asynccontextmanager
async def of_pool(url: str) -> AsyncIterator[Any]:
    async with asyncpg.create_pool(url, min_size=1) as pool, pool.acquire() as connection, connection.transaction():
        yield connection


@asynccontextmanager
async def of_psycopg(url: str) -> AsyncIterator[Any]:
    async with await psycopg.AsyncConnection.connect(url) as connection:
        yield connection


@asynccontextmanager
async def of_session(url: str, driver: str = "asyncpg") -> AsyncIterator[Any]:
    engine = create_async_engine(url.replace("postgresql://", f"postgresql+{driver}://"))
    try:
        async with AsyncSession(engine) as session, session.begin():
            yield session
    finally:
        await engine.dispose()


@asynccontextmanager
async def of_psycopg_session(url: str) -> AsyncIterator[Any]:
    async with of_session(url, "psycopg") as session:
        yield session


@asynccontextmanager
async def of_core(url: str) -> AsyncIterator[Any]:
    engine = create_async_engine(url.replace("postgresql://", "postgresql+asyncpg://"))
    try:
        async with engine.begin() as connection:
            yield connection
    finally:
        await engine.dispose()


@pytest.mark.slow
@pytest.mark.parametrize("opened", [of_asyncpg, of_pool, of_psycopg, of_session, of_psycopg_session, of_core])
async def test_it_is_published_with_the_commit_or_never(url: str, opened: Any) -> None:
    """By an app that never runs; with the codec, key, headers and publish middleware of the app."""

    async def stamp(message: Outgoing, call_next: NextPublish) -> None:
        message.headers = message.headers.merged({"tenant": "é"})
        await call_next(message)

    writer = App(broker=url, publish_middleware=[stamp])
    with suppress(RolledBack):
        async with opened(url) as connection:
            await writer.publish("orders", 1, using=connection)
            raise RolledBack
    async with opened(url) as connection:
        identity = await writer.publish("orders", {"id": 2}, key="k", headers={"raw": b"\xff"}, using=connection)
        await writer.publish("orders", {"id": 3}, using=connection)
    received: list[Message] = []

    @subscriber("orders")
    async def ship(message: Message) -> None:
        received.append(message)

    async with App(ship, name="default", broker=url).running():
        await eventually(lambda: len(received) == 2)
    first = received[0]
    assert (first.body, first.key, first.message_id) == (b'{"id":2}', "k", identity)
    assert (first.headers["tenant"], first.headers.raw("raw")) == ("é", b"\xff")


async def test_a_refused_message_leaves_the_transaction_usable(url: str) -> None:
    writer = App(broker=url)
    async with of_asyncpg(url) as connection:
        with pytest.raises(Rejected, match="NUL"):
            await writer.publish("orders", 1, key="a\0b", using=connection)
        await writer.publish("orders", 2, using=connection)


async def test_a_connection_without_a_transaction_is_refused(url: str) -> None:
    writer = App(broker=url)
    connection = await asyncpg.connect(url)
    try:
        with pytest.raises(ValueError, match="no transaction is open"):
            await writer.publish("orders", 1, using=connection)
    finally:
        await connection.close()
    async with await psycopg.AsyncConnection.connect(url, autocommit=True) as other:
        with pytest.raises(ValueError, match="no transaction is open"):
            await writer.publish("orders", 1, using=other)
    with pytest.raises(Unsupported, match="a connection of asyncpg, psycopg 3, psycopg2 or Django"):
        await writer.publish("orders", 1, using=object())
    with pytest.raises(Unsupported, match=r"memory:// cannot publish in a transaction"):
        await App(broker="memory://").publish("orders", 1, using=object())
    async with App(broker=url).running() as app:
        with pytest.raises(TypeError, match="a request cannot wait for a commit"):
            await app.request("orders", 1, int, using=object())


def test_without_an_event_loop(url: str) -> None:
    """In a script, or in a view of Flask or Django."""
    orders = Publisher[int]("orders")
    App(broker=url, publishers=[orders]).build()
    publisher = SyncPublisher(orders)
    with psycopg.connect(url) as connection:
        publisher.publish(1, using=connection)
        connection.rollback()
        publisher.publish(2, using=connection)
    engine = create_engine(url.replace("postgresql://", "postgresql+psycopg://"))
    with Session(engine) as session, session.begin():
        publisher.publish(3, using=session)
    engine.dispose()
    received: list[int] = []

    @subscriber("orders")
    async def ship(number: int) -> None:
        received.append(number)

    async def receive() -> None:
        async with App(ship, name="default", broker=url).running():
            await eventually(lambda: len(received) == 2)

    asyncio.run(receive())
    assert received == [2, 3]


async def test_to_another_broker_through_the_outbox(url: str) -> None:
    """The writer does not run. Another app with the same outbox sends the message on."""
    seen: list[int] = []

    @subscriber("sold", broker="events")
    async def ship(number: int) -> None:
        seen.append(number)

    brokers = {"default": url, "events": "memory://events-of-using"}
    writer = App(brokers=brokers, outbox=Outbox(relay=False))
    connection = await asyncpg.connect(url)
    try:
        with suppress(RolledBack):
            async with connection.transaction():
                await writer.publish("sold", 1, broker="events", using=connection)
                raise RolledBack
        async with connection.transaction():
            await writer.publish("sold", 2, broker="events", using=connection)
    finally:
        await connection.close()
    async with App(ship, brokers=brokers, outbox="default").running():
        await eventually(lambda: seen == [2])
        await asyncio.sleep(0.1)
        assert seen == [2]


async def test_a_message_for_the_outbox_costs_one_statement_without_rows_and_few_calls(url, monkeypatch):
    for module in ("django.conf", "django.db"):  # another test may have imported them
        monkeypatch.delitem(sys.modules, module, raising=False)
    app = App(brokers={"default": url, "events": "memory://"}, outbox=Outbox(relay=False))
    calls: list[str] = []
    statements: list[str] = []

    def note(frame: FrameType, event: str, argument: object) -> None:
        if event == "call" and frame.f_globals.get("__name__", "").startswith("streamfw"):
            calls.append(frame.f_code.co_qualname)

    async with of_pool(url) as connection:
        await app.publish("sold", 1, broker="events", using=connection)  # it registers the queue
        with connection.query_logger(lambda logged: statements.append(logged.query)):
            gc.disable()  # the finalizers of earlier tests' objects would count as calls
            sys.setprofile(note)
            try:
                await app.publish("sold", 2, broker="events", using=connection)
            finally:
                sys.setprofile(None)
                gc.enable()
        assert await connection.fetchval("select count(*) from streamfw.message") == 2
    assert len(statements) == 1 and "returning" not in statements[0]
    assert len(set(calls)) <= 30, " ".join(dict.fromkeys(calls))


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
@pytest.mark.parametrize("hosts", ["host={0}:{1}&host={0}:{1}", "host={0},{0}&port={1},{1}"])
async def test_an_engine_with_several_hosts_costs_one_statement(url, database, driver, hosts):
    server = database.over_tcp()
    login = f"postgresql+{driver}://{server.user}:{server.password}@"
    query = hosts.format(server.host, server.port)
    engine = create_async_engine(f"{login}/{server.database}?{query}")
    other = create_async_engine(f"{login}/postgres?{query}")
    statements = []
    event.listen(engine.sync_engine, "before_cursor_execute", lambda *given: statements.append(given[2]))
    app = App(broker=url)
    try:
        for number in range(3):  # the first one registers the queue
            statements.clear()
            async with AsyncSession(engine) as session, session.begin():
                await app.publish("orders", number, using=session)
        assert len(statements) == 1
        async with other.begin() as connection:
            with pytest.raises(ValueError, match="is in another database"):
                await app.publish("orders", 3, using=connection)
    finally:
        await engine.dispose()
        await other.dispose()

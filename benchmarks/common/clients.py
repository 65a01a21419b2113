"""The libraries through which a shop writes its rows. All sides of a comparison get the same one."""

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import partial
from inspect import unwrap
from typing import Any, TypeAlias
from unittest.mock import patch

import asyncpg
from sqlalchemy import Dialect, Engine, Pool
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from .marks import WORKERS
from .orders import Order

ASYNCPG, ORM = "asyncpg", "SQLAlchemy"
type Db = asyncpg.Connection | AsyncSession
Sell: TypeAlias = Callable[[Order], Awaitable[None]]
Write: TypeAlias = Callable[[Db, Order], Awaitable[None]]


class _Row(DeclarativeBase):
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)


class _Sale(_Row):
    __tablename__ = "sale"
    item: Mapped[str]


class _Shipment(_Row):
    __tablename__ = "shipment"
    customer: Mapped[str]


@asynccontextmanager
async def engine_at(dsn: str) -> AsyncIterator[AsyncEngine]:
    """Yield an engine on asyncpg."""
    url = f"postgresql+asyncpg://{dsn.partition('://')[2]}"  # faststream-outbox listens by this URL
    connect = partial(asyncpg.connect, dsn)
    engine = create_async_engine(url, async_creator=connect, pool_size=WORKERS + 2, max_overflow=0)
    try:
        yield engine
    finally:
        await engine.dispose()


@asynccontextmanager
async def sessions_at(dsn: str) -> AsyncIterator[async_sessionmaker[AsyncSession]]:
    """Yield a maker of sessions, with an engine of its own."""
    async with engine_at(dsn) as engine:
        yield async_sessionmaker(engine, expire_on_commit=False)


@asynccontextmanager
async def seller(client: str, dsn: str, publish: Write) -> AsyncIterator[Sell]:
    """Yield a function that inserts an order and calls `publish`, in one transaction."""

    async def sell_in_session(order: Order) -> None:
        async with maker.begin() as session:
            session.add(_Sale(id=order.id, item=order.item))
            await publish(session, order)

    async def sell(order: Order) -> None:
        async with pool.acquire() as db, db.transaction():
            await db.execute("insert into sale values ($1, $2)", order.id, order.item)
            await publish(db, order)  # type: ignore[arg-type, unused-ignore]

    async def keep(_: object) -> None:
        """The pool's own reset is another round trip."""

    if client == ORM:
        async with sessions_at(dsn) as maker:
            yield sell_in_session
    else:
        async with asyncpg.create_pool(dsn, min_size=WORKERS, max_size=WORKERS, reset=keep) as pool:
            yield sell


async def add_shipment(db: Db, order: Order) -> None:
    """Write the row of a handler."""
    if isinstance(db, AsyncSession):
        db.add(_Shipment(id=order.id, customer=order.customer))
    else:
        await write(db, "insert into shipment values ($1, $2)", order.id, order.customer)


async def write(db: Db, sql: str, *values: object) -> int:
    """Run a statement in the cheapest way that the library has, and return the number of its rows."""
    if isinstance(db, AsyncSession):
        connection = await db.connection()
        return (await connection.exec_driver_sql(sql, values)).rowcount
    return int((await db.execute(sql, *values)).rpartition(" ")[2])


@contextmanager
def without_our_hooks() -> Iterator[None]:
    """Take streamfw's hooks off SQLAlchemy's classes. Otherwise the other sides would pay for an earlier app."""
    dispatchers: list[Any] = [Engine.dispatch, Dialect.dispatch, Pool.dispatch, Session.dispatch]
    with ExitStack() as restoring:
        for dispatcher in dispatchers:
            for name in dispatcher._event_names:
                for listeners in getattr(dispatcher, name)._clslevel.values():
                    restoring.callback(listeners.extend, list(listeners))
                    listeners.clear()
        for owner in (Engine, Dialect):
            restoring.enter_context(patch.object(owner, "_has_events", False))
        for name in ("connect", "raw_connection"):
            restoring.enter_context(patch.object(Engine, name, unwrap(getattr(Engine, name))))
        yield

"""The row that a handler writes exactly once."""

from functools import partial

import asyncpg
from sqlalchemy import create_engine, make_url
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from .work import TRANSACTIONS

TABLE = "create table sale (id integer primary key, customer text not null)"


class _Row(DeclarativeBase):
    pass


class Sale(_Row):
    __tablename__ = "sale"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    customer: Mapped[str]


def session_maker(url: str) -> async_sessionmaker[AsyncSession]:
    """Return the sessions of a peer's handlers."""
    connect = partial(asyncpg.connect, url)
    engine = create_async_engine("postgresql+asyncpg://", async_creator=connect, pool_size=TRANSACTIONS)
    return async_sessionmaker(engine, expire_on_commit=False)


def blocking_session_maker(url: str) -> sessionmaker[Session]:
    """Return the sessions of a peer's handlers in threads."""
    engine = create_engine(make_url(url).set(drivername="postgresql+psycopg"), pool_size=TRANSACTIONS)
    return sessionmaker(engine, expire_on_commit=False)

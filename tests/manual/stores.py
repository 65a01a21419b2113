"""The three databases, for examples that must run on each."""

from contextlib import asynccontextmanager

from sqlalchemy import make_url
from sqlalchemy.ext.asyncio import create_async_engine

STORES = ["sqlite", "postgres", "mysql"]
DRIVERS = {"sqlite": "sqlite+aiosqlite", "postgresql": "postgresql+asyncpg", "mysql": "mysql+asyncmy"}


def url_of(request, store):
    if store == "postgres":
        return request.getfixturevalue("database").dsn
    if store == "mysql":
        return request.getfixturevalue("mysql").url
    return "sqlite:///shop.db"


@asynccontextmanager
async def engine_of(url):
    parsed = make_url(url)
    engine = create_async_engine(parsed.set(drivername=DRIVERS[parsed.drivername]))
    try:
        yield engine
    finally:
        await engine.dispose()

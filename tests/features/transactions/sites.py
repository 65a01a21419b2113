"""A database of each kind, and handlers that use it with each kind of access."""

import asyncio
import copy
import sqlite3
from contextlib import asynccontextmanager, closing
from typing import Annotated

import psycopg
from django.db import connections, transaction
from sqlalchemy import URL, create_engine, text
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, sessionmaker

from streamfw import App, Backoff, Publisher, SyncPublisher, UnitConnection, subscriber
from streamfw.orm.django import Database
from streamfw.orm.sqlalchemy import Sessions
from streamfw.unit_of_work import after_commit
from tests.helpers import worked_off
from tests.services.django import alias_of

KINDS = ["raw", "async session", "session", "django"]
AT_ONCE = Backoff(first=0.001, max=0.001)
_DRIVERS = {
    "postgresql": ("asyncpg", "psycopg"),
    "sqlite": ("aiosqlite", "pysqlite"),
    "mysql": ("asyncmy", "pymysql"),
}
_SLOW = {
    "postgresql": "select pg_sleep(600)",
    "sqlite": "with recursive n (x) as (select 1 union all select x from n) select count(*) from n",
    "mysql": "select sleep(600)",
}


class Base(DeclarativeBase): ...


class Sale(Base):
    __tablename__ = "sale"
    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)


class Site:
    """A database with the table `sale`, which has the row -1."""

    def __init__(self, name, server):
        self.name, self.server, self.slow = name, server, _SLOW[name]
        self.url = f"sqlite:///{server}" if name == "sqlite" else server.url if name == "mysql" else server.dsn
        self.sql("create table sale (id integer primary key)")
        self.sql("insert into sale values (-1)")

    def sql(self, statement):
        if self.name == "mysql":
            return self.server.sql(statement)
        opened = (
            sqlite3.connect(self.server, isolation_level=None, timeout=60)
            if self.name == "sqlite"
            else psycopg.connect(self.url, autocommit=True)
        )
        with closing(opened) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else []

    def with_options(self, **options):
        if self.name != "sqlite":
            options = {"poll": 0.05, **options}
        query = "&".join(f"{name}={value}" for name, value in options.items())
        return f"{self.url}{'&' if '?' in self.url else '?'}{query}" if query else self.url

    def engine_url(self, blocking):
        name, server = f"{self.name}+{_DRIVERS[self.name][blocking]}", self.server
        if self.name == "sqlite":
            return URL.create(name, database=str(server))
        return URL.create(name, server.user, server.password, server.host, server.port, server.database)

    def sales(self):
        return sorted(row[0] for row in self.sql("select id from sale where id >= 0"))

    def waiting(self, queue):
        prefix = "streamfw." if self.name == "postgresql" else "streamfw_"
        rows = self.sql(
            f"select body from {prefix}message m join {prefix}consumer c on c.id = consumer where queue = '{queue}'"
        )
        return sorted(int(bytes(row[0])) for row in rows)

    async def handled(self, app, numbers):
        async with App(broker=self.with_options()).running() as loading:
            await loading.publish_many("orders", numbers)
        async with app.running():
            await worked_off(lambda: asyncio.to_thread(lambda: len(self.waiting("orders"))))

    @asynccontextmanager
    async def subscriber(
        self, kind, work, own_engine=True, engine_options=None, source="orders", driver=None, **options
    ):
        """Yield a subscriber that calls ``await work(n, access)``, and the components that it needs."""
        alias, loop = alias_of(self.url) if kind == "django" else None, asyncio.get_running_loop()

        async def raw(n: int, db: Annotated[object, UnitConnection()], sold: Annotated[Publisher[int], "sold"]):
            return await work(n, _Raw(db, sold, self.name))

        async def async_session(n: int, db: AsyncSession, sold: Annotated[Publisher[int], "sold"]):
            return await work(n, _AsyncSession(db, sold))

        def session(n: int, db: Session, sold: Annotated[SyncPublisher[int], "sold"]):
            return _finished(work(n, _Session(db, sold, loop)))

        def django(n: int, sold: Annotated[SyncPublisher[int], "sold"]):
            return _finished(work(n, _Django(connections[alias], sold, loop)))

        handler = dict(zip(KINDS, (raw, async_session, session, django), strict=True))[kind]
        subscriber(source, **{"transactional": True, "backoff": AT_ONCE, **options})(handler)
        if "session" not in kind or not own_engine:
            yield handler, [Database(alias)] if alias else []
            return
        blocking = kind == "session"
        url = self.engine_url(blocking)
        if driver:
            url = url.set(drivername=f"{self.name}+{driver}")
        engine = (create_engine if blocking else create_async_engine)(url, **engine_options or {})
        try:
            yield handler, [Sessions((sessionmaker if blocking else async_sessionmaker)(engine))]
        finally:
            engine.dispose() if blocking else await engine.dispose()


def _finished(work):
    try:
        work.send(None)
    except StopIteration as end:
        return end.value
    raise AssertionError("a `def` handler has awaited something")


class _Raw:
    is_blocking = False

    def __init__(self, db, sold, name=None):
        self.db, self.sold, self._name, self._savepoints = db, sold, name, 0

    async def execute(self, sql):
        await (self.db.cursor() if self._name == "mysql" else self.db).execute(sql)

    async def write(self, number):
        await self.execute(f"insert into sale values ({number})")

    async def flush(self):
        pass

    async def publish(self, number):
        await self.sold.publish(number)

    async def after_commit(self, step):
        await after_commit(step)

    @asynccontextmanager
    async def savepoint(self):
        if self._name == "postgresql":
            async with self.db.transaction():
                yield
            return
        self._savepoints += 1
        name = f"s{self._savepoints}"
        await self.execute(f"savepoint {name}")
        try:
            yield
        except Exception:
            await self.execute(f"rollback to savepoint {name}")
            raise
        await self.execute(f"release savepoint {name}")

    async def end(self, how):
        await self.execute(how)


class _AsyncSession(_Raw):
    async def execute(self, sql):
        await self.db.execute(text(sql))

    async def write(self, number):
        self.db.add(Sale(id=number))

    async def flush(self):
        await self.db.flush()

    def savepoint(self):
        return self.db.begin_nested()

    async def end(self, how):
        connection = await self.db.connection()
        await (connection.commit() if how == "commit" else self.db.rollback())


class _Blocking(_Raw):
    is_blocking = True

    def __init__(self, db, sold, loop):
        self.db, self.sold, self._loop = db, sold, loop

    async def publish(self, number):
        self.sold.publish(number)

    async def after_commit(self, step):
        asyncio.run_coroutine_threadsafe(after_commit(step), self._loop).result()


class _Session(_Blocking):
    async def execute(self, sql):
        self.db.execute(text(sql))

    async def write(self, number):
        self.db.add(Sale(id=number))

    async def flush(self):
        self.db.flush()

    @asynccontextmanager
    async def savepoint(self):
        with self.db.begin_nested():
            yield

    async def end(self, how):
        connection = self.db.connection()
        connection.commit() if how == "commit" else self.db.rollback()


class _Django(_Blocking):
    async def execute(self, sql):
        with self.db.cursor() as cursor:
            cursor.execute(sql)

    @asynccontextmanager
    async def savepoint(self):
        with transaction.atomic(self.db.alias):
            yield

    async def end(self, how):
        getattr(transaction, how)(self.db.alias)


def by_way_of(site, server):
    far = copy.copy(site)
    far.server = server
    far.url = server.url if site.name == "mysql" else server.dsn
    return far

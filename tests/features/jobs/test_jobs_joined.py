"""`get`, `details` and `cancel` on each kind of connection that ``using=`` takes."""

import asyncio
import sqlite3
from contextlib import AsyncExitStack

import aiosqlite
import asyncmy
import psycopg
import pytest
from sqlalchemy import create_engine
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

from streamfw import App, current_transaction, subscriber
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Finished
from streamfw.unit_of_work.callers import maybe_await
from tests.features.jobs.kit import SOON, Detailed, reaches, store_url

KINDS = "sqlite", "mysql", "postgres"


class OfAsyncpg:
    """Gives a connection of asyncpg the methods of the others."""

    def __init__(self, using):
        self.using = using

    async def commit(self):
        await self.using.execute("commit; begin")

    async def rollback(self):
        await self.using.execute("rollback; begin")

    async def close(self):
        await self.using.close()


async def connections(kind, request):
    if kind == "sqlite":
        path = request.getfixturevalue("tmp_path") / "q.db"
        plain = [sqlite3.connect(path, timeout=60), await aiosqlite.connect(path, timeout=60)]
        blocking, waiting = f"sqlite:///{path}", f"sqlite+aiosqlite:///{path}"
    elif kind == "mysql":
        mysql = request.getfixturevalue("mysql")
        login = {name: getattr(mysql, name) for name in ("host", "port", "user", "password", "database")}
        plain = [mysql.connect(autocommit=False), await asyncmy.connect(**login)]
        blocking, waiting = (mysql.url.replace("mysql:", f"mysql+{driver}:") for driver in ("pymysql", "asyncmy"))
    else:
        database = request.getfixturevalue("database")
        plain = [psycopg.connect(database.dsn), await psycopg.AsyncConnection.connect(database.dsn)]
        plain.append(OfAsyncpg(await database.connect()))
        await plain[-1].using.execute("begin")
        blocking, waiting = (database.dsn.replace("ql:", f"ql+{driver}:", 1) for driver in ("psycopg", "asyncpg"))
    engines = create_engine(blocking, poolclass=NullPool), create_async_engine(waiting, poolclass=NullPool)
    return [*plain, Session(engines[0]), AsyncSession(engines[1])]


@pytest.mark.parametrize("kind", KINDS)
async def test_they_join_the_transaction_of_the_caller(kind, request, monkeypatch):
    @subscriber("merge")
    async def merge(finished: Finished[None]) -> None: ...

    @subscriber("pages")
    async def page(number: int) -> None: ...

    url, jobs, sets = store_url(kind, request), Detailed("pages"), []
    web = App(broker=url, components=[jobs])  # it never runs
    web.build()
    async with AsyncExitStack() as stack:
        for caller in await connections(kind, request):
            stack.push_async_callback(lambda caller=caller: maybe_await(caller.close()))
            using = caller.using if isinstance(caller, OfAsyncpg) else caller
            assert await jobs.get("unknown", using=using) is None
            await maybe_await(caller.rollback())
            one = await web.publish("pages", "ü", delay=3600, priority=-3, using=using)
            parts = await jobs.publish_all("pages", [1, 2], then="merge", delay=3600, using=using)
            details = await jobs.details(one, using=using)
            assert (details.job.state, details.input, details.history) == ("waiting", '"ü"'.encode(), [])
            assert (await jobs.get(parts, using=using)).members == {"waiting": 2}
            await maybe_await(caller.commit())
            for end, state in ((caller.rollback, "waiting"), (caller.commit, "cancelled")):
                cancelled = [await jobs.cancel(id, using=using) for id in (one, one, parts, "unknown")]
                assert cancelled == [True, False, True, False]
                assert (await jobs.get(one, using=using)).state == "cancelled"
                await maybe_await(end())
                assert [(await jobs.get(id, using=using)).state for id in (one, f"{parts}.1")] == [state] * 2
            await maybe_await(caller.rollback())
            sets.append(parts)
    monkeypatch.setattr("streamfw.jobs.keeper._SWEEP_INTERVAL", 0.0)
    async with App(page, merge, name="default", broker=url, components=[jobs]).running():
        for parts in sets:
            await reaches(jobs, f"{parts}.then", "done")


@pytest.mark.sampled
@pytest.mark.parametrize("blocks", [False, True])
@pytest.mark.parametrize("kind", KINDS)
async def test_they_join_the_transaction_of_a_handler(kind, blocks, request):
    seen = []

    def in_thread(victim):
        web = SyncApp(app)
        new = web.publish("later", 2)
        return web.jobs.get(new, using=current_transaction()), web.jobs.cancel(victim, using=current_transaction())

    async def in_loop(victim):
        new = await app.publish("later", 2)
        return await jobs.get(new, using=current_transaction()), await jobs.cancel(victim, using=current_transaction())

    @subscriber("q", transactional=True, backoff=SOON)
    async def work(victim: str) -> None:
        new, cancelled = await (asyncio.to_thread(in_thread, victim) if blocks else in_loop(victim))
        seen.append((new.state, cancelled))
        if len(seen) == 1:
            raise ValueError("this undoes the cancellation")

    jobs = Detailed("q", "later")
    app = App(work, name="default", broker=store_url(kind, request), components=[jobs])
    async with app.running():
        victim = await app.publish("later", 1)
        await jobs.result(identity := await app.publish("q", victim), None)
        assert (seen, (await jobs.get(victim)).state) == ([("waiting", True)] * 2, "cancelled")
        assert [run.error_class for run in (await jobs.details(identity)).history] == ["builtins.ValueError", None]

"""Subscribers on generated tables of a service; see `shapes`.

The shape says whether the start is refused, and with which words. Otherwise each row is handled once, is deleted or
ended by the application, or is set aside with a cause. No definition in the database changes.
"""

import asyncio
import json
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, ExitStack, closing
from dataclasses import replace
from functools import partial

import msgspec
import pymysql
import pytest

from streamfw import App, Backoff, DeadLetter, PartialFailure, subscriber
from streamfw.errors import BrokerRefused
from tests.helpers import PATIENCE, eventually, worked_off

from .kit import MySql, Postgres, Sqlite
from .postgres_shapes import PRELUDE, PostgresShape
from .shapes import FAILING, GARBLED, HOPELESS, KEYS, ROWS, STRANGER, Shape

# Any change of a definition writes a new version of one of these rows.
_CATALOGS = {"class": "oid", "attribute": "attrelid", "index": "indrelid", "constraint": "conrelid"}
_CATALOGS |= {"trigger": "tgrelid", "policy": "polrelid", "attrdef": "adrelid", "rewrite": "ev_class"}
_THEIRS = "select oid from pg_class where oid >= 16384 and relnamespace::regnamespace::text !~ '^(streamfw|pg_)'"
_DEFINITIONS = {
    "postgres": " union ".join(
        f"select '{name}', {table}, xmin::text from pg_{name} where {table} in ({_THEIRS})"
        for name, table in _CATALOGS.items()
    ),
    "sqlite": "select sql from sqlite_master",
    "mysql": " union ".join(
        f"select table_name, {what} from information_schema.{view} where table_schema = database()"
        for view, what in (("columns", "concat(column_name, column_type, is_nullable)"), ("statistics", "index_name"))
    ),
}


class Job(msgspec.Struct):
    g: int
    n: int


class Trial:
    """The handlers of one table. `handled`: ``g`` of each success."""

    def __init__(self, db, shape):
        self.db, self.shape = db, shape
        self.handled, self.failed, self.meddling = [], set(), {}

    def app(self):
        async def single(job: Job) -> None:
            await self._handle([job], None)

        async def single_in_sql(job: Job, db: self.db.Transaction) -> None:
            await self._handle([job], db)

        async def batch(jobs: list[Job]) -> None:
            await self._handle(jobs, None)

        async def batch_in_sql(jobs: list[Job], db: self.db.Transaction) -> None:
            await self._handle(jobs, db)

        shape = self.shape
        handler = ((batch, batch_in_sql) if shape.batch else (single, single_in_sql))[shape.transactional]
        handle = subscriber(shape.source(), backoff=Backoff(first=0.01, max=0.01), **shape.options())(handler)
        db = Postgres(replace(self.db.place, user=f"{self.db.place.database}_app")) if shape.policy else self.db
        options = {"auto_migrate": False} if shape.policy else {}
        return App(handle, broker=db.broker(lease=600, **options), name="shop", watchdog=None)

    async def _handle(self, jobs, db):
        numbers = [job.g for job in jobs]
        if due := self.shape.meddling.keys() & {*numbers, *self.shape.early} - self.meddling.keys():
            self.meddling |= {g: asyncio.create_task(asyncio.to_thread(self._meddle, g)) for g in due}
            await asyncio.wait([self.meddling[g] for g in due], timeout=0.1)  # they wait if their rows are locked
        if FAILING in numbers and FAILING not in self.failed:
            self.failed.add(FAILING)
            raise ValueError("once")
        if HOPELESS in numbers and (db is None or len(jobs) == 1):
            self.handled += [g for g in numbers if g != HOPELESS]
            raise PartialFailure({numbers.index(HOPELESS): DeadLetter("no")}) if self.shape.batch else DeadLetter("no")
        if db is not None:
            await self.db.inside(db, f"insert into noted (g) values {', '.join(f'({g})' for g in numbers)}")
        self.handled += numbers

    def _meddle(self, g):
        with closing(self.db.connect()) as connection:
            while True:
                try:
                    self.db.execute([self.db.begin, *self.shape.meddle(g)], connection)
                    break
                except pymysql.OperationalError as error:
                    if error.args[0] != 1213:  # a deadlock, after which an application repeats its transaction
                        raise
            time.sleep(0.15 * (self.shape.meddling[g] == "lock"))
            self.db.execute(["commit"], connection)

    async def run(self):
        db, fetch = self.db, partial(_fetch, self.db)

        async def count(query):
            return (await fetch(query))[0][0]

        shape = self.shape
        rows = f"from {shape.table} where g <> {STRANGER}"
        left = (
            f"select count(*) {rows} and state = 'new' and not ({shape.has_ended('done')} or {shape.has_ended('dead')})"
        )
        stranger = f"select {'xmin::text' if db.name == 'postgres' else '*'} from {shape.table} where g = {STRANGER}"
        before = await fetch(stranger)
        try:
            async with AsyncExitStack() as stack:
                apps = [await stack.enter_async_context(self.app().running()) for _ in range(shape.replicas)]
                await worked_off(lambda: count(left), left, PATIENCE)
                await eventually(lambda: all(app.health().ok for app in apps))
        finally:
            await asyncio.gather(*self.meddling.values())
        assert await fetch(stranger) == before, "a row of another queue was written"
        dead = [row[0] for row in await fetch(f"select g {rows} and {shape.has_ended('dead')}")]
        dead += [json.loads(row[0])["g"] for row in await fetch(f"select body from {db.messages}")]
        effects = [row[0] for row in await fetch("select g from noted order by place")]
        self._judge(effects if shape.transactional else self.handled, dead)
        if not shape.deletes:
            kept = dict(await fetch(f"select g, changes {rows}"))
            acts = {g: shape.meddling[g] if g in self.meddling else None for g in range(1, ROWS + 1)}
            assert kept == {g: int(act == "update") for g, act in acts.items() if act != "delete"}

    def _judge(self, handled, dead):
        shape = self.shape
        hopeless = {GARBLED, *[HOPELESS] * (HOPELESS not in handled)}
        assert sorted(dead) == sorted(hopeless), f"set aside: {dead}"
        wanted = set(range(1, ROWS + 1)) - hopeless
        assert wanted - shape.suffer("delete", "end", "cancel") <= set(handled) <= wanted, f"handled: {handled}"
        # A row with a new id is another row. One with a new key is under another advisory lock.
        renamed, unlocked = shape.suffer("new id", "new key"), shape.form == "advisory" and not shape.transactional
        repeated = {g for g, times in Counter(handled).items() if times > 1}
        assert repeated <= (renamed if unlocked else shape.suffer("new id")), f"repeats: {handled}"
        for key in range(KEYS) if shape.ordered else ():
            numbers = [g for g in handled if g % KEYS == key and g not in renamed]
            assert numbers == sorted(numbers), f"out of order: {numbers}"


def _fetch(db, *statements):
    return asyncio.to_thread(db.execute, statements)


async def _try_table(db, shape, counts):
    await _fetch(db, *shape.ddl())
    trial, before = Trial(db, shape), set(await _fetch(db, _DEFINITIONS[db.name]))
    if shape.only_warns:
        counts["refused"] += 1
    elif shape.refusals:
        with pytest.raises(BrokerRefused) as caught:
            async with trial.app().running():
                pass
        assert all(words in str(caught.value) for words in shape.refusals), caught.value
        counts["refused"] += 1
    else:
        await trial.run()
        counts["rows"] += ROWS
    assert set(await _fetch(db, _DEFINITIONS[db.name])) == before, "a definition has changed"


async def try_tables(db, seeds, kind=Shape):
    """Try one table per seed in a new database. Return counts, or raise for the first one that goes wrong."""
    counts, role = Counter(tables=len(seeds)), kind is PostgresShape and f"{db.place.database}_app"
    async with db.running():  # it creates our tables
        await db.sql("create table audit (operation text)", "create table noted (place $serial, g int)")
    try:
        if role:
            await db.place.administer(f"create role {role} login password '{db.place.password}'")
            await _fetch(db, PRELUDE)
        for seed in seeds:
            shape = kind(seed, db)
            try:
                await _try_table(db, shape, counts)
            except BaseException as error:
                error.add_note(f"seed {seed}, {shape}")
                raise
            emptied = [f"delete from {table}" for table in ("noted", "audit", db.messages)]
            await _fetch(db, "drop table if exists child", f"drop table {shape.table}", *emptied)
    finally:
        if role:
            await db.place.administer(f"drop role if exists {role}")
    assert counts["refused"] <= 2 + len(seeds) // 2, counts
    return counts


async def try_everywhere(postgres, mysql, directory, seeds):
    """Try the tables in several new databases at once, because most of the time is spent waiting."""
    for number in range(3):
        await postgres.administer(f"create database shapes{number}")
    places = [Postgres(postgres.named(f"shapes{number}")) for number in range(3)]
    places += [MySql(mysql.create()), Sqlite(directory / "shapes.db")]
    work = [(seeds[::2], PostgresShape), (seeds[1::2], PostgresShape), *[(seeds, Shape)] * 3]
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(64))  # most threads wait for a lock
    with ExitStack() as stack:
        runs = [try_tables(stack.enter_context(db), *some) for db, some in zip(places, work, strict=True)]
        return sum(await asyncio.gather(*runs), Counter())

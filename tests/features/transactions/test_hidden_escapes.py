"""Writes and locks past a handler's transaction that a URL or the first word of a statement does not show."""

import gc
from contextlib import closing, suppress

import pytest
from django.db import connections
from psycopg import sql
from sqlalchemy import create_engine, make_url, text
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session
from sqlalchemy.pool import NullPool

from streamfw import App, Backoff, outside_transaction, subscriber
from streamfw.errors import BrokerRefused
from streamfw.orm.django import Database
from streamfw.orm.escapes import is_write_or_call
from streamfw.orm.sqlalchemy import Sessions
from streamfw_postgres import Pool, SyncPool
from tests.services.django import alias_of

from .layered import maker_of
from .sites import Sale
from .test_joined_sessions import on

ONCE = {"transactional": True, "attempts": 1}
WRITE = "insert into sale values (1)"


async def outcome(site, handler, *components):
    await site.handled(App(handler, name="shop", broker=site.with_options(), components=components), [1])
    return site.sales(), site.waiting("orders.dead")


@pytest.mark.sampled
@on("postgres", "mysql")
@pytest.mark.parametrize("blocking", [True, False])
@pytest.mark.parametrize("is_same", [True, False])
async def test_connect_args_count_before_the_url(site, blocking, is_same):
    async with maker_of(site, blocking=blocking) as maker:
        url = make_url(maker.kw["bind"].url)
    option = "dbname" if url.get_driver_name().startswith("psycopg") else "database"
    other = "postgres" if site.name == "postgresql" else "information_schema"
    engine = (create_engine if blocking else create_async_engine)(
        url.set(database=other) if is_same else url,
        connect_args={option: url.database if is_same else other},
        poolclass=NullPool,
    )
    errors = []

    @subscriber("orders", **ONCE)
    async def handler(n: int):
        try:
            if blocking:
                with engine.begin() as connection:
                    connection.execute(text(WRITE))
            else:
                async with engine.begin() as connection:
                    await connection.execute(text(WRITE))
        except Exception as error:  # the other database has no such table
            errors.append(error)

    assert await outcome(site, handler) == ([], [1] if is_same else [])
    assert [isinstance(error, BrokerRefused) for error in errors] == [is_same]


@pytest.mark.parametrize(
    ("statement", "dialect", "is_write"),
    [
        ('with a as (select 1 as "last update at") select * from a', "postgresql", False),
        ("select $$; delete from a$$, $x$ put into box $x$;", "postgresql", False),
        (r"select E'it\'s', 'put into box';", "postgresql", False),
        ("copy (select * from a) to stdout", "postgresql", False),
        ('select * from a where "please update me" <> `put into box`;', "mysql", False),
        (r"select 'it\'s', 'put into box';", "mariadb", False),
        ("select 1; # put into box", "mysql", False),
        ("# it's a sale\ninsert into a values (1)", "mysql", True),
        ("# it's a sale\ncall book('a')", "mysql", True),
        (r"select 'c:\', 1 # 2; delete from a where b = ''", "postgresql", True),
        ("do $$ begin perform 1; delete from a; end $$", "postgresql", True),
        ('COPY shop."a b" (n) FROM STDIN', "postgresql", True),
    ],
)
def test_strings_names_and_comments_are_no_code(statement, dialect, is_write):
    assert is_write_or_call(statement, dialect) is is_write


def copy_row(cursor):
    with cursor.copy("copy sale from stdin") as copy:
        copy.write_row([1])


def debug_copy(cursor):
    cursor.db.force_debug_cursor = True
    copy_row(cursor.db.cursor())


DJANGO_WAYS = {
    "function": lambda cursor: cursor.callproc("book"),
    "stable function": lambda cursor: cursor.callproc("look"),
    "composed": lambda cursor: cursor.execute(sql.SQL("insert into {} values (1)").format(sql.Identifier("sale"))),
    "copy": copy_row,
    "debug copy": debug_copy,
    "lock": lambda cursor: cursor.callproc("pg_advisory_lock", [7]),
    "composed lock": lambda cursor: cursor.execute(sql.SQL("select pg_advisory_lock({})").format(7)),
}


@pytest.mark.sampled
@on("postgres")
@pytest.mark.parametrize("way", DJANGO_WAYS)
@pytest.mark.parametrize("is_own", [True, False])
async def test_the_other_methods_of_djangos_cursor(site, way, is_own, caplog):
    site.sql(f"create function book() returns void language sql as '{WRITE}'")
    site.sql("create function look() returns int stable language sql as 'select 1'")
    own, other = alias_of(site.url), alias_of(site.url)

    @subscriber("orders", **ONCE)
    def handler(n: int):
        with closing(connections[other]), connections[own if is_own else other].cursor() as cursor:
            DJANGO_WAYS[way](cursor)

    result = await outcome(site, handler, Database(own))
    if way == "stable function":
        assert result == ([], [])
    elif is_own and "lock" not in way:
        assert result == ([1], [])
    else:
        assert result == ([], [1])
        assert "BrokerRefused" in caplog.text


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("site", "lock"),
    [
        ("postgres", "select pg_advisory_lock(7)"),
        ("postgres", "select pg_advisory_xact_lock(7)"),
        ("mysql", "select get_lock(database(), 60)"),
    ],
    indirect=["site"],
)
async def test_a_lock_on_a_second_connection(site, lock, caplog):
    @subscriber("orders", **ONCE)
    async def handler(n: int):
        async with maker() as session:
            with suppress(BrokerRefused):
                await session.execute(text(lock))

    async with maker_of(site) as maker:
        assert await outcome(site, handler) == ([], [1])
    assert "on a second connection" in caplog.text


@pytest.mark.sampled
@on("postgres")
@pytest.mark.parametrize("way", ["execute", "arguments", "records", "def"])
async def test_a_borrowed_pool_writes_only_outside_the_transaction(site, way, caplog):
    async def handler(n: int, pool: Pool):
        with outside_transaction():
            await pool.execute("insert into sale values (2)")
        assert await pool.fetchval("select count(*) from sale where id = 2") == 1
        if way == "execute":
            await pool.execute(WRITE)
        elif way == "arguments":
            await pool.executemany("insert into sale values ($1)", [(1,)])
        else:
            await pool.copy_records_to_table("sale", records=[(1,)], columns=["id"])

    def blocking(n: int, pool: SyncPool, session: Session):
        with outside_transaction():
            pool.execute("insert into sale values (2)")
        pool.execute(WRITE)

    assert await outcome(site, subscriber("orders", **ONCE)(blocking if way == "def" else handler)) == ([2], [1])
    assert "a write with a Pool" in caplog.text


@on("sqlite")
async def test_the_retry_cannot_add_the_object_of_a_dropped_session(site, caplog):
    kept = []

    @subscriber("orders", transactional=True, attempts=2, backoff=Backoff(first=0.01, max=0.01))
    def handler(n: int):
        if kept:
            with maker.begin() as session:
                session.add(kept[0])
            return
        kept.append(Sale(id=1))
        session = maker(expire_on_commit=False)
        session.add(kept[0])
        session.commit()
        del session
        gc.collect()
        raise LookupError

    async with maker_of(site, blocking=True) as maker:
        assert await outcome(site, handler, Sessions(maker, join=True)) == ([], [1])
    assert "was left in an open session" in caplog.text

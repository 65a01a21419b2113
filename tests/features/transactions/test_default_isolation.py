"""A handler that reads and then writes is right if its database's default level makes it right."""

import asyncio
import time

import pytest
from sqlalchemy import text

from streamfw import App, SharedCommit
from streamfw.inbox import Inbox
from streamfw_mysql import Queue as MySqlQueue
from streamfw_postgres import Queue
from tests.helpers import eventually
from tests.services import mysql as mysql_servers

from .sites import KINDS, Site

pytestmark = pytest.mark.slow

MESSAGES = 12
BALANCE = "select balance from account"
FORMS = ["lease", "rowlock", "shared commit", "store"]


async def read_balance(db, kind):
    if kind == "async session":
        return await db.db.scalar(text(BALANCE))
    if kind == "session":
        return db.db.scalar(text(BALANCE))
    if kind == "django":
        with db.db.cursor() as cursor:
            cursor.execute(BALANCE)
            return cursor.fetchone()[0]
    if hasattr(db.db, "fetchval"):
        return await db.db.fetchval(BALANCE)
    cursor = db.db.cursor()
    await cursor.execute(BALANCE)
    return (await cursor.fetchone())[0]


async def assert_each_message_withdraws_once(site, kind, form, engine_options=None, **broker_options):
    """With `attempts=1`, a conflict that counted as a failure would lose a withdrawal."""
    site.sql("create table account (id int primary key, balance int)")
    site.sql("insert into account values (1, 100)")

    async def withdraw(number, db):
        balance = await read_balance(db, kind)
        if db.is_blocking:
            time.sleep(0.01)  # noqa: ASYNC251 - it runs in a thread
        else:
            await asyncio.sleep(0.01)
        await db.execute(f"update account set balance = {balance - 1} where id = 1")
        await db.write(number)

    options = {
        "lease": {},
        "rowlock": {"source": (MySqlQueue if site.name == "mysql" else Queue)("orders", form="rowlock")},
        "shared commit": {"commit": SharedCommit(3)},
        "store": {"broker": "other", "transactional": "default", "middleware": [Inbox("default")]},
    }[form]
    subscribing = site.subscriber(kind, withdraw, engine_options=engine_options, workers=4, attempts=1, **options)
    async with subscribing as (handler, components):
        brokers = {"default": site.with_options(**broker_options), "other": "memory://"}
        async with App(handler, name="shop", brokers=brokers, components=components).running() as app:
            await app.publish_many("orders", range(MESSAGES), broker=options.get("broker", "default"))
            await eventually(lambda: len(site.sales()) == MESSAGES)
    assert site.sql(BALANCE) == [(100 - MESSAGES,)]


@pytest.mark.sampled
@pytest.mark.postgres
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("kind", KINDS)
async def test_under_a_serializable_database_on_postgres(database, migrated, kind, form):
    site = Site("postgresql", database)
    site.sql(f"alter database {database.database} set default_transaction_isolation = serializable")
    await assert_each_message_withdraws_once(site, kind, form)


@pytest.mark.sampled
@pytest.mark.postgres
@pytest.mark.parametrize(
    ("kind", "engine_options"),
    [
        ("async session", {"connect_args": {"server_settings": {"default_transaction_isolation": "serializable"}}}),
        ("session", {"connect_args": {"options": "-c default_transaction_isolation=serializable"}}),
        ("async session", {"execution_options": {"isolation_level": "SERIALIZABLE"}}),
        ("session", {"isolation_level": "SERIALIZABLE"}),
    ],
)
async def test_under_a_serializable_engine_on_postgres(database, migrated, kind, engine_options):
    await assert_each_message_withdraws_once(Site("postgresql", database), kind, "lease", engine_options)


@pytest.fixture(scope="module")
def serializable_mysql(services_directory):
    with mysql_servers.own(services_directory, "--transaction-isolation=SERIALIZABLE") as server:
        yield server.facts


@pytest.mark.sampled
@pytest.mark.mysql
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("kind", ["raw", "async session", "session"])  # Django sets a level of its own
async def test_under_a_serializable_server_on_mysql(serializable_mysql, kind, form):
    await assert_each_message_withdraws_once(Site("mysql", serializable_mysql.create()), kind, form)


@pytest.mark.long
@pytest.mark.mysql
@pytest.mark.parametrize("kind", KINDS)
async def test_under_a_stated_level_on_mysql(mysql, kind):
    await assert_each_message_withdraws_once(Site("mysql", mysql), kind, "lease", isolation="serializable")


@pytest.mark.mysql
async def test_a_running_handler_blocks_no_publisher_under_the_default_level_of_mysql(mysql):
    site = Site("mysql", mysql)
    started = asyncio.Event()
    published = asyncio.Event()

    async def work(number, db):
        started.set()
        await published.wait()
        await db.write(number)

    async with (
        site.subscriber("raw", work, source=MySqlQueue("orders", form="rowlock")) as (handler, _),
        App(handler, name="shop", broker=site.with_options()).running() as app,
    ):
        await app.publish("orders", 1)
        await started.wait()
        await app.publish("orders", 2, priority=1)
        await app.publish("orders", 3, priority=-1)
        published.set()
        await eventually(lambda: site.sales() == [1, 2, 3])

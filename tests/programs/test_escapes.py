"""An effect that would outlast the rollback of its transaction is refused, and the programs that look alike work."""

import asyncio
from contextlib import closing

import pytest

from streamfw import App, subscriber
from streamfw.integrations.sync import SyncApp
from streamfw.jobs import Jobs
from tests.helpers import PATIENCE, eventually
from tests.services.pgbouncer import pgbouncer
from tests.services.proxy import Proxy

SALE = "create table sale (id serial)"


async def sold_until_now(url):
    """Return the payloads that wait in the queue `sold`."""
    received = []

    @subscriber("sold")
    async def ship(event: str) -> None:
        received.append(event)

    async with App(ship, name="shop", broker=url).running() as app:
        await app.publish("sold", "end")
        await eventually(lambda: "end" in received)
    return received[:-1]


@pytest.mark.postgres
async def test_views_on_sqlalchemy(project, sql, database):
    project.add("forgotten_using")
    sql.execute(SALE)

    assert project.run("python", "with_sqlalchemy.py", STREAMFW_TRANSACTION_WARNINGS="false").split() == [
        "forgets_using",
        "cancels_without_using",
        "publishes_after_the_commit",
        "publishes_after_the_commit_of_a_connection",
        "forgets_using_in_a_test_fixture",
    ]
    assert await sold_until_now(database.dsn) == ["committed again", "announced", "announced", "progress", "tested"]


@pytest.mark.postgres
def test_views_on_flask(project, sql):
    project.add("forgotten_using")
    sql.execute(SALE)

    *endings, heard = project.run("python", "with_flask.py").splitlines()
    assert endings == ["400", "409", "500", "refused"]
    assert heard == "begin commit later statement"


@pytest.mark.postgres
async def test_views_on_django(project, sql, database):
    project.add("django_on_postgres")
    project.add("forgotten_using")
    sql.execute(SALE)

    refused = project.run("python", "with_django.py", DJANGO_SETTINGS_MODULE="settings")
    assert refused.split() == ["forgets_using", "forgets_using"]
    assert await sold_until_now(database.dsn) == ["announced", "announced", "committed", "announced", "announced"]


@pytest.mark.postgres
def test_handlers(project, sql, database):
    project.add("escaping_handlers")
    sql.execute(SALE)
    app = App(name="shop", broker=database.dsn, components=[Jobs("exports")])
    with closing(SyncApp(app, subscribe=False, wait=PATIENCE)) as events:
        for job in ("kept", "cancelled"):
            events.publish("exports", 1, message_id=job)
        for case in ("cancelled", "kept", "second broker", "progress", "executor"):
            events.publish("payments", case, key=case)
        events.publish("blocking", "def", key="def")
        events.publish_many("plain", ["async def", "in a task"], key_of=str)
        events.publish_many("prices", [1, 2], key="tea")

        lines = project.start("python", "shop.py").stop_after(lines=9)
        assert [events.jobs.get(job).state for job in ("kept", "cancelled")] == ["waiting", "cancelled"]

    assert [line for line in lines if line.startswith("price")] == ["price 1", "price 2"]
    assert {line for line in lines if not line.startswith("price")} == {
        *(f"{case} failed" for case in ("kept", "second broker", "executor", "def", "async def")),
        *(f"{case} arrived" for case in ("progress", "in a task")),
    }
    assert sql.execute("select * from sale").fetchall() == []


def writes_of(project, broker, urls):
    """Return what becomes of a handler's write to each of the URLs."""
    project.add("second_address")
    project.use_broker(broker)
    with closing(SyncApp(App(broker=broker), subscribe=False, wait=PATIENCE)) as events:
        events.publish_many("orders", urls)
    return project.start("python", "shop.py").stop_after(lines=len(urls))


def urls_of(server, *drivers):
    login = f"{server.user}:{server.password}@{server.host}:{server.port}"
    return [f"{driver}://{login}/{server.database}" for driver in drivers]


@pytest.mark.postgres
@pytest.mark.pgbouncer
async def test_a_write_through_pgbouncer(project, sql, database, databases):
    """The other database refuses to say who it is, which must not abort the transactions of its writes."""
    import psycopg

    drivers = ("postgresql+psycopg", "postgresql+asyncpg", "django")
    other = databases.create()
    await other.administer("revoke execute on function pg_postmaster_start_time from public")
    sql.execute(SALE)
    with psycopg.connect(other.dsn, autocommit=True) as other_sql, pgbouncer(database, "session") as pooler:
        other_sql.execute(SALE)
        urls = urls_of(pooler, *drivers) + urls_of(other.over_tcp(), *drivers)
        assert await asyncio.to_thread(writes_of, project, database.dsn, urls) == ["refused"] * 3 + ["stored"] * 3
        assert other_sql.execute("select count(*) from sale").fetchone() == (3,)
    databases.drop(other)
    assert sql.execute("select * from sale").fetchall() == []


@pytest.mark.mysql
async def test_a_write_through_a_proxy_of_mysql(project, mysql, mysql_server):
    drivers = ("mysql+pymysql", "mysql+asyncmy")
    with mysql_server.temporary() as other:
        for database in (mysql, other):
            database.sql("create table sale (id int)")
        async with Proxy.to_tcp(mysql.host, mysql.port) as proxy:
            urls = urls_of(mysql.at("127.0.0.1", proxy.port), *drivers) + urls_of(other, *drivers)
            results = await asyncio.to_thread(writes_of, project, mysql.url, urls)
        assert results == ["refused"] * 2 + ["stored"] * 2
        assert [len(database.sql("select * from sale")) for database in (mysql, other)] == [0, 2]

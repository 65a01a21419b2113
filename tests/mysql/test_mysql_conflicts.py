"""Snapshots and conflicts. The tests' MariaDB has ``innodb_snapshot_isolation`` on."""

import asyncio

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session

from streamfw import App, subscriber
from streamfw.store.conflicts import is_conflict
from streamfw_mysql.session import checks_snapshots
from tests.helpers import eventually
from tests.transactions.sites import KINDS, Site


async def test_a_request_with_an_old_snapshot_keeps_its_writes(mysql, url):
    mysql.sql("create table sale (id int)")
    taken, go_on = asyncio.Event(), asyncio.Event()

    @subscriber("a")
    async def handle(number: int):
        taken.set()
        await go_on.wait()

    engine = create_engine(mysql.url.replace("mysql:", "mysql+pymysql:"))
    async with App(broker=url).running() as web:
        await web.publish_unique("a", 1, "key")
        with Session(engine) as session:
            session.execute(text("insert into sale values (1)"))
            session.execute(text("select * from sale"))  # the snapshot
            async with App(handle, broker=url).running():
                await eventually(taken.is_set)
                await web.publish_unique("a", 2, "other")
                await web.publish("new", 1)
                for name, key in (("a", "key"), ("a", "other"), ("new", "key")):
                    await web.publish_unique(name, 3, key, using=session)
                switch = session.execute(text("show variables like 'innodb_snapshot_isolation'")).all()
                session.commit()
                go_on.set()
                await eventually(lambda: mysql.sql("select count(*) from streamfw_message") == [(2,)])
    engine.dispose()
    assert mysql.sql("select * from sale") == [(1,)]
    assert [value for _, value in switch] == ["ON"] * checks_snapshots(mysql.sql("select version()")[0][0])


@pytest.mark.parametrize("kind", KINDS)
async def test_a_conflict_uses_no_attempt(mysql, kind):
    site, calls = Site("mysql", mysql), []
    mysql.sql("create table hot (id int primary key, n int)", "insert into hot values (1, 0)")
    mysql.sql("create procedure fail (n int) signal sqlstate 'HY000' set mysql_errno = n")

    async def work(n, access):
        calls.append(n)
        await access.execute("select * from hot")
        if len(calls) <= 2:  # MariaDB's repeatable read rolls back, also beyond a savepoint
            mysql.sql("update hot set n = n + 1")
            async with access.savepoint():
                await access.execute("update hot set n = n + 1")
                await access.execute("call fail(1020)")
        if len(calls) <= 4:
            await access.execute(f"call fail({1205 if len(calls) == 3 else 1213})")
        await access.write(n)

    async with site.subscriber(kind, work, attempts=1) as (handler, components):
        await site.handled(App(handler, broker=site.with_options(), components=components), [1])
    assert (site.sales(), len(calls)) == ([1], 5)


@pytest.mark.parametrize(
    ("module", "arguments", "errno", "wanted"),
    [
        ("MySQLdb._exceptions", (1213, "Deadlock"), None, True),
        ("pymysql.err", (1020, "Record has changed"), None, True),
        ("mysql.connector.errors", ("Lock wait timeout",), 1205, True),
        ("mariadb", ("Deadlock",), 1213, True),
        ("mariadb", ("Duplicate",), 1062, False),
        ("shop.errors", (1213, "no such order"), None, False),
    ],
)
def test_conflicts_are_known_by_number(module, arguments, errno, wanted):
    wrapper = RuntimeError()
    wrapper.__cause__ = type("Error", (Exception,), {"__module__": module, "errno": errno})(*arguments)
    assert is_conflict(wrapper) is wanted


def test_the_releases_with_the_switch():
    versions = {"10.6.17": False, "10.6.18": True, "10.9.9": False, "10.11.8": True, "11.3.2": False, "11.8.2": True}
    assert {one: checks_snapshots(f"{one}-MariaDB-log") for one in versions} == versions
    assert not checks_snapshots("26.7.0")

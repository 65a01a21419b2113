"""Snapshots and conflicts. The tests' MariaDB has ``innodb_snapshot_isolation`` on."""

import asyncio
from contextlib import closing

import pytest
from sqlalchemy import create_engine, text
from sqlalchemy.orm import Session, sessionmaker

from streamfw import App, outside_transaction, subscriber
from streamfw.brokerkit.sql.rows import SqlRows
from streamfw.orm.sqlalchemy import Sessions
from streamfw.unit_of_work.conflicts import is_conflict
from streamfw_mysql import caller_transaction
from streamfw_mysql.session import has_snapshot_isolation
from tests.features.transactions.sites import KINDS, Site
from tests.helpers import eventually
from tests.services import mysql as servers

SWITCH = text("show variables like 'innodb_snapshot_isolation'")


@pytest.fixture
def mysql(mysql, request, services_directory):
    """The parameter is the server's switch. Other tests need it to stay on in the shared server."""
    if getattr(request, "param", "ON") == "ON":
        yield mysql
        return
    with servers.own(services_directory, "--loose-innodb-snapshot-isolation=off") as server:
        assert ("innodb_snapshot_isolation", "ON") not in server.facts.sql(SWITCH.text)
        yield server.facts.create()


def engine_with_switch(mysql, value):
    arguments = {}
    if has_snapshot_isolation(mysql.sql("select version()")[0][0]):
        arguments["init_command"] = f"set innodb_snapshot_isolation = {value}"
    return create_engine(mysql.url.replace("mysql:", "mysql+pymysql:"), connect_args=arguments)


@pytest.mark.sampled
@pytest.mark.parametrize(("mysql", "own"), [("ON", "ON"), ("ON", "OFF"), ("OFF", "ON")], indirect=["mysql"])
async def test_a_request_with_an_old_snapshot_keeps_its_writes_and_its_switch(mysql, url, own):
    mysql.sql("create table sale (id int)")
    taken, go_on = asyncio.Event(), asyncio.Event()

    @subscriber("a")
    async def handle(number: int):
        taken.set()
        await go_on.wait()

    engine = engine_with_switch(mysql, own)
    async with App(broker=url).running() as web:
        await web.publish_unique("a", 1, "key")
        with Session(engine) as session:
            session.execute(text("insert into sale values (1)"))
            session.execute(text("select * from sale"))  # the snapshot
            async with App(handle, name="default", broker=url).running():
                await eventually(taken.is_set)
                with outside_transaction():
                    await web.publish_unique("a", 2, "other")
                    await web.publish("new", 1)
                for name, key in (("a", "key"), ("a", "other"), ("new", "key")):
                    await web.publish_unique(name, 3, key, using=session)
                after = session.execute(SWITCH).all()
                session.commit()
                go_on.set()
                await eventually(lambda: mysql.sql("select count(*) from streamfw_message") == [(2,)])
    engine.dispose()
    assert mysql.sql("select * from sale") == [(1,)]
    assert [value for _, value in after] == [own] * has_snapshot_isolation(mysql.sql("select version()")[0][0])


async def test_the_engine_of_a_handler_keeps_its_switch(mysql, url):
    engine = engine_with_switch(mysql, "OFF")
    seen = []

    @subscriber("a", transactional=True, workers=1)
    def handle(number: int, session: Session):
        seen.append([value for _, value in session.execute(SWITCH)])

    async with App(handle, name="default", broker=url, components=[Sessions(sessionmaker(engine))]).running() as app:
        await app.publish("a", 1)
        await app.publish("a", 2)
        await eventually(lambda: len(seen) == 2)
    engine.dispose()
    assert seen == [["OFF"] * has_snapshot_isolation(mysql.sql("select version()")[0][0])] * 2


async def test_a_mariadb_without_the_switch_is_asked_for_it_once(mysql, url, monkeypatch):
    monkeypatch.setattr(caller_transaction, "_SNAPSHOT_SETTINGS", "@@no_such_variable, 0")
    monkeypatch.setattr(caller_transaction, "has_snapshot_isolation", lambda version: False)
    monkeypatch.setattr(caller_transaction, "_without_snapshot_setting", set())
    async with App(broker=url).running() as app:
        with closing(mysql.connect()) as connection:
            connection.begin()
            await app.publish("a", 1, using=connection)
            monkeypatch.setattr(caller_transaction, "_SNAPSHOT_SETTINGS", "no SQL at all (")
            await app.publish("a", 2, using=connection)
            connection.commit()
    assert mysql.sql("select count(*) from streamfw_message") == [(2,)]


@pytest.mark.sampled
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
        if len(calls) == 3:
            await access.execute("call fail(1213)")
        await access.write(n)

    async with site.subscriber(kind, work, attempts=1) as (handler, components):
        await site.handled(App(handler, name="default", broker=site.with_options(), components=components), [1])
    assert (site.sales(), len(calls)) == ([1], 4)


@pytest.mark.parametrize(
    ("module", "arguments", "errno", "wanted"),
    [
        ("MySQLdb._exceptions", (1213, "Deadlock"), None, True),
        ("pymysql.err", (1020, "Record has changed"), None, True),
        ("mysql.connector.errors", ("Record has changed",), 1020, True),
        ("pymysql.err", (1205, "Lock wait timeout"), None, False),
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
    assert {one: has_snapshot_isolation(f"{one}-MariaDB-log") for one in versions} == versions
    assert not has_snapshot_isolation("26.7.0")


async def test_a_late_renewal_during_a_claim_keeps_the_order_of_its_key(mysql, url, monkeypatch):
    """The claim finds the key free. Then another process renews the first row's lease, which had expired."""
    seen, looks, held_keys = [], [], SqlRows._busy_keys
    lease_of_the_first = "update streamfw_message set token = 7, leased_until = {} where message_id = '1'"

    async def renewed_afterwards(*arguments):
        keys = await held_keys(*arguments)
        if not looks:
            mysql.sql(lease_of_the_first.format(2**62))
        looks.append(keys)
        return keys

    @subscriber("a", ordered_by="key")
    async def handle(number: int):
        seen.append(number)

    async with App(handle, name="default", broker=url).running():
        pass
    async with App(broker=url).running() as web:
        for number in (1, 2):
            await web.publish("a", number, key="key", message_id=str(number))
    mysql.sql(lease_of_the_first.format(1))
    monkeypatch.setattr(SqlRows, "_busy_keys", renewed_afterwards)
    async with App(handle, name="default", broker=url).running():
        await eventually(lambda: len(looks) > 2)
        mysql.sql(lease_of_the_first.format(1))
        await eventually(lambda: len(seen) == 2)
    assert seen == [1, 2]

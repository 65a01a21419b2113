"""An app that has worked outlasts a standby behind its address, and a changed password."""

import asyncio

import pytest

from streamfw import App, subscriber
from streamfw.errors import BrokerRefused, BrokerUnavailable, PublishError
from streamfw_postgres import PostgresBroker, Queue, Transaction, Wal
from tests.helpers import eventually
from tests.services.postgres import NEWEST, own
from tests.services.proxy import Proxy

pytestmark = pytest.mark.slow

NAMES = ("plain", "keyed", "locked", "writing")
CUT = "select pg_terminate_backend(pid, 60000) from pg_stat_activity where application_name like 'streamfw%'"


def app_of(url, handled, *more):
    @subscriber("plain")
    @subscriber("keyed", ordered_by="key")
    @subscriber(Queue("locked", form="rowlock"))
    async def handle(name: str):
        handled.add(name)

    @subscriber("writing", transactional=True, attempts=1)
    async def write(name: str, db: Transaction):
        await db.execute("select pg_current_xact_id()")
        handled.add(name)

    return App(handle, write, *more, name="default", broker=PostgresBroker(url, auto_migrate=True, poll=0.1))


async def works(app, handled):
    await eventually(lambda: app.health().ok or published(app), 60)
    for name in NAMES:
        await app.publish(name, name)
    await eventually(lambda: handled >= set(NAMES) and app.health().ok, 60)


async def published(app):
    try:
        await app.publish("plain", "probe")
    except PublishError:
        return False
    return True


@pytest.fixture(scope="module")
def primary(tmp_path_factory):
    with own(NEWEST, tmp_path_factory.mktemp("primary")) as server:
        yield server


@pytest.mark.long
async def test_an_address_leads_to_a_standby_for_a_while(primary):
    handled, port = set(), primary.facts.port
    with primary.standby() as standby:
        async with Proxy(lambda: asyncio.open_connection("127.0.0.1", port), None) as proxy:
            url = primary.facts.at(proxy.host, proxy.port).dsn
            async with app_of(url, handled).running() as app:
                port = standby.facts.port
                proxy.cut()
                await eventually(lambda: "read-only standby" in str(app.health()), 60)
                assert not await published(app)
                port = primary.facts.port  # open connections stay where they are
                await works(app, handled)
            port = standby.facts.port
            async with PostgresBroker(url).connect() as began_there:
                roles = began_there.publishing, began_there.shared("test")
                for role in roles:
                    with pytest.raises(BrokerUnavailable, match="25006"):
                        await role.fetch("delete from streamfw.message")
                port = primary.facts.port
                for role in roles:
                    await role.fetch("delete from streamfw.message")


async def test_a_changed_password_is_an_outage_on_every_path(primary):
    handled, facts = set(), primary.facts.over_tcp()

    @subscriber(Wal("item"))
    async def changed(row: dict):
        handled.add("changed")

    sql = await facts.connect()
    await sql.execute("create table item (id int primary key)")
    async with app_of(facts.dsn, handled, changed).running() as app:
        await sql.execute("alter role current_user password 'another'")
        await app.publish("writing", "first")
        await eventually(lambda: "password authentication failed" in str(app.health()), 60)
        await sql.execute(f"{CUT}; insert into item values (1)")
        await eventually(lambda: not any(one.ok for one in app.health().subscribers.values()), 60)
        assert not await published(app)
        with pytest.raises(BrokerRefused, match="credentials"):  # one that never worked
            async with PostgresBroker(facts.dsn).connect():
                pass
        await sql.execute(f"alter role current_user password '{facts.password}'")
        await works(app, handled)
        await eventually(lambda: {"first", "changed"} <= handled, 60)
    await sql.close()

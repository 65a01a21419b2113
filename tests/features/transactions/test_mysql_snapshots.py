"""On MySQL, a transaction's first plain read fixes its snapshot. That read must be the handler's own."""

import pytest

from streamfw import App, QueueTable, SharedCommit, current_transaction
from streamfw.inbox import Inbox
from streamfw.jobs import Jobs
from tests.helpers import eventually

from .sites import KINDS, Site
from .test_default_isolation import read_balance

pytestmark = [pytest.mark.slow, pytest.mark.mysql]

WITH_SNAPSHOTS = ["raw", "async session", "session"]  # Django sets read committed


@pytest.fixture
def site(mysql):
    site = Site("mysql", mysql)
    site.sql("create table account (id int primary key, balance int)")
    site.sql("insert into account values (1, 0)")
    return site


async def deposit_and_read(site, db, kind):
    """Commit a deposit on another connection, and return the balance that the handler then sees."""
    site.sql("update account set balance = balance + 1")
    return await read_balance(db, kind)


@pytest.mark.sampled
@pytest.mark.parametrize("has_inbox", [False, True])
@pytest.mark.parametrize("kind", KINDS)
async def test_a_publish_fixes_no_snapshot(site, kind, has_inbox):
    balances = []

    async def work(number, db):
        await db.publish(number)
        balances.append(await deposit_and_read(site, db, kind))

    async with site.subscriber(kind, work, middleware=[Inbox()] * has_inbox) as (handler, components):
        await site.handled(App(handler, name="shop", broker=site.with_options(), components=components), [1, 2])
    assert (balances, site.waiting("sold")) == ([1, 2], [1, 2])


@pytest.mark.sampled
@pytest.mark.parametrize("has_jobs", [False, True])
async def test_unique_keys_fix_no_snapshot_and_see_the_messages_of_their_transaction(site, has_jobs):
    results = []

    async def work(number, db):
        using = current_transaction()
        await app.publish_unique("sold", 1, unique_key="a", using=using)
        await app.publish_unique("sold", 2, unique_key="a", using=using)
        await app.publish_unique("sold", 3, unique_key="b", key="k", using=using)
        await app.publish("sold", 4, key="k", using=using)
        await app.publish_unique("sold", 5, unique_key="b", key="k", if_waiting="replace", using=using)
        await app.publish_unique("sold", 6, unique_key="c", using=using)
        await app.publish("sold", 7, message_id="seven", using=using)
        results.append(await app.cancel("sold", unique_key="c", using=using))
        results.append(await app.cancel("sold", message_id="seven", using=using))
        results.append(await deposit_and_read(site, db, "raw"))

    async with site.subscriber("raw", work, attempts=1) as (handler, _):
        app = App(handler, name="shop", broker=site.with_options(), components=[Jobs("sold")] * has_jobs)
        await site.handled(app, [1])
    assert results == [True, True, 1]
    assert [int(bytes(body)) for (body,) in site.sql("select body from streamfw_message order by id")] == [1, 4, 5]


@pytest.mark.sampled
@pytest.mark.parametrize("form", ["lease", "rowlock"])
async def test_the_claim_of_an_own_table_fixes_no_snapshot(site, form):
    site.sql("create table orders (id int primary key, body json, leased_until datetime(6))")
    site.sql("insert into orders (id, body) values (1, '1'), (2, '2')")
    balances = []

    async def work(number, db):
        balances.append(await deposit_and_read(site, db, "raw"))

    source = QueueTable("orders", id="id", payload="body", leased_until="leased_until", form=form)
    async with (
        site.subscriber("raw", work, source=source, dead_letter=None) as (handler, _),
        App(handler, name="shop", broker=site.with_options()).running(),
    ):
        await eventually(lambda: not site.sql("select 1 from orders"))
    assert balances == [1, 2]


@pytest.mark.sampled
@pytest.mark.parametrize("kind", WITH_SNAPSHOTS)
async def test_a_message_inherits_no_snapshot_from_a_shared_commit(site, kind):
    balances = []

    async def work(number, db):
        balances.append(await deposit_and_read(site, db, kind))

    async with site.subscriber(kind, work, commit=SharedCommit(5, within=60)) as (handler, components):
        await site.handled(App(handler, name="shop", broker=site.with_options(), components=components), range(8))
    assert balances == list(range(1, 9))


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["async session", "session"])
@pytest.mark.parametrize(
    ("engine_options", "expected"),
    [
        ({}, [1, 2]),
        ({"isolation_level": "REPEATABLE READ"}, [1, 1]),
        ({"execution_options": {"isolation_level": "REPEATABLE READ"}}, [1, 1]),
    ],
)
async def test_a_stated_level_replaces_the_default_but_not_a_stricter_engine(site, kind, engine_options, expected):
    balances = []

    async def work(number, db):
        balances.append(await deposit_and_read(site, db, kind))
        balances.append(await deposit_and_read(site, db, kind))

    async with site.subscriber(kind, work, engine_options=engine_options) as (handler, components):
        url = site.with_options(isolation="read_committed")
        await site.handled(App(handler, name="shop", broker=url, components=components), [1])
    assert balances == expected

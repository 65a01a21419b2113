"""After a failover from a frozen primary, handlers with an ORM recover together with plain ones."""

from contextlib import AsyncExitStack

import pytest

from streamfw import App
from tests.helpers import eventually
from tests.services.postgres_pair import pair
from tests.services.proxy import Proxy

from .sites import Site, by_way_of

pytestmark = [pytest.mark.postgres, pytest.mark.slow]

WORKERS = 3
WAYS = {
    "raw": ("raw", {}),
    "async session": ("async session", {}),
    "async session with a ping": ("async session", {"engine_options": {"pool_pre_ping": True}}),
    "async session without an engine": ("async session", {"own_engine": False}),
    "session": ("session", {}),
    "session with a ping": ("session", {"engine_options": {"pool_pre_ping": True}}),
    "django": ("django", {}),
}


@pytest.mark.sampled
@pytest.mark.parametrize("is_busy", [False, True], ids=["idle", "busy"])
@pytest.mark.parametrize("way", WAYS)
async def test_a_handler_leaves_a_frozen_primary_without_waiting_for_a_timeout(way, is_busy, monkeypatch):
    """`command_timeout` does not end during the test, so only the news of the failover can free a worker."""
    monkeypatch.setattr("streamfw_postgres.sessions.database.FAILOVER_CHECK_INTERVAL", 0.5)
    kind, options = WAYS[way]

    async def work(number, db):
        if number < WORKERS:  # they overlap, so the ORM opens a connection for each
            await db.execute("select pg_sleep(0.3)")
        if number == WORKERS:
            await db.execute("select pg_sleep(600) where (select count(*) from sale where id = 100) = 0")
        await db.write(number)

    async with pair() as servers, AsyncExitStack() as stack:
        old = Site("postgresql", servers.primary.facts)
        new = by_way_of(old, servers.standby.facts)
        proxy = await stack.enter_async_context(Proxy.to_tcp("127.0.0.1", old.server.port))
        site = by_way_of(old, old.server.at(proxy.host, proxy.port))
        handler, components = await stack.enter_async_context(site.subscriber(kind, work, workers=WORKERS, **options))
        broker = site.with_options(auto_migrate="true", command_timeout=600, lease=2)
        app = await stack.enter_async_context(App(handler, name="shop", broker=broker, components=components).running())
        await app.publish_many("orders", range(WORKERS))
        await eventually(lambda: len(old.sales()) == WORKERS)
        if is_busy:
            await app.publish("orders", WORKERS)
            await eventually(lambda: old.sql("select pid from pg_stat_activity where wait_event = 'PgSleep'"))
        await servers.replayed()

        servers.primary.own.freeze()
        stack.callback(servers.primary.own.thaw)
        assert await servers.standby.fetchval("select pg_promote()")
        new.sql("insert into sale values (100)")
        proxy.redirect("127.0.0.1", new.server.port)
        async with App(broker=new.url).running() as publisher:
            await publisher.publish_many("orders", range(10, 20))

        expected = [*range(WORKERS + is_busy), *range(10, 20), 100]
        await eventually(lambda: new.sales() == expected and app.health().ok)

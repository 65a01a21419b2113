"""A standby takes over. The URL names both servers."""

import asyncio

import pytest

from streamfw import App, Message, subscriber
from streamfw.errors import BrokerError, PublishError
from streamfw_postgres import PostgresBroker, Wal
from tests.helpers import eventually
from tests.services.postgres_pair import pair

pytestmark = pytest.mark.slow


@pytest.mark.long
async def test_an_app_continues_on_the_promoted_standby() -> None:
    handled: set[int] = set()

    @subscriber("orders", workers=4)
    async def handle(number: int) -> None:
        handled.add(number)

    @subscriber("keyed", workers=4, ordered_by="key")
    async def keyed(number: int) -> None:
        handled.add(number)

    async with pair() as servers:
        admin = servers.primary
        # A commit waits for the standby. Otherwise a failover loses the last ones.
        await admin.set(synchronous_standby_names="*")
        await eventually(
            lambda: admin.fetchval("select count(*) = 1 from pg_stat_replication where sync_state = 'sync'")
        )
        broker = PostgresBroker(servers.url, auto_migrate=True, poll=0.2)
        app = App(handle, keyed, name="default", broker=broker)
        async with app.running():
            accepted = await _publish(app, range(100))
            await eventually(lambda: accepted <= handled)
            await asyncio.to_thread(admin.own.kill)
            during = asyncio.create_task(_publish(app, range(100, 120)))
            await servers.promote()
            accepted |= await during
            accepted |= await _publish(app, range(200, 300))
            assert len(accepted) >= 200
            await eventually(lambda: accepted <= handled, 60)
            await eventually(lambda: app.health().ok)  # A failed renewal counts until the next one has succeeded.


@pytest.mark.long
async def test_changes_keep_their_ids_on_the_promoted_standby() -> None:
    """So that an inbox knows those that come again."""
    seen: list[tuple[int, str]] = []
    hold = asyncio.Event()

    @subscriber(Wal("orders", failover=True), workers=5)
    async def handle(row: dict[str, int], message: Message) -> None:
        seen.append((row["id"], message.message_id))
        if row["id"] == 3:
            await hold.wait()

    async with pair() as servers:
        await servers.primary.execute("create table orders (id int primary key)")
        await servers.configure(sync_slots=True)
        broker = PostgresBroker(servers.url, auto_migrate=True)
        async with App(handle, name="default", broker=broker).running():
            await servers.slots_synced()
            await servers.primary.execute("insert into orders select generate_series(1, 3)")
            await eventually(lambda: len(seen) == 3)
            await servers.replayed()
            await servers.promote()
            hold.set()
            await servers.primary.execute("insert into orders values (4)")
            await eventually(lambda: seen and seen[-1][0] == 4, 60)
    assert len(seen) == 7, "the whole transaction comes again"
    assert len(set(seen)) == 4, "with the same ids"


async def _publish(app: App, numbers: range) -> set[int]:
    """Publish, and try again for a while if the server is away. Return the accepted numbers."""
    accepted = set()
    for number in numbers:
        for _ in range(100):
            try:
                await app.publish("orders" if number % 2 else "keyed", number, key=str(number % 7))
            except BrokerError, PublishError:
                await asyncio.sleep(0.2)
                continue
            accepted.add(number)
            break
    return accepted


async def test_commits_that_wait_for_an_absent_standby_do_not_pile_up(own_postgres) -> None:
    sql, errors = await own_postgres.facts.connect(), []
    waiting = "select count(*) from pg_stat_activity where wait_event = 'SyncRep'"

    async def publishes() -> bool:
        try:
            return bool(await app.publish("q", 1))
        except PublishError as error:
            errors.append(str(error))
            return False

    async def commits_wait() -> bool:
        return not await publishes()

    broker = PostgresBroker(own_postgres.facts.dsn, auto_migrate=True, command_timeout=1)
    async with App(broker=broker).running() as app:
        await eventually(publishes)
        await sql.execute("alter system set synchronous_commit = on")
        await sql.execute("alter system set synchronous_standby_names = 'absent'")
        await sql.execute("select pg_reload_conf()")
        await eventually(commits_wait)
        for _ in range(3):
            assert not await publishes()
        assert "wait for a synchronous standby" in errors[-1]
        assert await sql.fetchval(waiting) == 1
        await sql.execute("alter system reset synchronous_standby_names")
        await sql.execute("select pg_reload_conf()")
        await eventually(publishes)
    await sql.close()

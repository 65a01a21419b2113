"""An ordered retry that leaves its process keeps its pause, its attempt, and its key."""

import pytest

from streamfw import App, Retry, subscriber
from streamfw.administration import Retrying
from streamfw.broker import Subscription
from streamfw.memory import MemoryBroker
from tests.features.rows.leased_kit import LEASE, table_in
from tests.helpers import eventually

stores = pytest.mark.parametrize("table", ["sqlite", "mysql", "postgres"], indirect=True)


@pytest.fixture(params=["memory", "sqlite", "mysql", "postgres"])
async def table(request, migrated):
    if request.param == "memory":
        yield None
        return
    async with table_in(request.param, request) as table:
        yield table


class Shop:
    """Its one worker defers negative numbers for `pause` seconds."""

    def __init__(self, table, pause, **options):
        self._broker = MemoryBroker() if table is None else table.broker()
        self.seen = []

        @subscriber("q", group="g", ordered_by="key", workers=1, **options)
        async def work(number: int) -> None:
            self.seen.append(number)
            if number < 0:
                raise Retry(after=pause)

        self._work = work

    def running(self):
        return App(self._work, broker=self._broker).running()

    async def until_seen(self, app, number, key):
        await app.publish("q", number, key=key)
        await eventually(lambda: number in self.seen)


async def stored_retries(app):
    retries = await Retrying.of(app.connection()).retries(Subscription("q", "g", ordered_by="key"))
    return sorted((retry.key, retry.attempt, retry.holds_key) for retry in retries)


async def test_a_retry_holds_its_key_after_a_restart(table):
    shop = Shop(table, LEASE / 2)
    async with shop.running() as app:
        await shop.until_seen(app, -1, "a")
        await app.publish("q", 2, key="a")
        await shop.until_seen(app, 3, "b")
    async with shop.running() as app:
        await app.publish("q", 4, key="a")
        await shop.until_seen(app, 5, "b")
        assert shop.seen == [-1, 3, 5]
        assert await stored_retries(app) == [("a", 2, True)]


async def test_a_retry_holds_its_key_after_it_has_made_room(table):
    shop = Shop(table, LEASE / 2, prefetch=4, held=4)
    async with shop.running() as app:
        await shop.until_seen(app, -1, "a")
        await app.publish_many("q", range(10, 30), key="a")
        await shop.until_seen(app, 3, "b")
        await shop.until_seen(app, 4, "b")
    assert shop.seen == [-1, 3, 4]


@stores
async def test_each_pause_beyond_the_lease_is_stored_at_once(table):
    """Otherwise a crash would cut it short, and count as an attempt."""

    async def nothing_is_leased():
        return not await table.leased()

    shop = Shop(table, 2 * LEASE)
    async with shop.running() as app:
        for number, key in ((-1, "a"), (-2, "b")):
            await app.publish("q", number, key=key, message_id=str(number))
            await eventually(lambda number=number: number in shop.seen)
            await eventually(nothing_is_leased)
            await app.publish("q", 9, key=key, message_id="9")
        await shop.until_seen(app, 3, "c")
        assert shop.seen == [-1, -2, 3]
        assert await stored_retries(app) == [("a", 2, True), ("b", 2, True)]

import asyncio

from streamfw.contracts.store.marks import MarkStore
from streamfw_postgres import PostgresBroker


async def test_a_locked_mark_delays_no_other_consumer_and_no_renewal(shop):
    async with PostgresBroker(shop.database.dsn, command_timeout=3600).connect() as connection:
        marks = MarkStore.of(connection).marks()
        await marks.claim("a", ["1"], "me", 60)
        async with shop.sql.transaction():
            await shop.sql.execute("select from streamfw.inbox for update")
            blocked = asyncio.create_task(marks.finish("a", ["1"], "me"))
            assert await marks.claim("b", ["1", "2"], "me", 60) == {}
            await marks.finish("b", ["1"], "me")
            await marks.renew("me", 9000, [("a", "1"), ("b", "2")])
            assert (await marks.claim("b", ["2"], "other", 60))["2"] > 60
            assert not blocked.done()
        await blocked
        assert await marks.known("a", ["1"]) == {"1"}

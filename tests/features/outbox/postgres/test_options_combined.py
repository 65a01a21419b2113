"""Options of a publish together: unique keys, windows, strict names and delays."""

import pytest

from streamfw import App, subscriber
from streamfw.errors import Unroutable


@pytest.fixture(params=["memory", "postgres"])
def broker(request, url):
    return "memory://" if request.param == "memory" else url


@pytest.mark.parametrize("by", ["unique_key", "message_id"])
async def test_cancelling_ends_the_window(broker, by):
    async with App(broker=broker).running() as app:
        for _ in range(2):
            assert (await app.publish_unique("q", 1, "a", message_id="a", window=600)).how == "new"
            assert await app.cancel("q", **{by: "a"})


async def test_strict_names_hold_for_unique_messages(broker):
    @subscriber("q")
    async def handle(number: int) -> None: ...

    async with App(handle, name="default", broker=broker, strict_names=True).running() as app:
        assert (await app.publish_unique("q", 1, "a")).how == "new"
        with pytest.raises(Unroutable):
            await app.publish_unique("typo", 1, "a")


async def test_a_delay_to_a_strict_name_runs_from_the_publish(url, sql):
    async with sql.transaction():
        await sql.execute("select streamfw.register_group('q', 'a'), pg_sleep(0.05)")
        await App(broker=url, strict_names=True).publish("q", 1, delay=1, using=sql)
        assert await sql.fetchval("select run_at >= now() + '1.05 s' from streamfw.message")

"""Creating groups, and removing messages that no group has yet."""

import pytest

from streamfw import App, discarding, subscriber
from streamfw.broker import Subscription
from streamfw.errors import BrokerRefused, Unsupported
from streamfw_redis import Channel, RedisBroker


async def test_messages_that_wait_for_a_first_group_can_be_removed(own_redis, client):
    async with App(broker=RedisBroker(own_redis.url)).running() as app:
        first, *_ = await app.publish_many("orders", [1, 2, 3])
        nobody = Subscription("orders", "")
        assert (await discarding.purge(app.connection(), Subscription("orders", "unknown"))).count == 0
        assert (await discarding.discard(app.connection(), nobody, first)).count == 1
        assert client.xlen("orders") == 2
        assert (await discarding.purge(app.connection(), nobody)).count == 2
        assert client.xlen("orders") == 0


async def test_a_channel_has_no_group_and_nothing_to_purge(own_redis):
    @subscriber(Channel("news"))
    async def listen(text: str) -> None: ...

    @subscriber("news")
    async def work(text: str) -> None: ...

    async with App(listen, broker=RedisBroker(own_redis.url)).running() as app:
        assert [group.left_out for group in await app.create_groups()] == ["a channel stores nothing"]
        with pytest.raises(Unsupported, match="on the channel 'news': it stores nothing"):
            await discarding.purge(app.connection(), app.build().subscribers[0].subscription)
        with pytest.raises(BrokerRefused, match=r"is a channel at .*, so it has no groups"):
            await App(work, name="default", broker=RedisBroker(own_redis.url)).create_groups()

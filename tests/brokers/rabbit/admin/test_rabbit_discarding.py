"""What a purge or a discard cannot reach on RabbitMQ, and how the operator learns that."""

from streamfw import App, discarding, subscriber
from streamfw.broker import Subscription
from streamfw_rabbit import RabbitBroker


def shop(rabbit):
    @subscriber("orders")
    async def ship(order: int) -> None: ...

    app = App(ship, name="shop", broker=RabbitBroker(rabbit.url))
    return app, app.build().subscribers[0].subscription


async def test_delayed_messages_stay_and_are_counted(rabbit):
    app, group = shop(rabbit)
    await app.create_groups()
    async with App(broker=RabbitBroker(rabbit.url)).running() as operator:
        await operator.publish_many("orders", [1, 2])
        delayed = await operator.publish("orders", 3, delay=600)
        discarded = await discarding.discard(operator.connection(), group, delayed)
        purged = await discarding.purge(operator.connection(), group)
        assert (await discarding.purge(operator.connection(), Subscription("unknown", "shop"))).count == 0
    assert discarded.count == 0 and "while it is delayed or in a retry queue, as 1 are" in discarded.notes[0]
    assert (purged.count, purged.notes) == (2, ["1 delayed messages stay: they wait once for all groups of the name."])


async def test_a_purge_under_running_workers_says_that_they_keep_their_messages(rabbit):
    app, group = shop(rabbit)
    async with app.running():
        removed = await discarding.purge(app.connection(), group)
    assert removed.notes == ["Messages that running workers have fetched stay. RabbitMQ does not count them."]

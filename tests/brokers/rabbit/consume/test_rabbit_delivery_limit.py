"""The delivery limit of new and existing queues, to which even orderly restarts count."""

import re
import shlex

import pytest

from streamfw import App, Retry, subscriber
from streamfw.broker import Subscription
from streamfw.discarding import discard
from streamfw_rabbit import RabbitBroker, RabbitQueue
from streamfw_rabbit.errors import TopologyMismatch
from tests.brokers.rabbit.rabbit_broker_kit import connected, member, outgoing, send, source_of
from tests.helpers import eventually, pumps_of


@pytest.mark.long
async def test_restarts_make_no_dead_letters_of_waiting_messages(rabbit):
    async with connected(rabbit) as connection:
        for start in range(23):
            async with member(connection, "orders", ordered_by="key", dead_letter="orders.dead") as one:
                if start == 0:
                    await send(connection, *(outgoing("orders", b"%d" % number, key="k") for number in range(3)))
                assert [delivery.body for delivery in await one.take(3)] == [b"0", b"1", b"2"]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("existing", "options", "opened"),
    [
        (20, {}, 20),
        (1_000_000, {}, 1_000_000),
        (20, {"retry": False}, 20),
        (30, {}, None),
        (20, {"delivery_limit": 1_000_000}, None),
        (1_000_000, {"delivery_limit": 20}, None),
        (1_000_000, {"retry": False}, None),  # nothing would end a crash loop
    ],
)
async def test_an_existing_queue_opens_with_either_default(rabbit, other, existing, options, opened):
    await other.declare("orders", delivery_limit=existing)
    source = RabbitQueue("orders", **options)
    async with connected(rabbit) as connection:
        check = connection.check_subscription(Subscription("orders", "shop", source=source))
        if opened is None:
            with pytest.raises(TopologyMismatch, match="State the limit that it has"):
                await check
            return
        await check
        async with member(connection, "orders", source=source) as one:
            assert source_of(one)._plan.delivery_limit == opened


@pytest.mark.parametrize(("configure", "limit"), [(".*", 1_000_000), ("^orders$", 20)])
async def test_a_new_queue_gets_the_high_limit_only_if_its_crashes_can_be_counted(rabbit, configure, limit):
    rabbit.permit(configure=configure)
    async with connected(rabbit) as connection, member(connection, "orders", source=RabbitQueue("orders")) as one:
        assert source_of(one)._plan.delivery_limit == limit


@pytest.mark.long
@pytest.mark.parametrize("source", ["orders", RabbitQueue("orders", retry=False)], ids=["usual", "no retry queues"])
async def test_the_warning_comes_in_time_and_its_remedy_saves_the_others(rabbit, caplog, source):
    shipped = []

    @subscriber(source, ordered_by="key")
    async def ship(number: int) -> None:
        if number == 0:
            raise Retry(600)
        shipped.append(number)

    async with App(ship, name="shop", broker=RabbitBroker(rabbit.url, delivery_limit=20)).running():
        pass  # the queue now exists with that limit
    app = App(ship, name="shop", broker=rabbit.url)
    for start in range(11):
        assert "delivery limit" not in caplog.text
        async with app.running():
            if start == 0:
                ids = [await app.publish("orders", number, key="k") for number in range(10)]
            subscription = pumps_of(app)[0].source._subscription
            await eventually(lambda pump=subscription.pump: pump.held[0])
    (warning,) = [line for line in caplog.messages if "delivery limit (20)" in line]
    assert "10 times" in warning
    assert shlex.split(re.search("`(.*)`", warning)[1])[1:6] == ["discard", "orders", ids[0], "--group", "shop"]

    async with connected(rabbit) as connection:
        assert (await discard(connection, subscription, ids[0], dead_letter=True)).count == 1
    async with app.running():
        await eventually(lambda: len(shipped) == 9)
    assert shipped == list(range(1, 10))

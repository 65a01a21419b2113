"""Sources that have no queue to create or to purge say so, and what to do instead."""

import pytest

from streamfw import App, discarding
from streamfw.broker import Subscription
from streamfw.errors import Unsupported
from streamfw_kafka import KafkaBroker, Topic
from streamfw_postgres import PostgresBroker, Wal
from streamfw_rabbit import RabbitBroker, RabbitQueue, Stream


@pytest.mark.parametrize(
    ("broker", "subscription", "text"),
    [
        (KafkaBroker("kafka://127.0.0.1:1"), Subscription("orders", ""), "keeps its records; delete the topic"),
        (
            KafkaBroker("kafka://127.0.0.1:1"),
            Subscription("orders.*", "shop", source=Topic("orders.*", pattern=True)),
            "name one of its topics",
        ),
        (
            PostgresBroker("postgres://127.0.0.1:1/none"),
            Subscription("orders", "shop", source=Wal("orders")),
            "drop its slot with `streamfw postgres slots --drop NAME`",
        ),
        (RabbitBroker("amqp://127.0.0.1:1"), Subscription("orders", "shop", source=Stream("orders")), "stream"),
    ],
    ids=["kafka without a group", "kafka pattern", "postgres wal", "rabbit stream"],
)
async def test_a_purge_is_refused_before_anything_is_sent(broker, subscription, text):
    with pytest.raises(Unsupported, match=text):
        await discarding.purge(broker.new_connection(), subscription)


@pytest.mark.rabbit
async def test_rabbit_creates_only_queues_that_outlast_their_subscriber(rabbit):
    app = App(broker=RabbitBroker(rabbit.url))
    for source in RabbitQueue("screens", type="classic", exclusive=True), RabbitQueue("theirs", declare="off"):

        async def handle(text: str) -> None: ...

        app.subscriber(source)(handle)
    assert [group.left_out for group in await app.create_groups()] == [
        "its queue exists only while its subscriber runs",
        "declare='off' leaves its queue to the server's operator",
    ]

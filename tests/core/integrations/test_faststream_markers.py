"""Parameters that only FastStream can fill are refused at build, if no message could succeed."""

import warnings
from typing import Annotated, Any

import fastapi
import faststream
import pytest
from faststream import kafka
from faststream.kafka import annotations, message
from pydantic import BaseModel

from streamfw import App, Message, subscriber
from streamfw.testing import TestApp

with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # FastStream has deprecated them
    from faststream.kafka import fastapi as of_kafka
    from faststream.redis import fastapi as of_redis


class Order(BaseModel):
    id: int


def handlers(kind: Any) -> dict[str, Any]:
    def provider(taken: kind) -> str: ...
    def outer(inner: Annotated[str, fastapi.Depends(provider)]) -> str: ...
    async def provided(order: Order, value: Annotated[str, fastapi.Depends(provider)]) -> None: ...
    async def nested(order: Order, value: Annotated[str, faststream.Depends(outer)]) -> None: ...
    def last(order: Order, taken: kind) -> None: ...
    async def first(taken: kind, order: Order) -> None: ...
    async def alone(taken: kind) -> None: ...

    return {one.__name__: one for one in (provided, nested, last, first, alone)}


@pytest.mark.parametrize(
    ("kind", "advice", "working"),
    [
        (of_kafka.KafkaMessage, "streamfw's Message", ()),
        (of_redis.RedisChannelMessage, "streamfw's Message", ()),
        (of_kafka.Logger, "logging.getLogger", ()),
        (of_kafka.ContextRepo, "State", ()),
        (of_kafka.KafkaBroker, "Publisher", ()),
        (Annotated[dict, of_kafka.Context("pool")], "State", ()),
        (kafka.KafkaMessage, "streamfw's Message", ()),
        (message.KafkaMessage, "streamfw's Message", ()),
        (annotations.KafkaProducer, "Publisher", ()),
        (faststream.ContextRepo, "State", ()),
        (faststream.Logger, "logging.getLogger", ("provided", "nested")),
        (Annotated[dict, faststream.Context("pool")], "State", ()),
    ],
)
def test_they_are_refused_with_their_replacement(kind: Any, advice: str, working: tuple[str, ...]) -> None:
    for name, handler in handlers(kind).items():
        app = App(subscriber("orders")(handler), broker="memory://")
        if name in working:
            app.build()
            continue
        with pytest.raises(ExceptionGroup) as raised:
            app.build()
        (error,) = raised.value.exceptions
        assert "parameter 'taken': only FastStream can fill it" in str(error), name
        assert advice in str(error), name


def test_the_handler_does_not_take_the_body_in_place_of_such_a_provider() -> None:
    def tenant(order: Order, taken: of_kafka.KafkaMessage) -> str: ...

    @subscriber("orders")
    async def ship(name: Annotated[str, fastapi.Depends(tenant)]) -> None: ...

    with pytest.RaisesGroup(pytest.RaisesExc(match="tenant: parameter 'taken'.*Message")):
        App(ship, broker="memory://").build()


async def test_what_works_is_kept() -> None:
    seen = []

    def optional(taken: kafka.KafkaMessage = None, region: str = faststream.Context(default="eu")) -> list[object]:
        return [taken, region]

    def overridden(taken: of_kafka.KafkaMessage) -> str: ...

    @subscriber("orders")
    async def ship(
        order: Order,
        message: Annotated[Message, of_kafka.Context("message")],
        defaults: Annotated[list, faststream.Depends(optional)],
        fake: Annotated[str, fastapi.Depends(overridden)],
    ) -> None:
        seen.extend([message.name, *defaults, fake])

    async with TestApp(App(ship), dependency_overrides={overridden: lambda: "fake"}) as tb:
        await tb.publish("orders", Order(id=1))
        await tb.settle()
    assert seen == ["orders", None, "eu", "fake"]

"""Code in the style of FastStream gets a remedy."""

from dataclasses import dataclass
from typing import Annotated

import msgspec
import pytest
from pydantic import BaseModel, Field

from streamfw import App, Header, Router, subscriber
from streamfw.testing import TestApp
from streamfw_kafka import Topic
from streamfw_nats import NatsConsumer
from streamfw_rabbit import Exchange, MemoryOffsets, RabbitQueue, Stream


async def plain(body: bytes) -> None: ...


def app_of(handler=plain, source="logs", broker="memory://", **options) -> App:
    router = Router()
    router.subscriber(source, **options)(handler)
    return App(router, name="default", broker=broker)


def bound(key: str, kind: str = "topic", queue=RabbitQueue, **options):
    return queue("logs", exchange=Exchange("events", kind), bind=key, **options)


@pytest.mark.parametrize(
    ("scheme", "source", "remedy"),
    [
        ("nats", "logs.{level}", "NatsConsumer("),
        ("nats", "logs.#", "NatsConsumer("),
        ("nats", NatsConsumer("logs.{level}", stream="A", durable="b"), "write 'logs.*'"),
        ("nats", NatsConsumer("logs.#", stream="A", durable="b"), "write 'logs.>'"),
        ("amqp", bound("logs.{level}"), "write 'logs.*'"),
        ("amqp", bound("{app}.logs.>", queue=Stream, store=MemoryOffsets()), "write '*.logs.#'"),
        ("amqp", bound("logs.{level}", "direct"), "'logs.*' on an exchange of type \"topic\""),
        ("amqp", bound("logs.*", "direct"), "'logs.*' on an exchange of type \"topic\""),
        ("kafka", Topic("all", pattern="logs.{level}"), "write 'logs.[^.]+'"),
        ("nats", NatsConsumer("logs.*.>", stream="A", durable="b"), None),
        ("amqp", bound("logs.*.#"), None),
        ("amqp", bound("logs.{level}", "fanout"), None),
        ("kafka", Topic("all", pattern=r"logs\.\d{2}"), None),
    ],
)
def test_a_wildcard_that_the_server_does_not_know(scheme, source, remedy):
    app = app_of(source=source, broker=f"{scheme}://127.0.0.1:1")
    app._ignore_refusals()
    findings = [*app.build().refusals, *app.build().warnings]
    assert [remedy in str(finding) for finding in findings] == ([True] if remedy else [])


class InStruct(msgspec.Struct):
    item: str
    amount: int = Field(gt=0)


@dataclass
class InDataclass:
    amount: int = Field(gt=0)


class InModel(BaseModel):
    amount: int = Field(gt=0)


async def body(amount: int = Field(gt=0)) -> None: ...
async def meta(amount: int = msgspec.Meta(gt=0)) -> None: ...
async def header(amount: Annotated[int, Header("amount")] = Field(gt=0)) -> None: ...
async def in_struct(orders: list[InStruct]) -> None: ...
async def in_dataclass(order: InDataclass) -> None: ...
async def in_model(order: InModel) -> None: ...
async def annotated(amount: Annotated[int, Field(gt=0)] = Field(description="in cents")) -> None: ...


@pytest.mark.parametrize("handler", [body, meta, header, in_struct, in_dataclass])
def test_a_constraint_in_a_default_value(handler):
    with pytest.raises(ExceptionGroup, match=r"is not checked: write amount: Annotated\["):
        app_of(handler).build()


@pytest.mark.parametrize(("handler", "payload"), [(annotated, -1), (in_model, {"amount": -1})])
async def test_enforced_constraints_get_no_warning(handler, payload):
    assert app_of(handler).build().warnings == []
    async with TestApp(app_of(handler), raise_errors=False) as tb:
        await tb.publish("logs", payload)
        await tb.settle()
    tb.assert_dead_lettered(handler, times=1, reason="greater than 0")


def test_two_sources_in_one_decorator():
    for mark in (subscriber, Router().subscriber, App().subscriber):
        with pytest.raises(TypeError, match="one @subscriber per queue"):
            mark("orders", "refunds")
        with pytest.raises(TypeError, match="exchange="):
            mark(RabbitQueue("orders"), Exchange("events"))

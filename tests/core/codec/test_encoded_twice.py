"""A payload that was turned into text before it was published."""

import json

import msgspec
import pydantic
import pytest

from streamfw import App, subscriber
from streamfw.codec import JsonCodec, MsgpackCodec, undecoded
from streamfw.errors import DecodeError


class Order(msgspec.Struct):
    id: int


class Model(pydantic.BaseModel):
    id: int


def error_of(codec, kind, payload):
    body = codec.encode(payload)
    with pytest.raises((msgspec.ValidationError, pydantic.ValidationError)) as caught:
        codec.decoder(kind)(body)
    return str(undecoded(caught.value, body))


@pytest.mark.parametrize("codec", [JsonCodec(), MsgpackCodec()])
@pytest.mark.parametrize("kind", [Order, Model, Order | None, dict, list[Model]])
def test_the_error_names_the_cause(codec, kind):
    assert "encoded twice, by json.dumps()" in error_of(codec, kind, json.dumps({"id": 1}))
    assert "through str()" in error_of(codec, kind, str({"id": 1}))
    assert "streamfw encodes it" not in error_of(codec, kind, "tea")


async def test_a_reply_and_the_remedy_with_bytes():
    @subscriber("orders")
    async def echo(order: Order) -> str:
        return json.dumps({"id": order.id})

    async with App(echo, broker="memory://").running() as app:
        with pytest.raises(DecodeError, match="encoded twice"):
            await app.request("orders", b'{"id": 1}', Order, timeout=120)

"""JSON with a BOM, and the limits of a message's other parts."""

import asyncio

import msgspec
import pydantic
import pytest

from streamfw import App, Batch, subscriber
from streamfw.codec import JsonCodec, MsgpackCodec, decoded
from streamfw.errors import TooLarge
from streamfw.vocabulary.sizes import LONGEST

BOM = b"\xef\xbb\xbf"


class Order(pydantic.BaseModel):
    id: int


@subscriber("twice", run_in="process")
def twice(number: int) -> bytes:
    return BOM + b"%d" % (2 * number)


@pytest.mark.slow
async def test_every_kind_of_handler_reads_json_with_a_bom():
    seen = asyncio.Queue()

    @subscriber("orders", group="plain")
    async def plain(order: dict[str, int] | None) -> None:
        seen.put_nowait(("plain", order))

    @subscriber("orders", group="batch", batch=Batch(1))
    async def batch(orders: list[Order]) -> None:
        seen.put_nowait(("batch", orders))

    @subscriber("orders", group="raw")
    async def raw(order: bytes) -> None:
        seen.put_nowait(("raw", order))

    app, body = App(plain, batch, raw, twice, broker="memory://"), BOM + b'{"id": 1}'
    async with app.running():
        await app.publish("orders", body)
        assert dict([await seen.get() for _ in range(3)]) == {"plain": {"id": 1}, "batch": [Order(id=1)], "raw": body}
        assert await app.request("twice", BOM + b"21", int, timeout=120) == 42


def test_a_bom_hides_no_other_error():
    with pytest.raises(msgspec.ValidationError, match="Expected `int`"):
        decoded(JsonCodec().decoder(int), BOM + b'"x"')
    with pytest.raises(msgspec.DecodeError):
        decoded(MsgpackCodec().decoder(int), BOM + b"\x01")


async def test_parts_beyond_the_limit_are_refused():
    app, long = App(broker="memory://"), "x" * (LONGEST + 1)
    async with app.running():
        await app.publish("orders", 1, key=long[1:], headers={"a": long[2:]})
        for publish in (
            *(app.publish("orders", 1, **{name: long}) for name in ("key", "message_id", "correlation_id")),
            app.publish("orders", 1, headers=[("a", "x" * 1024)] * 1024),
            app.publish(long, 1),
            app.publish_unique("orders", 1, long),
        ):
            with pytest.raises(TooLarge, match="the limit is 1,048,576") as caught:
                await publish
            assert len(str(caught.value)) < 1000

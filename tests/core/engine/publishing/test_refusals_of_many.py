"""Errors of publishes that are not raised: those of `forward` and of replies."""

import pytest

from streamfw import App, Outgoing, subscriber
from streamfw.errors import Unroutable
from streamfw.util.log_throttle import LogThrottle
from tests.helpers import eventually, pumps_of


async def test_forward_returns_its_errors():
    messages = [Outgoing(name=name, body=b"1", message_id="m") for name in ("a", "b", "a")]
    async with App(broker="memory://", strict_names=True).running() as app:
        assert [type(result) for result in await app.forward(messages)] == [Unroutable] * 3


@pytest.mark.parametrize(("address", "is_logged"), [("answers", True), ("streamfw.reply.gone", False)])
async def test_a_reply_that_no_queue_takes(address, is_logged, caplog):
    async def unroutable(message, call_next):
        if message.is_reply:
            raise Unroutable("no queue")
        return await call_next(message)

    @subscriber("orders", replies_to=["*"])
    async def answer(order: int) -> int:
        return order

    async with App(answer, broker="memory://", publish_middleware=[unroutable]).running() as app:
        await app.publish_many("orders", [1, 2], reply_to=address)
        await eventually(lambda: pumps_of(app)[0].counters.acked == 2)
    assert [f"no reply to {address!r}, because no queue" in text for text in caplog.messages] == [True] * is_logged


def test_many_names_get_few_lines():
    seldom = LogThrottle()
    assert sum(seldom.record(number) is not None for number in range(1000)) == 101

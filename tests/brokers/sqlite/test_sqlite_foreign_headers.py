"""A column of headers that another program has filled with something else."""

import pytest

from streamfw import App, Backoff, subscriber
from streamfw.broker import Subscription
from tests.helpers import eventually


@pytest.mark.parametrize("headers", ["not JSON", '{"tenant": 5}'])
async def test_the_message_can_be_shown_rescheduled_and_retried(file, headers):
    calls = []

    @subscriber("orders", max_age=3600, backoff=Backoff(first=600, max=600))
    async def ship(order: int) -> None:
        calls.append(order)
        raise ValueError("no stock")

    app = App(ship, name="shop", broker=file.broker())
    await app.create_groups()
    async with App(broker=file.broker()).running() as operator:
        id = await operator.publish("orders", 1, delay=600)
        file.script(f"update streamfw_message set headers = cast('{headers}' as blob)")
        assert await operator.reschedule("orders", 0, message_id=id)
        (shown,) = await eventually(lambda: operator.connection().peek(Subscription("orders", "shop"), 10))
        assert (shown.message_id, len(shown.headers)) == (id, 0)
        async with app.running():
            (retry,) = await eventually(lambda: operator.connection().retries(Subscription("orders", "shop")))
    assert (retry.message_id, calls) == (id, [1])
    assert file.column("select cast(headers as text) from streamfw_message") == [headers]

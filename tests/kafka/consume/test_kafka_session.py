"""An ordered member that cannot reach the server. tests/guarantees has the same for the other brokers."""

import asyncio

import pytest

from streamfw import App, subscriber
from streamfw_kafka import KafkaBroker
from tests.helpers import eventually
from tests.kafka.kafka_apps import QUICK, fill, numbers, topic


@pytest.mark.soak
@pytest.mark.parametrize("replaced", [True, False])
async def test_a_member_ends_its_handlers_before_its_session(own_kafka, replaced):
    kafka, steps = own_kafka.facts, []
    name = await topic(kafka, 1)
    await fill(kafka, name, numbers(range(3)), key=b"key")

    def app_at(url):
        @subscriber(name, ordered_by="key", attempts=1)
        async def handle(number: int) -> None:
            steps.append(("begin", number))
            try:
                if len(steps) == 1:
                    await asyncio.Event().wait()
            finally:
                steps.append(("end", number))

        return App(handle, name="shop", brokers={"default": KafkaBroker(url, **QUICK)}, drain_timeout=1)

    (proxy,) = own_kafka.proxies()
    async with proxy, app_at(kafka.proxied_url).running():
        await eventually(lambda: steps)
        proxy.black_hole()
        if replaced:
            async with app_at(kafka.url).running():
                await eventually(lambda: ("end", 2) in steps)
        else:
            await eventually(lambda: ("end", 0) in steps)
        proxy.resume()
        await eventually(lambda: ("end", 2) in steps)
    assert steps[:8] == [(step, number) for number in (0, 0, 1, 2) for step in ("begin", "end")]

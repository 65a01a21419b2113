"""A handler's timeout that runs out while a full broker lets its publish wait."""

import pytest

from streamfw import App, Backoff, Batch, Message, Publisher
from streamfw.contracts.worker_state import WorkerState
from streamfw.memory.broker import MemoryBroker
from tests.helpers import eventually

OPTIONS = {"attempts": 1, "timeout": 0.05, "backoff": Backoff(first=0.01, max=0.01)}


def app_with_full_broker():
    full = MemoryBroker("memory://", max_messages=1, publish_timeout=3600)
    return App(brokers={"default": MemoryBroker(), "full": full}, publishers=[Publisher("out", broker="full")])


@pytest.mark.parametrize("batch", [False, True])
async def test_a_waiting_publish_uses_no_attempt(batch, monkeypatch):
    monkeypatch.setattr(
        WorkerState, "timed_out_waiting", lambda slot, seconds: slot.has_timed_out
    )  # a pause of the machine must not decide
    app, attempts = app_with_full_broker(), []

    async def one(message: Message) -> None:
        attempts.append(message.attempt)
        await app.publish("out", 1, broker="full")

    async def many(messages: list[Message]) -> None:
        attempts.extend(message.attempt for message in messages)
        await app.publish_many("out", [1], broker="full")

    app.subscriber("in", batch=Batch(2, wait=0) if batch else None, **OPTIONS)(many if batch else one)
    async with app.running():
        await app.publish("out", 0, broker="full")
        await app.publish("in", 1)
        await eventually(lambda: len(attempts) >= 3)
    assert set(attempts) == {1}


@pytest.mark.parametrize(("seconds", "expired", "expected"), [(6, True, True), (4, True, False), (6, False, False)])
def test_the_publish_must_have_taken_most_of_the_time(seconds, expired, expected):
    slot = WorkerState(None, lambda: 10.0)
    if expired:
        slot.record_stop("timeout")
    assert slot.timed_out_waiting(seconds) is expected

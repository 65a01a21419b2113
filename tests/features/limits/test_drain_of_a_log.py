"""A drain on a log handles the messages that keep the position from advancing. These need their limits too."""

import asyncio

import pytest

from streamfw import App, Limit, Message, subscriber
from streamfw.brokerkit.local_rates import MemoryRates
from streamfw.errors import BrokerError
from tests.conformance.synthetic import PositionalBroker
from tests.virtual_time import in_virtual_time, now

DRAIN_TIMEOUT = 300
HANDLER_SECONDS = 10  # longer than a reservation is valid, so the next message needs the store again
STORED_LIMITS = [Limit(5), Limit(5, per=60), Limit(5, per=60, by="key")]


async def drain_with_a_gap(limit, before_drain=lambda: None):
    """Drain while "slow" runs, "gap" waits behind it, and the later "quick" is done.

    Return the handled messages, and the seconds that the drain took.
    """
    handled = []

    @subscriber("jobs", workers=2, ordered_by="key", limit=limit)
    async def work(message: Message) -> None:
        if message.message_id == "slow":
            await asyncio.sleep(HANDLER_SECONDS)
        handled.append(message.message_id)

    brokers = {"default": PositionalBroker(partitions=1), "db": "memory://"}
    async with App(
        work, name="default", brokers=brokers, store="db", drain_timeout=DRAIN_TIMEOUT, watchdog=None
    ).running() as app:
        for message_id, key in [("slow", "a"), ("gap", "a"), ("quick", "b")]:
            await app.publish("jobs", 1, message_id=message_id, key=key)
        await asyncio.sleep(HANDLER_SECONDS / 2)
        assert handled == ["quick"]
        before_drain()
        began = now()
    return handled, now() - began


@pytest.mark.parametrize("limit", [*STORED_LIMITS, Limit(5, each_process=True)], ids=repr)
@in_virtual_time
async def test_a_drain_closes_the_gap_within_its_limits(limit):
    handled, _ = await drain_with_a_gap(limit)
    assert handled == ["quick", "slow", "gap"]


@pytest.mark.parametrize("limit", STORED_LIMITS, ids=repr)
@in_virtual_time
async def test_a_drain_closes_the_gap_after_a_short_outage_of_the_store(limit, monkeypatch):
    """Otherwise the next process would handle "quick" again."""
    reserve = MemoryRates.reserve

    def begin_outage():
        ends_at = now() + HANDLER_SECONDS

        async def reserve_after_outage(*arguments):
            if now() < ends_at:
                raise BrokerError("the store is away")
            return await reserve(*arguments)

        monkeypatch.setattr(MemoryRates, "reserve", reserve_after_outage)

    handled, _ = await drain_with_a_gap(limit, begin_outage)
    assert handled == ["quick", "slow", "gap"]


@pytest.mark.slow
@pytest.mark.parametrize("limit", STORED_LIMITS, ids=repr)
@in_virtual_time
async def test_a_drain_waits_for_a_failing_store_only_until_its_timeout(limit, monkeypatch):
    async def fail(*arguments):
        raise BrokerError("the store is away")

    handled, seconds = await drain_with_a_gap(limit, lambda: monkeypatch.setattr(MemoryRates, "reserve", fail))
    assert handled == ["quick", "slow"]
    assert seconds == pytest.approx(DRAIN_TIMEOUT, abs=5)

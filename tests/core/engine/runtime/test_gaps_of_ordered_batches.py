"""A drain or a rebalance of a log handles the messages that keep the position from advancing, also in batches."""

import asyncio

import pytest

from streamfw import App, Batch, subscriber
from tests.conformance.synthetic import PositionalBroker
from tests.virtual_time import in_virtual_time

SLOW_SECONDS = 10
GAP = ["a2", "a3", "a4", "a5"]  # more than one batch, so the second worker parks the rest behind the first


@pytest.mark.parametrize("batch_size", [1, 2])
@pytest.mark.parametrize("has_rebalance", [False, True], ids=["drain", "rebalance"])
@in_virtual_time
async def test_a_gap_of_several_batches_of_one_key_is_closed(batch_size: int, has_rebalance: bool) -> None:
    """The stop comes while "a1" runs and "b1" is done. "a6" follows "b1", so it is no part of the gap."""
    handled: list[str] = []

    @subscriber("jobs", workers=2, ordered_by="key", batch=Batch(batch_size, wait=0))
    async def work(jobs: list[str]) -> None:
        await asyncio.sleep(SLOW_SECONDS if "a1" in jobs else 0.1)
        handled.extend(jobs)

    broker = PositionalBroker(partitions=1, drain=2 * SLOW_SECONDS)
    async with App(work, name="default", broker=broker, watchdog=None).running() as app:
        await app.publish("jobs", "a1", key="a")
        await asyncio.sleep(1)
        await app.publish_many("jobs", [*GAP, "b1", "a6"], key_of=lambda job: job[0])
        await asyncio.sleep(1)
        assert handled == ["b1"]
        if has_rebalance:
            await broker.revoke("jobs")
            assert handled == ["b1", "a1", *GAP]
            return
    assert handled == ["b1", "a1", *GAP]
    assert broker.committed("jobs") == {0: len(handled)}

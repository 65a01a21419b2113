"""The parts of the benchmarks that need no server."""

import asyncio

import pytest

from benchmarks.common.source_loop import drain_source, open_source
from benchmarks.counts import fill
from benchmarks.peers.ruststream import TABLE, each_once
from benchmarks.scenarios.memory import Memory
from benchmarks.scenarios.sqlite import STANDARD, Table
from streamfw.broker import Subscription
from streamfw.memory.broker import MemoryBroker

pytestmark = pytest.mark.slow


def test_the_source_loop_handles_and_acknowledges_exactly_its_count():
    broker, handled = MemoryBroker(), []

    async def note(bodies):
        handled.extend(bodies)

    async def main():
        await fill(broker, 630)
        async with open_source(broker, Subscription("orders")) as source:
            await drain_source(source, 625, note)
        async with open_source(broker, Subscription("orders")) as source:
            return await source.fetch(100, 10**6)

    assert len(asyncio.run(main())) == 5
    assert len(handled) == 625


@pytest.mark.parametrize("workers", [1, 8])
def test_the_workers_handle_every_message_and_are_measured_after_a_tenth(workers):
    assert asyncio.run(Memory().by_hand(workers, 640)).count == 576
    assert asyncio.run(Memory().by_the_service(workers, 160)).count == 144


@pytest.mark.parametrize("name", [STANDARD, TABLE])
def test_each_way_empties_an_sqlite_table(name, tmp_path):
    table = Table(tmp_path, name)
    for way in (table.by_hand, table.by_the_service):
        assert asyncio.run(way(4, 50)).count == 45


@pytest.mark.parametrize("ids", [[1, 2], [1, 2, 2], [1, 2, 3, 3]])
def test_a_missed_or_repeated_row_fails_the_peer(ids):
    with pytest.raises(AssertionError, match="different, of 3"):
        each_once(ids, 3)

"""The counts, ages and lists of a shared group, on a log with two partitions. No reader runs meanwhile."""

import asyncio
from types import SimpleNamespace

import pytest

from streamfw.brokerkit.shared import inspection
from streamfw.brokerkit.shared.inspection import group_status, retrying_messages, waiting_messages
from streamfw.brokerkit.shared.replica import Replica
from streamfw.brokerkit.shared.requests import Claim, Return, SetAttempts
from streamfw.brokerkit.suspects import ALONE
from streamfw.contracts.logs import OFFSET_BITS, OFFSET_MASK, Scan, SharedDelivery, Survey, pack_int64s
from streamfw.testing._memory_log import JournalContent, MemoryJournal

pytestmark = pytest.mark.virtual_time

SECOND = 1_000_000
CLAIM = 1
RECORDS = 3  # in each partition
NOW = 1_800_000_000.0
AGES = [[300, 200, 100], [600, 500, 400]]  # of the records, by partition and offset


@pytest.fixture(autouse=True)
def fixed_wall_clock(monkeypatch):
    monkeypatch.setattr(inspection, "time", SimpleNamespace(time=lambda: NOW))


class Log:
    """Has the same number of records in each partition. Their ids are "partition:offset"."""

    name = "jobs"

    async def pending(self):
        return 0, 0, 0.0

    async def survey(self, positions, epoch, most):
        bounds = [(partition << OFFSET_BITS, (partition << OFFSET_BITS) + RECORDS) for partition in (0, 1)]
        return Survey(bounds, [scan_of(partition) for partition in (0, 1) if most and partition not in positions])

    async def read(self, addresses, claim, max_bytes):
        records = []
        for address in addresses:
            partition = address >> OFFSET_BITS
            offset = address & OFFSET_MASK
            fields = {"message_id": f"{partition}:{offset}", "timestamp": NOW - AGES[partition][offset]}
            records.append(SharedDelivery(name=self.name, body=b"1", id=address, claim=claim, **fields))
        return records


def scan_of(partition):
    """Return the scan of a partition, whose records all have one key."""
    start = partition << OFFSET_BITS
    return Scan(start, start + RECORDS, pack_int64s([1 << 15 | partition] * RECORDS))


async def replica_after(*requests):
    replica = Replica(MemoryJournal(JournalContent()), "the group")
    await replica.load()
    await replica.write(list(requests))
    return replica


@pytest.mark.parametrize("indexed", [(), (0,), (0, 1)], ids=str)
async def test_the_oldest_and_the_first_messages_are_found_in_all_partitions(indexed):
    log = Log()
    replica = await replica_after(*map(scan_of, indexed))
    status = await group_status(log, replica, "g")
    assert (status.waiting, status.oldest) == (6, 600)
    first = await waiting_messages(log, replica, 4)
    assert sorted(message.message_id for message in first) == ["0:0", "0:1", "1:0", "1:1"]


async def test_the_age_is_that_of_the_first_unclaimed_message_of_any_key():
    log = Log()
    start = 1 << OFFSET_BITS
    three_keys = Scan(start, start + RECORDS, pack_int64s([key << 15 | 1 for key in (1, 2, 3)]))
    replica = await replica_after(three_keys, Claim(CLAIM, 1, 60 * SECOND))
    assert (await group_status(log, replica, "g")).oldest == 500


async def test_the_messages_of_an_expired_lease_wait_again_before_any_row_says_so():
    log = Log()
    replica = await replica_after(scan_of(0), Claim(CLAIM, 2, 60 * SECOND))
    before = await group_status(log, replica, "g")
    await asyncio.sleep(61)
    after = await group_status(log, replica, "g")
    assert [(status.waiting, status.in_work) for status in (before, after)] == [(4, 2), (6, 0)]


@pytest.mark.parametrize("level", [0, ALONE])
async def test_a_message_is_named_after_its_second_crash(level):
    log = Log()
    replica = await replica_after(scan_of(0), Claim(CLAIM, 1, 60 * SECOND), SetAttempts(CLAIM, 0, 2, level + 1))
    before = await group_status(log, replica, "g")
    await asyncio.sleep(61)
    after = await group_status(log, replica, "g")
    assert [(status.crashes, status.crashed) for status in (before, after)] == [(0, ""), (2, "0:0")]


@pytest.mark.parametrize(("is_ordered", "keeps_place"), [(True, True), (True, False), (False, True)])
async def test_a_retry_is_listed_until_it_is_due_and_holds_only_an_ordered_key(is_ordered, keeps_place):
    log = Log()
    claim = Claim(CLAIM, 1, 60 * SECOND, run=int(is_ordered))
    retry = Return(CLAIM, pause=30 * SECOND, counted=True, holds_key=keeps_place)
    replica = await replica_after(scan_of(0), claim, retry)
    (message,) = await retrying_messages(log, replica, 10)
    assert (message.message_id, message.attempt, round(message.due - NOW)) == ("0:0", 2, 30)
    assert message.holds_key == (is_ordered and keeps_place)
    await asyncio.sleep(31)
    assert await retrying_messages(log, replica, 10) == []

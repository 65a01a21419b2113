"""The prefetch that the consumers of an ordered queue share, without a server."""

from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from streamfw_rabbit.consume.attempt_log import AttemptRecord
from streamfw_rabbit.consume.prefetch_agreement import PrefetchAgreement


class MemoryLog:
    """Like an `AttemptLog`, it keeps a record whose write was not confirmed in time."""

    def __init__(self):
        self.records = {}
        self.confirms = True

    def put(self, name, record):
        self.records[name] = record

    def remove(self, name):
        self.put(name, AttemptRecord(0))

    async def flush(self):
        return self.confirms

    async def read(self):
        return {name: record for name, record in self.records.items() if record.count}


async def started(attempt_log, prefetch, ready=0, consumers=1):
    """Return the agreement of a process that is configured with `prefetch`, and finds these counts in the queue."""
    plan = SimpleNamespace(where="orders", source=SimpleNamespace(consumer_priority=0))
    window = SimpleNamespace(size=prefetch, can_replace_channel=True)
    agreement = PrefetchAgreement(plan, window, attempt_log, AsyncMock(return_value=(ready, consumers)))
    await agreement.sync()
    return agreement


@pytest.mark.parametrize(("confirms", "size"), [(True, 400), (False, 100)])
async def test_a_larger_prefetch_counts_only_if_it_is_stored_in_time(confirms, size):
    """Otherwise later processes would use a prefetch that this one has not taken."""
    attempt_log = MemoryLog()
    first = await started(attempt_log, 100)
    attempt_log.confirms = confirms
    assert await first.store(400) is confirms
    later = await started(attempt_log, 100)
    assert (first.size, later.size) == (size, size)


@pytest.mark.parametrize(("ready", "consumers", "size"), [(100, 0, 100), (101, 0, 400), (0, 1, 400)])
async def test_a_larger_prefetch_ends_only_with_a_short_queue_without_consumers(ready, consumers, size):
    attempt_log = MemoryLog()
    await started(attempt_log, 400)
    assert (await started(attempt_log, 100, ready, consumers)).size == size

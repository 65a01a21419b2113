"""The choice of rows in a queue with locks, against a model that reads every row."""

import random
from types import SimpleNamespace

import pytest

from streamfw.brokerkit.leases import lock_waiters
from streamfw.brokerkit.leases.lock_waiters import LockWaiters, QueueEntry
from streamfw.brokerkit.leases.rows import OpenRows


class Queue:
    """A table and its locks. `locked`: rows that another transaction has locked. Only `find_end_of_run` takes time."""

    def __init__(self, monkeypatch):
        self.rows = []
        self.taken = set()
        self.locked = set()
        self.read = 0
        self.now = 0.0
        monkeypatch.setattr(lock_waiters, "_PAGE_ROWS", 5)
        monkeypatch.setattr(lock_waiters, "time", SimpleNamespace(monotonic=lambda: self.now))
        self.out = OpenRows()
        self.waiters = LockWaiters(self, self, self.out)

    async def reserve(self, keys):
        return set(keys) - self.taken

    def record_front(self, keys): ...

    async def read_entries(self, after, limit):
        page = [row for row in sorted(self.rows) if after is None or row[:2] > after][:limit]
        self.read += len(page)
        return page

    async def find_end_of_run(self, after, keys):
        self.now += 0.1
        rest = [row for row in sorted(self.rows) if row.priority == after.priority and row.id > after.id]
        self.read += len(rest)
        return next((row.id - 1 for row in rest if row.key not in keys), rest[-1].id if rest else None)

    async def claim_ids(self, ids, max_inline_bytes, claim):
        ids = [row_id for row_id in ids if row_id not in self.locked]
        self.rows = [row for row in self.rows if row.id not in ids]
        return ids

    def other_priority(self):
        return None

    async def claim(self, want):
        return (await self.waiters.claim_rows(want, 0, None, ()))[0]


@pytest.fixture
def queue(monkeypatch):
    return Queue(monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
async def test_a_claim_takes_the_first_rows_that_can_begin(queue, seed):
    chance = random.Random(seed)
    for first in range(1, 600, 6):
        for row_id in range(first, first + 6):
            queue.rows.append(
                QueueEntry(chance.choice([-1, 0, 0, 1]), row_id, chance.choice([*"aaaabbc", None]), False)
            )
        queue.taken = set(chance.sample("abc", chance.randrange(4)))
        expected = []
        passed = set(queue.taken)
        for row in sorted(queue.rows):
            if row.key is None or row.key not in passed:
                expected.append(row.id)
            passed.add(row.key)
        want = chance.randint(1, 5)
        assert await queue.claim(want) == expected[:want]


async def test_a_run_is_read_again_only_after_a_rest(queue):
    queue.rows = [QueueEntry(0, row_id, "a", False) for row_id in range(2, 2000, 2)]
    queue.taken = {"a"}
    assert await queue.claim(5) == []
    queue.read = 0
    queue.rows += [QueueEntry(0, 501, None, False), QueueEntry(0, 2001, None, False)]
    assert await queue.claim(5) == [2001]
    assert queue.read == 6
    queue.now += 3
    assert await queue.claim(5) == [501]


async def test_a_locked_row_holds_back_only_its_own_key(queue):
    queue.rows = [QueueEntry(0, 1, "a", False), QueueEntry(0, 2, "a", False), QueueEntry(0, 3, "b", False)]
    queue.locked = {1}
    assert await queue.claim(1) == [3]


@pytest.mark.parametrize(("key", "claimed"), [("a", [3]), ("", [3]), (None, [2, 3])])
@pytest.mark.parametrize("holder", ["open row", "leased row", "permit"])
async def test_a_row_waits_for_the_holder_of_its_key(queue, holder, key, claimed):
    queue.rows = [QueueEntry(0, 2, key, False), QueueEntry(0, 3, "b", False)]
    if holder == "open row":
        queue.out.rows[1] = QueueEntry(0, 1, key, True)
    elif holder == "leased row":
        queue.rows.append(QueueEntry(0, 1, key, True))
    else:
        queue.taken = {key}
    assert await queue.claim(5) == claimed


async def test_a_queue_without_keys_gets_the_usual_claim(queue):
    await queue.claim(1)
    assert not queue.waiters.are_expected
    await queue.waiters.find_waiters([QueueEntry(0, 1, "a", True)])
    assert queue.waiters.are_expected
    queue.now += 601
    assert not queue.waiters.are_expected

"""Which messages may start after a crash, without a server."""

import asyncio
from collections import deque
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from streamfw_kafka.consume import crash_recovery
from streamfw_kafka.consume.crash_recovery import CAREFUL_POLL_RECORDS, CrashRecovery
from streamfw_kafka.consume.polling import MAX_RECORDS_PER_POLL
from streamfw_kafka.protocol.attempts import AttemptNote, AttemptNotes, AttemptState
from tests.virtual_time import in_virtual_time


class AfterCrash:
    """One partition whose owner has crashed. Its queue has a message for each letter of `lanes`."""

    def __init__(self, lanes, workers=2, batch=None, retries_hold_key=True):
        self.notes = AttemptNotes("v=2 at=0 held=dead", 0, "me")
        self.notes.careful_until = 1000
        partition = Mock(attempts=self.notes, is_live=True, **{"watermark.position": 0})
        self.queue = deque(
            SimpleNamespace(owned_partition=partition, offset=offset, lane=lane, attempt=1)
            for offset, lane in enumerate(lanes)
        )
        self.pump = Mock(
            **{"solo.holds.return_value": False, "at_work.return_value": [], "reserve_workers.return_value": workers}
        )
        self.committer = Mock(progress=asyncio.Event(), trouble=None, stores_facts=True)
        self.committer.commit_soon = lambda: self.notes.record_committed(self.notes.changes)
        membership = Mock(committer=self.committer, partitions={0: partition}, is_assigned=True, failure=None)
        subscription = Mock(pump=self.pump, workers=workers, batch=batch, attempts=3, retries_hold_key=retries_hold_key)
        self.recovery = CrashRecovery(subscription, membership, lambda: False)

    async def take(self):
        return [delivery.offset for delivery in await self.recovery.take(self.queue, 100)]

    def announced(self):
        return [offset for offset, note in self.notes.by_offset.items() if note.state is AttemptState.RUNNING]

    def records_to_read(self):
        return self.recovery.records_to_read(Mock(queue=self.queue, estimated_bytes=lambda: 0), 1000)


@pytest.mark.parametrize(("batch", "granted", "taken"), [(None, 2, [0, 3]), (2, 2, [0, 1, 3, 4]), (2, 1, [0, 1])])
@in_virtual_time
async def test_only_messages_with_a_worker_and_a_free_lane_are_announced(batch, granted, taken):
    scene = AfterCrash("aaabbc", batch=batch)
    scene.pump.reserve_workers.return_value = granted
    assert await scene.take() == scene.announced() == taken
    assert [delivery.offset for delivery in scene.queue] == sorted(set(range(6)) - set(taken))


@pytest.mark.parametrize("obstacle", ["no turn", "another solo run", "a suspect while commits fail"])
@in_virtual_time
async def test_a_message_that_must_not_start_stays_queued(obstacle):
    scene = AfterCrash("a")
    if obstacle == "no turn":
        scene.pump.reserve_workers.return_value = 0
    elif obstacle == "another solo run":
        scene.pump.solo.holds.return_value = True
    else:
        scene.notes.by_offset[0] = AttemptNote(used=1, crashes=1)
        scene.committer.trouble = "no coordinator"
    assert await scene.take() == scene.announced() == []
    assert len(scene.queue) == 1


@pytest.mark.parametrize(("retries_hold_key", "taken"), [(True, [2]), (False, [1])])
@in_virtual_time
async def test_a_waiting_retry_occupies_no_worker(retries_hold_key, taken):
    scene = AfterCrash("aab", workers=1, retries_hold_key=retries_hold_key)
    scene.pump.at_work.return_value = ["the retry"]
    scene.notes.record_attempt(0, 2, AttemptState.WAITING, delay=600)
    assert await scene.take() == [0]
    assert await scene.take() == scene.announced() == taken


@pytest.mark.parametrize(("at_work", "taken"), [([], [1]), (["the first"], [])])
@in_virtual_time
async def test_a_message_that_waits_for_a_limit_leaves_its_worker_to_the_next(at_work, taken):
    scene = AfterCrash("ab", workers=1)
    assert await scene.take() == [0]
    scene.pump.at_work.return_value = at_work
    assert await scene.take() == taken
    assert scene.records_to_read() == CAREFUL_POLL_RECORDS


@in_virtual_time
async def test_a_blocked_lane_makes_the_source_read_further_and_ends_careful_mode(monkeypatch):
    monkeypatch.setattr(crash_recovery, "MAX_CAREFUL_COMMITS", 2)
    monkeypatch.setattr(crash_recovery, "CAREFUL_COMMITS_PER_PARTITION", 2)
    scene = AfterCrash("aa")
    for taken, is_careful in ([0], True), ([], False):
        assert await scene.take() == taken
        scene.recovery.check_careful_mode()
        assert scene.notes.is_careful == is_careful
    assert scene.records_to_read() == MAX_RECORDS_PER_POLL

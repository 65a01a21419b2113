"""Some process claims each due message within the documented time, whatever happens to notifications and leaders."""

import asyncio
import itertools
import os
import random
import sys
import time
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from streamfw_postgres.consume.timing import QueueTiming
from tests.virtual_time import VirtualLoop, now

from .simulation import ROUND_TRIP, Process, Row, Server

SIMULATED = ("streamfw_postgres.consume", "streamfw.brokerkit.leases")
SEEDS = range(15 * int(os.environ.get("TEST_SEEDS", "1")))
STATEMENTS = 0.02 + 25 * ROUND_TRIP  # the least gap between two ticks, and the claims of a backlog


@pytest.fixture(autouse=True)
def virtual_time(monkeypatch):
    virtual = SimpleNamespace(monotonic=now, time=now, process_time=lambda: 0.0)
    for name, module in list(sys.modules.items()):
        if name.startswith(SIMULATED) and vars(module).get("time") is time:
            monkeypatch.setattr(module, "time", virtual)


class Service:
    """Random events. `lost`: the share of notifications that never arrive. `freezes`: leaders freeze."""

    def __init__(self, seed, poll, lost, freezes):
        self.chance = random.Random(seed)
        self.poll = poll
        self.lost = lost
        self.freezes = freezes
        self.server = Server()
        self.ids = itertools.count(1000)
        self.old_ids = itertools.count(1)
        batches = self.chance.random() < 0.5
        is_relay = self.chance.random() < 0.3
        count = self.chance.randint(2 if freezes else 1, 4)
        self.processes = [Process(self.server, poll, batches, is_relay) for _ in range(count)]

    def notify(self, payload):
        for process in self.processes:
            if self.chance.random() >= self.lost:
                process.hear(payload)

    def store(self, delay=0.0):
        self.server.rows.append(Row(next(self.ids), now(), now() + delay, is_delayed=delay > 0))

    def publish(self):
        for _ in range(self.chance.choice([1, 1, 2, 7])):
            self.store()
        self.notify("n=q")

    def publish_delayed(self):
        self.store(delay=self.chance.uniform(0, 3 * self.poll))
        self.notify("d=q")

    def commit_late(self):
        """The row of a long transaction lies before the start of claims."""
        self.server.rows.append(Row(next(self.old_ids), 0.0, now(), is_delayed=False))
        self.notify("c=q")

    def commit_in_a_burst(self):
        self.notify("p=")
        self.store()

    def reconnect(self):
        self.chance.choice(self.processes).source.reconnected(False)

    def elect(self):
        leader = self.chance.choice([*self.processes, None])
        for process in self.processes:
            process.runs.set()
            process.candidate.record_election(leader not in (None, process), has_others=len(self.processes) > 1)
        if self.freezes and leader is not None:
            leader.runs.clear()

    async def run(self, events):
        consumers = [asyncio.create_task(process.consume()) for process in self.processes]
        await asyncio.sleep(2)
        self.elect()
        for _ in range(40):
            await asyncio.sleep(self.chance.random() * self.chance.choice([0.01, 0.1, self.poll, 4 * self.poll]))
            self.chance.choice(events)(self)
        await asyncio.sleep(6 * self.poll)
        assert [task.result() for task in consumers if task.done()] == []
        assert {process.tasks.problem() for process in self.processes} == {None}
        return max(row.claimed_at - row.due_at for row in self.server.rows)


NOTIFIED = [Service.publish, Service.publish_delayed, Service.commit_late, Service.reconnect, Service.elect]
ALL = [*NOTIFIED, Service.commit_in_a_burst]


def longest_wait(seed, events, poll, lost, freezes=False):
    async def run():
        return await Service(seed, poll, lost, freezes).run(events)

    random.seed(seed)  # for the jitter of ticks and polls
    try:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            return runner.run(run())
    finally:
        random.seed()


@pytest.mark.sampled
@pytest.mark.cases("slow", lost=[1, 0])
@pytest.mark.parametrize("lost", [0, 0.5, 1])
@pytest.mark.parametrize(("freezes", "polls"), [(False, 1.3), (True, 1.6)])
def test_a_due_message_is_claimed_within_the_documented_time(lost, freezes, polls):
    for seed in SEEDS:
        poll = (0.2, 1.0, 5.0)[seed % 3]
        assert longest_wait(seed, ALL, poll, lost, freezes) <= polls * poll + STATEMENTS, f"seed {seed}"


def test_a_message_with_a_notification_waits_for_no_poll():
    for seed in SEEDS:
        assert longest_wait(seed, NOTIFIED, poll=5.0, lost=0) <= STATEMENTS, f"seed {seed}"


def test_a_poll_is_repeated_if_a_claim_may_have_taken_its_rows():
    poller = Mock()
    timing = QueueTiming(poller, clock=Mock(), on_change=Mock())
    timing.record_claim_start(2.0)
    timing.record_claim_result(found_rows=False, is_last=False)
    timing.on_poll_result(has_ready_rows=True, needs_tick=False, sent_at=1.0, can_batch=True, is_claiming=False)
    assert (timing.claim_is_due, poller.poll_again.call_count) == (False, 1)
    timing.on_poll_result(has_ready_rows=True, needs_tick=False, sent_at=3.0, can_batch=True, is_claiming=False)
    assert (timing.claim_is_due, poller.poll_again.call_count) == (True, 1)

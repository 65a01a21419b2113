"""When a process stands by for a leader, and when it is unfit to lead."""

import asyncio
from unittest.mock import Mock

import pytest

from streamfw.broker import Subscription
from streamfw.brokerkit.leases import election as election
from streamfw.brokerkit.leases.election import COOLDOWN_SECONDS, JOIN_DELAY_SECONDS, SAMPLE_SECONDS, Candidate
from streamfw.brokerkit.leases.failure_rate import FailureRate
from tests.virtual_time import about, block, in_virtual_time, now


def member(name):
    subscription = Subscription(name)
    subscription.pump = Mock()
    return Mock(subscription=subscription, busy_since=lambda: None, keeps_failing=lambda: False)


async def standing_by():
    """Return a candidate, and the second of its two members."""
    candidate = Candidate()
    for name in "ab":
        candidate.add(last := member(name), "")
    await asyncio.sleep(JOIN_DELAY_SECONDS)
    candidate.record_election(another_leads=True, has_others=True)
    assert len(candidate.standby_sources) == 2
    candidate.changed.clear()
    return candidate, last


@pytest.mark.parametrize("adds", [False, True])
@in_virtual_time
async def test_with_other_subscriptions_it_answers_until_it_joins_their_election(adds):
    candidate, last = await standing_by()
    name = candidate.name
    last.join_election.assert_called_once_with(candidate)
    if adds:
        candidate.add(member("c"), "")
    else:
        candidate.discard(last)
    assert candidate.name != name
    assert candidate.changed.is_set()
    assert not candidate.has_others
    for one in candidate.sources:
        one.wake.assert_called_once_with(rescan=True)
    for another_leads, stands_by in ((True, False), (True, True), (False, False)):
        candidate.record_election(another_leads, has_others=True)
        assert candidate.is_standby is stands_by
        await asyncio.sleep(JOIN_DELAY_SECONDS)


@pytest.mark.parametrize(("has_room", "samples"), [(False, 3), (True, 21)])
@pytest.mark.parametrize(("claimed_at", "gives_back"), [(5.0, 1), (-1.0, 0)])
@in_virtual_time
async def test_a_strained_process_answers_beside_the_leader_until_it_is_calm(has_room, samples, claimed_at, gives_back):
    candidate, last = await standing_by()
    last.configure_mock(busy_since=lambda: claimed_at, has_capacity=lambda: has_room, has_messages=lambda: False)
    began = now()
    await candidate.changed.wait()
    assert now() - began == about(samples * SAMPLE_SECONDS)
    assert candidate.eligible_at == about(now() + COOLDOWN_SECONDS)
    assert (candidate.is_standby, candidate.has_others) == (False, True)
    candidate.changed.clear()
    await asyncio.sleep(1)
    assert not candidate.changed.is_set()
    assert last.subscription.pump.give_back_unbegun.call_count == gives_back
    last.busy_since = lambda: None
    for seconds, stands_by in ((COOLDOWN_SECONDS - 0.2, False), (0.2, True)):
        await asyncio.sleep(seconds)
        candidate.record_election(another_leads=True, has_others=True)
        assert candidate.is_standby is stands_by


@in_virtual_time
async def test_a_process_that_keeps_claiming_is_not_strained():
    candidate, last = await standing_by()
    last.configure_mock(busy_since=now, has_capacity=lambda: False)
    await asyncio.sleep(1)
    assert candidate.eligible_at < now()


@pytest.mark.parametrize("sign", ["late timers", "cpu"])
@in_virtual_time
async def test_a_failing_process_stands_by_unless_it_also_computes(sign):
    candidate, last = await standing_by()
    await asyncio.sleep(0.1)
    last.keeps_failing = lambda: True
    await asyncio.wait_for(candidate.changed.wait(), 2 * SAMPLE_SECONDS)
    assert candidate.eligible_at == about(now() + COOLDOWN_SECONDS)
    assert candidate.is_standby
    candidate.changed.clear()
    if sign == "cpu":
        election.time.process_time = now  # of the virtual clock, which ends with this test
    else:
        block(0.11)
    await asyncio.wait_for(candidate.changed.wait(), 0.2)
    assert not candidate.is_standby


def test_failures_are_many_from_a_fifth_of_the_latest_messages():
    failures = FailureRate()
    results = [(0, 2), (0, 3), (0, 5), (1000, 5), (1400, 105), (1400, 108)]
    assert [one for one in results if failures.is_high(Mock(results=one))] == [(0, 3), (1400, 108)]

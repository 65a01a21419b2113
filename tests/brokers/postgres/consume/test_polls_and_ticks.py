"""The pace of polls, ticks and claims. `test_claim_timing` checks that no message waits too long."""

import asyncio
import math
from unittest.mock import Mock, call

import pytest

from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerRefused, BrokerUnavailable
from streamfw_postgres.consume.claim_deadlines import ClaimDeadlines, one_unless_late_sql
from streamfw_postgres.consume.depth import DepthGauge
from streamfw_postgres.consume.neighbours import NeighbourCheck
from streamfw_postgres.consume.polling import BURST_SECONDS, STANDS_BY, Poller, PollRequest
from streamfw_postgres.consume.queue_scanner import QueueScanner
from streamfw_postgres.consume.timing import RELAY_SPACING_SECONDS, QueueTiming, TickFindings
from tests.brokers.postgres.fakes import session, values_of
from tests.virtual_time import about, block, in_virtual_time, moment, now

NOTHING = TickFindings(False, False, False, None, False, True)


def polling(*shards):
    role = session(fetch=None)
    role.fetch.return_value = []
    poller = Poller(role, "streamfw", 10, Supervisor())
    sources = [
        Mock(**{"poll_request.return_value": PollRequest(1, own, False), "on_poll_result.return_value": True})
        for own in shards
    ]
    for source in sources:
        poller.add(source)
    return poller, role.fetch, sources


def timing_of(in_burst=False, is_relay=False):
    return QueueTiming(Mock(poll=10, next_at=now() + 7, burst_at=now(), in_burst=in_burst), now, Mock(), is_relay)


@in_virtual_time
async def test_the_polls_of_a_burst_follow_each_other_while_they_find_news():
    poller, fetch, _ = polling(None, None)
    fetch.return_value = [(0, True, False), (1, True, False)]
    await asyncio.sleep(14)
    assert fetch.await_count == 1
    poller.start_burst()
    await asyncio.sleep(0.2)
    assert poller.finds_much
    assert 90 < fetch.await_count < 110
    fetch.reset_mock()
    fetch.return_value = []
    await asyncio.sleep(0.01)
    assert fetch.await_count == 5
    assert not poller.finds_much
    await poller.close()
    await asyncio.sleep(30)
    assert fetch.await_count == 5


@pytest.mark.parametrize(
    ("shards", "took", "polls"),
    [([None], 0.01, 25), ([STANDS_BY], 0.01, 25), ([2**15 - 1, 1], 0.01, 6), ([2**15 - 1], 0, 21)],
)
@in_virtual_time
async def test_extra_polls_leave_most_of_the_time_to_the_server_and_to_other_members(shards, took, polls):
    poller, fetch, _ = polling(*shards)
    poller._connection.last_duration = took
    for _ in range(100):
        poller.poll_soon()
        await asyncio.sleep(0.01)
    assert fetch.await_count in (polls, polls + 1)


@in_virtual_time
async def test_each_source_learns_of_a_failed_or_slow_poll():
    poller, fetch, (closed, *sources) = polling(None, None, None)
    poller.discard(closed)

    async def slow(*_):
        return await asyncio.sleep(0.6, [])

    began = now()
    for fetch.side_effect in (BrokerUnavailable("away"), slow, None):
        poller.poll_soon()
        await asyncio.sleep(1)
    for source in sources:
        assert source.record_shared_request.mock_calls == [
            call(about(began), got_reply=False),
            call(about(began + 1), got_reply=True),
        ]
        source.on_poll_result.assert_called_once_with(has_ready_rows=False, needs_tick=True, sent_at=about(began))
    assert closed.mock_calls == []


@pytest.mark.parametrize(
    ("found", "pause", "claims"),
    [
        ({}, math.inf, False),
        ({"replaces_claim": False}, math.inf, True),
        ({"next_due": 21}, math.inf, False),
        ({"next_due": 19}, pytest.approx(11.5, abs=1.51), True),
        ({"has_ready_rows": True}, pytest.approx(11.5, abs=1.51), True),
        ({"next_due": 3}, about(3), True),
        ({"next_due": 0}, about(0.02), True),
        ({"more_are_due": True}, 0, True),
        ({"next_due": 3, "should_claim": True, "is_paused": True}, math.inf, False),
    ],
)
@in_virtual_time
async def test_what_follows_a_tick(found, pause, claims):
    timing = timing_of()
    is_empty = timing.tick_ended(timing.start_tick(), NOTHING._replace(**found), duration=1, may_stop_ticks=True)
    assert (timing.tick_at - now(), timing.claim_is_due) == (pause, claims)
    assert is_empty is timing.is_caught_up is not claims
    assert timing.relies_on_poller is (pause == math.inf)


@pytest.mark.parametrize("should_claim", [False, True])
@pytest.mark.parametrize("is_paused", [False, True])
@in_virtual_time
async def test_a_tick_tells_of_a_pause_and_of_rows_that_no_claim_has_seen(should_claim, is_paused):
    timing = timing_of()
    timing.record_claim_start(now())
    found = NOTHING._replace(should_claim=should_claim, is_paused=is_paused)
    timing.tick_ended(timing.start_tick(), found, duration=0, may_stop_ticks=False)
    assert (timing.wants_claim, timing.is_paused) == (should_claim, is_paused)


@pytest.mark.parametrize(
    ("load", "changes", "claims", "tick"),
    [
        ("empty", {"row_count": 0}, False, math.inf),
        ("empty", {"row_count": 0, "skipped_rows": True}, True, 0.02),
        ("steady", {}, False, math.inf),
        ("steady", {"is_notified": False}, False, 2 * BURST_SECONDS),
        ("draining", {}, False, 2 * BURST_SECONDS),
        ("backlog", {"row_count": 0}, True, 7),
        ("backlog", {"was_full": True, "skipped_rows": True}, True, 7),
    ],
)
@in_virtual_time
async def test_what_follows_a_claim_in_a_burst(load, changes, claims, tick):
    timing = timing_of(in_burst=True)
    timing.tick_ended(timing.start_tick(), NOTHING, 0, may_stop_ticks=True)
    timing.load = load
    timing.plan_next_claim(**{"row_count": 2, "was_full": False, "skipped_rows": False, "is_notified": True} | changes)
    assert (timing.claim_is_due, timing.tick_at - now()) == (claims, about(tick))


@pytest.mark.parametrize(
    ("in_burst", "ready", "needs_tick", "has_claimed", "claims", "tick"),
    [
        (False, True, False, False, True, math.inf),
        (False, True, False, True, False, math.inf),
        (False, True, True, True, True, 0.02),
        (True, False, True, False, False, 0.02),
        (True, True, True, False, True, 0.25),
        (True, True, True, True, False, 0.25),
    ],
)
@in_virtual_time
async def test_what_follows_a_poll(in_burst, ready, needs_tick, has_claimed, claims, tick):
    timing = timing_of(in_burst)
    timing.tick_ended(timing.start_tick(), NOTHING, 0, may_stop_ticks=True)
    timing.record_claim_start(now() + (1 if has_claimed else -1))
    timing.record_claim_result(found_rows=True, is_last=True)
    for is_news in (claims and not needs_tick, False):
        assert timing.on_poll_result(ready, needs_tick, now(), can_batch=True, is_claiming=False) is is_news
        assert (timing.claim_is_due, timing.tick_at - now()) == (claims, about(tick))


@pytest.mark.parametrize("is_relay", [False, True])
@in_virtual_time
async def test_only_a_busy_relay_without_a_backlog_spaces_its_claims(is_relay):
    timing = timing_of(is_relay=is_relay)
    for gap, rows, last, waits in [
        (1, 5, True, False),
        (0.02, 5, True, True),
        (0.02, 1, True, False),
        (0.02, 5, False, False),
    ]:
        block(gap)
        timing.record_claim_start(now())
        timing.record_claim_result(True, last)
        timing.plan_next_claim(rows, not last, False, True)
        assert max(0, timing.no_claim_before - now()) == about(RELAY_SPACING_SECONDS if waits and is_relay else 0)


@in_virtual_time
async def test_slow_scans_run_in_the_background_until_they_are_quick_again(monkeypatch):
    monkeypatch.setattr("streamfw_postgres.consume.queue_scanner._SLOW_TICK_SECONDS", 0.02)
    claimer = session(
        scan=lambda *other: NOTHING._replace(should_claim=bool(other)),
        release_due_rows=lambda: NOTHING,
        apply_tick=lambda row: row,
    )
    claimer.has_rows_in_flight = False
    background = Mock(last_duration=0.25)
    timing = timing_of()
    answered = Mock()
    ticks = QueueScanner(claimer, timing, 1, background, answered, Supervisor())

    async def tick(after):
        await asyncio.sleep(after)
        timing.record_claim_start(now())
        timing.tick_now()
        await ticks.tick_if_due()
        await moment()
        return answered.call_count, timing.claim_is_due

    for claimer.last_duration in (0.03, 0.03, 0, 0.03, 0.03, 0.03):
        assert ticks.scans_quickly
        await tick(1)
        assert timing.relies_on_poller is ticks.scans_quickly
    assert not timing.joins_poll(is_extra=True, can_batch=False, scans_quickly=ticks.scans_quickly)
    assert timing.claim_is_due
    assert [await tick(after) for after in (0, 0.1, 0.1, 1, 0.1, 4)] == [
        (1, False),
        (1, True),
        (1, False),
        (2, False),
        (2, True),
        (2, True),
    ]
    background.last_duration = 0
    await tick(1)
    assert ticks.scans_quickly

    claimer.scan.side_effect = BrokerUnavailable("away")
    with pytest.raises(BrokerUnavailable):
        await tick(1)
    assert timing.start_tick() is not None


@pytest.mark.parametrize(("ahead", "delay", "rows"), [(0, 9, ["row"]), (0, 11, []), (100, 0, ["row"]), (100, 11, [])])
@in_virtual_time
async def test_a_late_claim_takes_nothing_whatever_the_clock_of_the_server(ahead, delay, rows):
    async def fetch(_sql, deadline):
        await asyncio.sleep(delay)
        if now() + ahead >= deadline:
            raise BrokerRefused(one_unless_late_sql(""))
        return ["row"]

    deadlines = ClaimDeadlines(session(fetch=fetch, value=lambda _: now() + ahead), 20)
    began = now()
    assert await deadlines.fetch("") == rows
    assert (now() - began, deadlines.deadline_offset) == about((delay, ahead + 10))


@in_virtual_time
async def test_a_source_looks_for_neighbours_once_a_second_and_locks_once():
    role = session(row=[(True, None, 77), BrokerUnavailable("away")], fetch=None)
    neighbours = NeighbourCheck(role, Mock())
    await neighbours.unlock()
    assert not neighbours.has_neighbours
    for exist in (True, True, False):
        await neighbours.check(5)
        assert neighbours.has_neighbours is exist
        block(0.6)
    await neighbours.unlock()
    assert values_of(role.row) == [(5, 0), (5, 77)]
    assert values_of(role.fetch) == [(5,)]


@in_virtual_time
async def test_the_depth_is_measured_only_while_it_is_read():
    upkeep = session(measure_depth=None)
    upkeep.next_aligned_time = lambda at, period: at + period
    gauge = DepthGauge(Mock(host=Mock(upkeep=upkeep)), Supervisor())
    gauge.start()
    for oldest in (None, 3.0):
        upkeep.measure_depth.reset_mock()
        upkeep.measure_depth.return_value = 1, 2, oldest
        await asyncio.sleep(60)
        gauge.read()
        await asyncio.sleep(6)
        assert upkeep.measure_depth.await_count == 1
        assert gauge.read() == {"waiting": 1, "delayed": 2, "oldest_seconds": oldest or 0}
        await asyncio.sleep(1000)


@in_virtual_time
async def test_a_tick_between_two_polls_does_not_replace_a_wanted_claim():
    timing = timing_of()
    assert timing.tick_ended(timing.start_tick(), NOTHING, 0, may_stop_ticks=True)
    timing.start_over()
    assert not timing.tick_ended(timing.start_tick(), NOTHING, 0, may_stop_ticks=True)
    assert timing.claim_is_due

"""Renewals, outages and reconnections: which rows stay, and when the others come back."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from streamfw.broker import Health
from streamfw.brokerkit.leases.heartbeat import keep_leaving
from streamfw.brokerkit.leases.term import grace_of
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerUnavailable
from streamfw.outcome import Drop
from tests.virtual_time import about, block, in_virtual_time, moment, now, started

from .kit import ANOTHER, TERM, Stored, ids, opened


def lost(rows):
    return [row.id for row in rows if row.lost]


@in_virtual_time
async def test_each_lease_is_renewed_after_a_tenth_of_its_term_and_nothing_while_idle(caplog):
    source, table, pump = await opened("--")
    await asyncio.sleep(TERM)
    began = now()
    rows = await source.take(1)
    await asyncio.sleep(1.2)
    rows += await source.take(1)
    await asyncio.sleep(7)
    assert now() < pump.valid_until <= now() + TERM / 5
    await source.end(rows)
    await asyncio.sleep(TERM)
    assert [sent - began for sent in table.sent["renew"]] == about([2, 3.2, 5.2, 7.2])
    assert "the event loop was blocked" not in caplog.text
    assert pump.valid_until < now(), "an idle source has no timer"


@pytest.mark.parametrize(("silences", "times"), [(0, [2, 3, 4]), (1, [2, 7, 8]), (2, [2, 7, 13])])
@in_virtual_time
async def test_a_row_that_may_be_locked_is_renewed_again_after_half_the_pause(silences, times):
    source, table, _ = await opened([Stored(obstacle="locked")])
    table.before["ours"] = [TERM] * silences
    began = now()
    rows = await source.take()
    await asyncio.sleep(0.75 * TERM)
    assert [sent - began for sent in table.sent["renew"][:3]] == about(times)
    assert lost(rows) == []


@pytest.mark.parametrize("statement", ["renew", "ours"])
@pytest.mark.parametrize("by_transaction", [False, True])
@in_virtual_time
async def test_a_row_that_ends_during_a_renewal_is_not_lost(statement, by_transaction):
    source, table, _ = await opened([Stored(obstacle="locked")])
    table.before[statement] = [1]
    rows = await source.take()
    await asyncio.sleep(TERM / 10 + 0.5)
    if by_transaction:
        source.in_flight.locked_ids.add(1)
        del table.rows[1]
    else:
        table.rows[1].obstacle = None
        await source.end(rows)
    await asyncio.sleep(1)
    assert (lost(rows), len(table.sent[statement])) == ([], 1)


@in_virtual_time
async def test_claims_pass_over_the_key_of_a_transaction_only_when_its_lease_has_ended():
    source, _, _ = await opened("ab", transactional=True, ordered_by="key")
    await source.take()
    source.in_flight.locked_ids.add(1)
    for spared in ({}, {1: "a"}):
        await asyncio.sleep(0.6 * TERM)
        assert source.claims.rows_to_skip() == spared


@in_virtual_time
async def test_a_locked_row_stays_until_its_lease_ends_and_that_of_a_transaction_beyond():
    source, table, pump = await opened("----", transactional=True)
    pump.running = rows = await source.take()
    table.rows[1].token = ANOTHER
    table.rows[2].obstacle = table.rows[3].obstacle = "locked"
    source.in_flight.locked_ids.add(3)
    await asyncio.sleep(0.11 * TERM)
    assert lost(rows) == [1]
    await asyncio.sleep(0.83 * TERM)
    assert lost(rows) == [1]
    assert table.sent["renew"][1] - table.sent["renew"][0] == about(TERM / 20)
    await asyncio.sleep(0.02 * TERM)
    assert lost(rows) == [1, 2]
    assert await source.take(within=TERM) == []
    source.wake()
    assert await source.take() == []
    assert lost(rows) == [1, 2]


@pytest.mark.parametrize("is_silent", [False, True])
@pytest.mark.parametrize(("seconds", "expected"), [(0.75 * TERM, []), (2 * TERM, [2, 3, 4])])
@in_virtual_time
async def test_only_a_running_row_without_a_lane_outlasts_a_long_outage(is_silent, seconds, expected):
    source, table, pump = await opened("-a---", ordered_by="key")
    rows = await source.take()
    pump.running = rows[:3]
    pump.in_middleware = rows[2:3]
    pump.queued = rows[3:4]
    table.before["write"] = [10 * TERM]
    await started(source.end(rows[4:]))
    table.is_away = not is_silent
    table.before["renew"] = [seconds - TERM / 10] * is_silent
    await asyncio.sleep(seconds)
    assert source.health() == (Health(True) if is_silent else Health(False, "renewing leases failed: away", "away"))
    table.is_away = False
    table.rows[6] = Stored()
    await asyncio.sleep(0.6)
    assert source.health().ok
    assert not await source.due_messages()
    assert await source.take(within=grace_of(TERM) - 1) == []
    assert [(row.id, row.attempt) for row in await source.take(within=2)] == (
        [(4, 1), (6, 1)] if expected else [(6, 1)]
    )
    assert lost(rows) == expected


@in_virtual_time
async def test_health_fails_for_the_whole_outage_although_no_row_is_left():
    source, table, _ = await opened("-")
    await source.take()
    for table.is_away in (True, False):
        await asyncio.sleep(2 * TERM)
        assert source.health().ok is not table.is_away


@pytest.mark.parametrize("sign", ["failed claim", "slow claim", "failed poll", "slow poll"])
@pytest.mark.parametrize(("seconds", "grace"), [(0.4 * TERM, 0), (0.6 * TERM, grace_of(TERM))])
@in_virtual_time
async def test_after_any_sign_of_a_long_outage_claims_wait_for_the_renewals_of_others(sign, seconds, grace):
    source, table, _ = await opened("---")
    if sign == "failed claim":
        table.before["claim"] = [BrokerUnavailable("away")]
        with pytest.raises(BrokerUnavailable):
            await source.take()
        await asyncio.sleep(seconds)
        await source.reopen()
    elif sign == "slow claim":
        table.before["claim"] = [seconds]
        await source.take(1, within=TERM)
    else:
        source.record_shared_request(now() - seconds, got_reply=sign == "slow poll")
    for wait in (grace, 0):
        began = now()
        assert await source.take(1, within=TERM)
        assert now() - began == about(wait)
        await asyncio.sleep(TERM)


@in_virtual_time
async def test_the_grace_after_a_failed_poll_begins_when_the_server_answers():
    source, table, _ = await opened("-")
    source.record_shared_request(now(), got_reply=False)
    table.before["renew"] = [TERM]
    began = now()
    assert await source.take(within=2 * TERM)
    assert now() - began == about(TERM + grace_of(TERM))


@in_virtual_time
async def test_after_a_blocked_event_loop_only_rows_that_do_not_run_are_claimed_again(caplog, monkeypatch):
    monkeypatch.setattr("streamfw.brokerkit.leases.lost_rows._MAX_ROWS_PER_STATEMENT", 1)
    source, _, pump = await opened("----")
    rows = await source.take()
    pump.running = rows[:2]
    pump.queued = rows[2:]
    block(TERM + 1)
    assert [(row.id, row.attempt, row.recovered) for row in await source.take()] == [(3, 1, 0), (4, 1, 0)]
    assert lost(rows) == [1, 2, 3, 4]
    assert "blocked, or the process suspended, for 21.0 s" in caplog.text
    assert "the lease of 4 messages in work has ended" in caplog.text
    fetching = await started(source.take())
    source.freed.clear()
    pump.running = []
    await source.end(rows[:1])
    assert ids(await fetching) == [2]
    assert source.freed == [1, 2]


@in_virtual_time
async def test_a_row_that_is_lost_with_its_lane_is_given_back_when_its_handler_has_ended():
    source, table, pump = await opened("aab--", ordered_by="key")
    rows = await source.take()
    pump.running = rows[:1]
    table.rows[2].token = table.rows[4].token = ANOTHER
    assert await source.take(within=TERM / 4) == []
    assert lost(rows) == [1, 2, 4]
    assert await source.take() == []
    assert table.rows[1].token
    pump.running = []
    source.wake()
    assert [(row.id, row.attempt) for row in await source.take()] == [(1, 1)]


@pytest.mark.parametrize(("is_another", "expected"), [(False, [2]), (True, [2, 3, 4])])
@pytest.mark.parametrize("failing", ["renew", "ours"])
@in_virtual_time
async def test_a_reconnection_loses_the_rows_without_their_token_even_after_an_error(is_another, expected, failing):
    source, table, _ = await opened("----")
    rows = await source.take()
    await source.take()
    source.in_flight.locked_ids.add(3)
    table.after["write"] = [TERM]
    await started(source.end(rows[3:]))
    del table.rows[2], table.rows[3]
    source.reconnected(is_another)
    source.reconnected(False)
    table.before[failing] = [BrokerUnavailable("away")]
    with pytest.raises(BrokerUnavailable):
        await source.take()
    table.rows[5] = Stored()
    assert ids(await source.take()) == [5]
    assert lost(rows) == expected


@pytest.mark.parametrize(
    ("order", "is_another", "waits"), [("key", True, True), ("key", False, False), (None, True, False)]
)
@pytest.mark.parametrize("was_lost", [False, True])
@in_virtual_time
async def test_on_another_server_an_ordered_source_waits_for_handlers_of_unknown_rows(
    order, is_another, waits, was_lost
):
    source, table, pump = await opened("a", ordered_by=order)
    pump.running = rows = await source.take()
    fetching = await started(source.take(within=TERM))
    table.rows = {1: Stored("b"), 2: Stored("b")}
    await asyncio.sleep(TERM / 4 if was_lost else 0)
    source.reconnected(is_another)
    await moment()
    assert not await source.due_messages()
    pump.running = []
    await source.end(rows, Drop())
    assert ids(await fetching) == ([1, 2] if waits else [2])


@pytest.mark.parametrize("recovered", [0, 2])
@pytest.mark.parametrize("fails", [False, True])
@in_virtual_time
async def test_a_claim_during_a_reconnection_is_repeated(recovered, fails):
    source, table, _ = await opened("-")
    (old,) = await source.take()
    table.before["claim"] = [0.1]
    table.before["write"] = [BrokerUnavailable("away")] * fails
    fetching = await started(source.take())
    table.rows[1] = Stored(recovered=recovered)
    source.reconnected(True)
    if fails:
        with pytest.raises(BrokerUnavailable):
            await fetching
        await source.end([])
        fetching = source.take()
    assert [(row.id, row.attempt, row.lost) for row in await fetching] == [(1, 1, False)]
    assert len(table.sent["claim"]) == 3
    assert old.lost


@pytest.mark.parametrize(("failures", "tries"), [(0, 1), (3, 4), (100, 40)])
@in_virtual_time
async def test_a_closed_member_tries_to_leave_until_it_has_expired(failures, tries):
    leave = AsyncMock(side_effect=[*[BrokerUnavailable("away")] * failures, None])
    tasks = Supervisor()
    keep_leaving(tasks, leave, TERM)
    await asyncio.sleep(3 * TERM)
    assert leave.await_count == tries


@pytest.mark.parametrize(("part_of_term", "is_lost"), [(0.9, False), (0.96, True)])
@in_virtual_time
async def test_a_row_whose_claim_has_used_up_nearly_all_its_lease_is_lost_before_it_can_start(part_of_term, is_lost):
    source, table, pump = await opened("-")
    table.after["claim"].append(part_of_term * TERM)
    (row,) = await source.take(within=TERM)
    assert row.lost is is_lost
    assert is_lost or now() < pump.valid_until < row.claim.until


@in_virtual_time
async def test_the_search_for_an_unanswered_claim_ends_with_its_source():
    source, table, _ = await opened("")
    table.before["claim"].append(BrokerUnavailable("cut"))
    with pytest.raises(BrokerUnavailable):
        await source.take()
    await source.close()
    await asyncio.sleep(2 * TERM)
    assert len(table.sent["unseen"]) == 1

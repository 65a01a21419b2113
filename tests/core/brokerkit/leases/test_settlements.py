"""The trouble of one row does not hold up the outcomes of the others."""

import asyncio
from unittest.mock import call

import pytest

from streamfw.broker import Health, Settlement
from streamfw.errors import BrokerUnavailable, LeaseLost, SettleBlocked
from streamfw.outcome import ACK, RELEASE, Drop, Retry
from tests.virtual_time import about, in_virtual_time, moment, now, started

from .kit import ANOTHER, TERM, opened

outcomes = pytest.mark.parametrize("outcome", [ACK, Drop()], ids=["ack", "drop"])


@outcomes
@pytest.mark.parametrize("obstacle", ["locked", "refused"])
@in_virtual_time
async def test_rows_with_an_obstacle_stay_open_until_it_is_gone(obstacle, outcome, caplog):
    source, table, _ = await opened("-----")
    rows = await source.take()
    table.rows[2].obstacle = table.rows[4].obstacle = obstacle
    began = now()
    for tried in (rows[:4], [rows[1], *rows[3:]]):
        assert await source.end(tried, outcome) == {2: SettleBlocked, 4: SettleBlocked}
    assert list(table.rows) == list(source.in_flight.rows) == [2, 4]
    assert now() - began < 2, "it waits for a lock only once"
    assert caplog.text.count("the table refuses") == (2 if obstacle == "refused" else 0)
    for row in (rows[3], rows[1]):
        refused = Health(False, "the table refuses the outcome of message '2': refused", "blocked")
        assert source.health() == (refused if obstacle == "refused" else Health(True))
        table.rows[row.id].obstacle = None
        assert await source.end([row], outcome) == {}
    assert not table.rows
    assert source.health().ok


@in_virtual_time
async def test_a_slow_statement_is_an_outage_in_a_table_without_triggers():
    source, table, _ = await opened("--")
    rows = await source.take()
    table.rows[1].obstacle = "slow"
    with pytest.raises(BrokerUnavailable):
        await source.end(rows)


@in_virtual_time
async def test_a_slow_group_is_halved_until_its_slow_row_is_alone(caplog):
    source, table, _ = await opened("-----", may_have_triggers=True)
    *rows, later = await source.take()
    table.rows[1].obstacle = "slow"
    for left in ([1, 2, 3, 4], [1, 2, 3, 4], [1, 2]):
        assert "waits too long" not in caplog.text
        began = now()
        assert await source.end(rows) == dict.fromkeys(left, SettleBlocked)
        assert now() - began == about(1)
    assert "'1' waits too long" in caplog.text
    assert source.health().state == "blocked"

    table.rows[1].obstacle = None
    await asyncio.sleep(1.9)
    assert await source.end([*rows[:2], later]) == {1: SettleBlocked}
    assert list(table.rows) == [1]
    await asyncio.sleep(0.2)
    table.before["write"] = [BrokerUnavailable("away")]
    with pytest.raises(BrokerUnavailable):
        await source.end(rows[:1])
    assert await source.end(rows[:1]) == {}
    assert not table.rows


@outcomes
@pytest.mark.parametrize("failure", ["cut", "away"])
@in_virtual_time
async def test_a_row_that_is_gone_was_lost_unless_an_answer_was(failure, outcome, caplog):
    source, table, _ = await opened("---")
    rows = await source.take()
    table.after["write"] = [BrokerUnavailable(failure)]
    with pytest.raises(BrokerUnavailable):
        await source.end(rows[:2], outcome)
    errors = await source.end(rows, outcome)
    assert errors == ({1: LeaseLost, 2: LeaseLost} if failure == "away" and outcome is not ACK else {})
    warning = "2 acknowledged messages had been ended by another owner before"
    logged = [text for text in caplog.messages if "acknowledged" in text]
    assert logged == ([warning] if failure == "away" and outcome is ACK else [])
    assert not source.has_messages()


@pytest.mark.parametrize("is_known", [False, True])
@pytest.mark.parametrize(("transactional", "left"), [(False, [3]), (True, [1, 3])])
@in_virtual_time
async def test_only_a_success_without_a_transaction_ends_a_lost_row(is_known, transactional, left, caplog):
    source, table, _ = await opened("----", transactional=transactional)
    rows = await source.take()
    table.rows[1].token = table.rows[3].token = ANOTHER
    await asyncio.sleep(TERM / 4 if is_known else 0)
    errors = await source.settle(list(map(Settlement, rows, [ACK, ACK, Drop(), Drop()], strict=False)))
    assert sorted(error.delivery.id for error in errors) == list(table.rows) == left
    assert not source.has_messages()
    assert "another owner" not in caplog.text


@in_virtual_time
async def test_a_late_success_waits_for_the_lock_on_its_row_and_is_not_handled_again():
    source, table, _ = await opened("---")
    rows = await source.take()
    for row in table.rows.values():
        row.token = row.until = 0
    table.rows[1].obstacle = table.rows[3].obstacle = "locked"
    assert await source.end(rows) == {1: LeaseLost, 3: LeaseLost}
    assert await source.take() == []
    table.rows[1].obstacle = table.rows[3].obstacle = None
    for _ in range(2):
        assert await source.take() == []
        assert not table.rows
    assert len(table.sent["end_late"]) == 3


@pytest.mark.parametrize("is_stopped", [False, True])
@pytest.mark.parametrize("outcome", [ACK, RELEASE, Retry(after=0), Retry(after=3)], ids=str)
@in_virtual_time
async def test_others_are_woken_for_rows_that_this_source_leaves(outcome, is_stopped):
    source, _, _ = await opened("--")
    first, second = await source.take()
    if is_stopped:
        await source.stop()
    await source.end([first], outcome)
    await source.end([second])
    wakes = outcome is RELEASE or (is_stopped and outcome is not ACK)
    assert source.home.notify_available.mock_calls == [call("q")] * wakes


@pytest.mark.parametrize("pauses", [(0, 0), (5, 3), (3, 5)])
@in_virtual_time
async def test_the_soonest_retry_is_claimed_when_it_is_due(pauses):
    source, _, _ = await opened("--")
    rows = await source.take()
    fetching = await started(source.take(within=10))
    began = now()
    await source.settle([Settlement(row, Retry(after=pause)) for row, pause in zip(rows, pauses, strict=True)])
    assert {row.attempt for row in await fetching} == {2}
    assert now() - began == about(min(pauses))
    assert source.freed == ([] if any(pauses) else [1, 2])


@in_virtual_time
async def test_attempts_that_are_noted_during_a_write_are_stored_by_the_next(caplog):
    caplog.set_level("INFO", "streamfw")
    source, table, _ = await opened("----")
    table.before["attempts"] = [BrokerUnavailable("away"), 1]
    for row in await source.take():
        row.attempt = 4
        source.note_attempt(row)
        await moment()
    await source.close()
    assert table.column("attempts") == {1: 0, 2: 3, 3: 3, 4: 3}
    assert "works again after 1 failures" in caplog.text


@in_virtual_time
async def test_each_pause_beyond_the_lease_goes_to_the_table_and_the_others_when_room_is_needed(monkeypatch):
    monkeypatch.setattr("streamfw.brokerkit.leases.put_back._MAX_ROWS_PER_STATEMENT", 1)
    source, table, pump = await opened("abcd", ordered_by="key")
    rows = await source.take()
    await started(source.take(within=100))
    for row, pause, leased in zip(rows, (5, 90, 80), ([1, 2, 3, 4], [1, 3, 4], [1, 4]), strict=False):
        pump.retry(row, pause, holds_key=row.key != "c")
        source.note_attempt(row)
        await moment()
        assert table.leased() == leased
    pump.retry(rows[3], 0)
    source.make_room()
    await moment()
    assert [row.until - now() for row in table.rows.values()] == about([5, 90, 80, 1])
    assert [row.lane for row in rows] == ["a", "b", None, "d"]
    assert not source.has_messages()
    await asyncio.sleep(1.1)
    assert table.leased() == [4]

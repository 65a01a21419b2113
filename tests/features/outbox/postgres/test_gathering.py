"""Which claims wait, so that rows gather."""

import time
from unittest.mock import Mock

import pytest

from streamfw import App, subscriber
from streamfw_postgres.consume import timing
from streamfw_postgres.consume.timing import RELAY_SPACING_SECONDS, QueueTiming
from tests.helpers import eventually

from .kit import Target, app_of, empty, store


@pytest.mark.parametrize(
    ("gap", "rows", "found_all", "waits"),
    [
        pytest.param(RELAY_SPACING_SECONDS, [1, 2, 5, 1], True, [False, True, True, False], id="steady"),
        pytest.param(0.001, [1, 1, 1], True, [False] * 3, id="each causes the next"),
        pytest.param(0.001, [0, 0, 9], True, [False] * 3, id="after empty claims"),
        pytest.param(0.1, [5, 5, 5], True, [False] * 3, id="rare transactions"),
        pytest.param(0.001, [500] * 3, False, [False] * 3, id="backlog"),
    ],
)
def test_only_a_busy_relay_waits(gap, rows, found_all, waits):
    pace = QueueTiming(Mock(in_burst=False), time.monotonic, Mock(), is_relay=True)
    for number, (count, expected) in enumerate(zip(rows, waits, strict=True)):
        pace.record_claim_start(number * gap)
        pace.record_claim_result(found_rows=count > 0, is_last=found_all)
        pace.plan_next_claim(count, was_full=not found_all, skipped_rows=False, is_notified=True)
        assert max(0, pace.no_claim_before - number * gap) == pytest.approx(RELAY_SPACING_SECONDS if expected else 0)


async def test_an_idle_relay_and_a_users_queue_never_wait(url, sql, monkeypatch):
    monkeypatch.setattr(timing, "RELAY_SPACING_SECONDS", 3600)
    target = Target("idle")

    @subscriber("orders")
    async def take(number: int): ...

    async with (
        app_of(url, target, "shop").running() as relaying,
        App(take, name="default", broker=url).running() as plain,
    ):
        for number in range(4):
            await store(relaying, sql, [number])
            await store(plain, sql, range(3), name="orders")
            await eventually(empty(sql))
    assert target.numbers == [0, 1, 2, 3]


async def test_a_relay_claims_no_earlier_than_planned(url, sql, monkeypatch):
    early = []

    def always_busy(pace, rows):
        early.append(pace.no_claim_before - pace.claimed_at)
        pace.no_claim_before = pace.claimed_at + 0.2

    monkeypatch.setattr(QueueTiming, "_space_claims", always_busy)
    async with app_of(url, Target("busy"), "shop").running() as app:
        for number in range(3):
            await store(app, sql, [number])
            await eventually(empty(sql))
    assert len(early) >= 3
    assert max(early) <= 0.001

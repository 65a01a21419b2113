"""Holds and handovers: what begins meanwhile, what is taken away, and which handlers are cancelled."""

import asyncio
from itertools import permutations
from unittest.mock import Mock

import pytest

from streamfw import Batch, Retry
from streamfw.contracts.worker_state import CURRENT_WORKER
from streamfw.engine.runtime.key_handover import Handover
from streamfw.engine.runtime.lease_check import catch_refusals, with_lease_check
from streamfw.outcome import NotYet
from tests.virtual_time import block, elapsed, now, until

from .scenes import among, message, names_of, playing, stubborn

pytestmark = pytest.mark.virtual_time
ENDS = {"pause_for_source": "resume_for_source", "pause": "resume", "pause_for_solo": "resume_after_solo"}


@pytest.mark.parametrize("kinds", [one for count in (1, 2) for one in permutations(ENDS, count)], ids=" ".join)
async def test_workers_go_on_when_the_last_hold_ends(kinds):
    async with playing("a1 a2 a3", workers=2) as scene:
        await until(0.5)
        for kind in kinds:
            getattr(scene.holds, kind)()
        for other in sorted(ENDS.keys() - kinds):
            getattr(scene.holds, ENDS[other])()
        assert scene.holds.is_only_by_operator == (kinds == ("pause",))
        assert scene.pump.handover.waits_for_handlers == ("pause" in kinds)
        for second in (1, 2):  # the first answers the fetch that is under way
            await until(second)
            scene.add(message(f"a{second + 3}"))
        await until(3)
        assert names_of(scene.queue) == ("" if kinds == ("pause_for_source",) else "a5")

        for second, kind in enumerate(kinds, 6 - len(kinds)):
            await until(second)
            getattr(scene.holds, ENDS[kind])()
        await until(5.01)
        assert not (scene.queue or scene.holds.is_only_by_operator or scene.pump.handover.waits_for_handlers)
        assert await scene.to_the_end() == "a1@0 a2@5 a3@6 a4@7 a5@8"


async def test_a_hold_takes_the_messages_of_every_waiting_batch():
    async with playing("a1 b1", {}, {"b1": {"bundle": 1}}, batch=Batch(3, wait=2), workers=2) as scene:
        await until(1)
        scene.holds.pause_for_source()
        await until(5)
        scene.holds.resume_for_source()
        assert set((await scene.to_the_end()).split()) == {"a1@7", "b1@7"}


async def test_a_release_drops_waiting_messages_and_cancels_running_ones():
    script = {"a1": Retry(20), "b1": 20, "c1": 20}
    async with playing("a1 b1 a2 b2 c1 1", script, workers=2) as scene:
        await until(2)
        scene.holds.pause_for_source()
        assert names_of(scene.holds.resume_for_source(among("a1 b1 b2 c1 1"))) == "a1 b2 1"
        assert not scene.pump.known_retries.waiting()
        assert await scene.to_the_end() == "a1@0 b1@0 c1@1 a2@2"
    assert (sorted(scene.cancelled.split()), scene.pump.counters.lost) == (["b1@2", "c1@2"], 5)


@pytest.mark.parametrize("state", ["mark_preparing", "mark_refused", "stop_clock"])
async def test_a_dropped_message_before_its_handler_is_reported_once(state):
    async def before_the_handler(given):
        getattr(CURRENT_WORKER.get(), state)()
        await asyncio.sleep(2)

    async with playing("1 2 3 4", dict.fromkeys("123", before_the_handler), workers=4) as scene:
        await until(0.5)
        scene["3"].lost = True
        for dropped, reported in [("1 4", "1"), ("1 2", "2"), ("1 2", "")]:
            scene.holds.pause_for_source()
            assert names_of(scene.holds.resume_for_source(among(dropped))) == reported


@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize("way", ["drop_deliveries", "take_back", "take_waiting"])
async def test_taking_messages_away_neither_begins_nor_ends_a_hold(way, is_held):
    script = {"a1": Retry(8) if way != "take_back" else None, "1": 2}
    async with playing("a1 1 a2 a3 2", script) as scene:
        await until(2)
        if is_held:
            scene.holds.pause_for_source()
        scene.holds.cancel_ordered(among(""))
        taken = getattr(scene.holds, way)(among("a1" if way == "take_waiting" else "a1 a2 a3"))
        if way == "take_waiting":
            found = [(one.delivery.message_id, round(one.seconds), one.holds_key) for one in taken]
            assert found == [("a1", 7, True), ("a2", 0, False), ("a3", 0, False)]
        assert scene.pool.checks.in_doubt is is_held
        await until(5)
        scene.holds.resume_for_source()
        assert not scene.pool.checks.in_doubt
        assert await scene.to_the_end() == f"a1@0 1@1 2@{5 if is_held else 3}"


@pytest.mark.parametrize(("for_room", "pause"), [(False, 0), (True, 30)])
async def test_a_hold_interrupts_a_limit_which_also_names_the_pauses_of_its_messages(for_room, pause):
    async with playing("1", {"1": NotYet(9)}) as scene:
        await until(2)
        limiter = scene.pump.plan.limiter = Mock(defer_to_source=lambda delivery: 30)
        scene.holds.pause_for_source()
        [taken] = scene.holds.take_waiting(among("1"), for_room)
        scene.pump.plan.limiter = None
    assert (taken.seconds, limiter.interrupt.call_count) == (pause, 1)


@pytest.mark.parametrize("batch", [None, Batch(1)])
@pytest.mark.parametrize(
    ("events", "steps"),
    [
        ("", "handling preparing handling"),
        ("late", "preparing handling preparing handling"),
        ("hold", "handling preparing handling"),
        ("hold late", "preparing"),
        ("hold doubt", ""),
        ("lost", ""),
    ],
)
async def test_the_source_checks_its_claims_before_a_late_or_repeated_call(batch, events, steps):
    """The source sees the phase "preparing", and the handler sees "handling"."""

    def note_phase():
        seen.append(CURRENT_WORKER.get().phase)

    @with_lease_check
    async def handler(*, tenant):
        note_phase()

    async def repeat(given):
        scene.pool.checks.check_claims_after(now() + (-1 if "late" in events else 9), note_phase)
        if "hold" in events:
            scene.holds.pause_for_source()
        if "doubt" in events:
            scene.holds.cancel_ordered(among(""))
        scene["1"].lost = "lost" in events
        for _ in range(2):
            await handler(tenant="north")

    seen = []
    async with playing("1", {"1": catch_refusals(repeat)}, batch=batch) as scene:
        await until(1)
    assert (seen, scene.errors, bool(scene.ended)) == (steps.split(), [], "handling" in steps)


@pytest.mark.parametrize(
    ("seconds", "finish", "back_at", "expected"),
    [
        (9, None, None, (True, 3, "1@0")),
        (9, None, 5, (True, 3, "1@0")),
        (0.5, None, None, (False, 1.5, "1@0")),
        (1.5, None, None, (False, 2.5, "1@0")),
        (9, "3", None, (True, 5, "1@0 3@3")),
        (2.5, "3 4", None, (False, 3.5, "1@0 3@3")),
        (9, "3", 5, (True, 7, "1@0 3@5")),
        (3, "3", 5, (False, 4, "1@0")),
    ],
)
async def test_waiting_for_handlers_and_their_settlements(seconds, finish, back_at, expected):
    async with playing("1 2 3 4", {"1": 2}) as scene:
        scene.before_settle = lambda settlements: asyncio.sleep(1)
        await until(1)
        scene.holds.pause_for_source()
        if back_at:
            scene.holds.pause_for_solo()
            asyncio.get_running_loop().call_later(back_at - 1, scene.holds.resume_after_solo)
        is_quiet = await scene.holds.quiesce(seconds, finish and among(finish))
        end = elapsed()
        await until(20)
        assert (is_quiet, end, scene.begun) == expected
        assert not (scene.pool.idle_waiters or scene.pump.settler.idle_waiters)


@pytest.mark.parametrize(
    ("ordered", "by_key", "cancelled"), [(False, False, ""), (True, False, "a1@4"), (False, True, "b1@2 a1@4")]
)
async def test_a_loss_cancels_only_handlers_that_must_run_alone(ordered, by_key, cancelled):
    async def commit(given):
        CURRENT_WORKER.get().mark_committing()
        await asyncio.sleep(9)

    async def cause_the_loss(given):
        for second in (2, 2.5):
            await until(second)
            scene.holds.pause_for_source()
            handover.cancel(among("1 a1 b1 d1 e1"))
        await asyncio.sleep(9)

    script = {"1": 9, "a1": stubborn(2), "b1": 9, "c1": 9, "d1": commit, "e1": cause_the_loss}
    async with playing(" ".join(script), script, {"b1": {"lane": None}}, workers=6) as scene:
        handover = Handover(scene.pool.workers, ordered, now, by_key)
        assert handover.needs_probing == bool(cancelled)
        await until(15)
        assert (scene.cancelled, scene.errors) == (cancelled, [])


@pytest.mark.parametrize(
    ("blocked", "vouched", "noticed_after", "is_spared"),
    [
        (0, None, 0, False),
        (0.6, None, 0, False),
        (1.1, None, 0, True),
        (1.1, None, 0.9, True),
        (1.1, None, 1.1, False),
        (3, 4, 0, False),
        (3, 2, 0.5, True),
    ],
)
async def test_a_handler_is_spared_if_a_blocked_loop_may_have_caused_the_loss(
    blocked, vouched, noticed_after, is_spared
):
    async with playing("a1", {"a1": 20}) as scene:
        handover = Handover(scene.pool.workers, True, now)
        await until(1)
        handover.record_tick(100)
        assert not handover.needs_probing
        await until(3.1)
        if vouched:
            handover.record_claims_valid(vouched)
        block(blocked)
        await asyncio.sleep(noticed_after)
        handover.cancel(among("a1"))
        await asyncio.sleep(0.01)
        assert bool(scene.cancelled) != is_spared
        await until(15)
        handover.cancel(among("a1"))
        await scene.to_the_end()
        assert bool(scene.cancelled) != is_spared
        handover.record_tick(100)
        assert handover.needs_probing


@pytest.mark.parametrize(
    ("step", "is_patient", "ended", "seconds"),
    [
        (9, False, True, 0),
        (2, True, True, 1),
        (9, True, True, 1.8),
        (stubborn(1), False, True, 1),
        (stubborn(3), False, False, 2),
    ],
)
async def test_an_orderly_handover_waits_for_the_end_of_its_handlers(step, is_patient, ended, seconds):
    async with playing("a1 b1 c1", {"a1": step, "b1": step, "c1": 5}, workers=3) as scene:
        await until(1)
        scene.holds.pause_for_source()
        if is_patient:
            scene.holds.pause()
        assert await scene.pump.handover.hand_over(2, among("a1 b1")) is ended
        assert elapsed() - 1 == pytest.approx(seconds, abs=0.025)
    assert len(scene.cancelled.split()) == (0 if step == 2 else 2)

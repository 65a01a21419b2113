"""When each message begins and is cancelled, for single messages, batches and shared commits."""

import asyncio
import time
from contextvars import ContextVar
from unittest.mock import Mock

import pytest

from streamfw import Batch, Drop, Retry
from streamfw.codec import KeyedDecoder
from streamfw.contracts.worker_state import CURRENT_WORKER, untimed
from streamfw.errors import CodecUnavailable
from streamfw.message import EXPIRES, Headers
from streamfw.outcome import Alone, NotYet
from streamfw.outcome.call_result import messages_of
from streamfw.util.clock import CLOCK_OFFSETS
from tests.virtual_time import block, elapsed, now, until

from .scenes import among, message, messages, names_of, playing, stubborn

pytestmark = pytest.mark.virtual_time
KINDS = {"single": {}, "batch": {"batch": Batch(1)}, "shared": {"shared": (1, 100)}}
each_kind = pytest.mark.parametrize("kind", KINDS.values(), ids=KINDS)
LEAKED = ContextVar("leaked", default=False)
EXPIRED = {"timestamp": 1.5, "raw_headers": Headers({EXPIRES: "1"})}


async def leak(given):
    assert not LEAKED.get()
    LEAKED.set(True)
    await asyncio.sleep(1)


def raising(error):
    async def step(given):
        raise error

    return step


@each_kind
@pytest.mark.parametrize(
    ("names", "script", "options", "begun"),
    [
        ("1 2 3 4", {}, {"workers": 3}, "1@0 2@0 3@0 4@1"),
        ("a1 a2 a3 b1", {}, {"workers": 3}, "a1@0 b1@0 a2@1 a3@2"),
        ("a1 a2 b1", {"a1": Retry(3)}, {}, "a1@0 b1@1 a1@4 a2@5"),
        ("a1 a2 b1", {"a1": Retry(3)}, {"retries_hold_key": False}, "a1@0 a2@1 b1@2 a1@4"),
        ("a1 a2 a3", {"a1": Drop(), "a2": raising(KeyError())}, {"workers": 2}, "a1@0 a2@1 a2@5 a3@6"),
        ("1 2 3 4", {"1": Retry(2), "2": Retry(2), "3": 5}, {}, "1@0 2@1 3@2 1@7 2@8 4@9"),
        ("a1 a2 a3", {"a1": leak, "a2": leak, "a3": leak}, {"workers": 2}, "a1@0 a2@1 a3@2"),
        ("a1 a2 b1", {"a1": 9}, {"timeout": 2}, "a1@0 b1@2 a1@6 a2@7"),
    ],
)
async def test_keys_and_retries(kind, names, script, options, begun):
    async with playing(names, script, **kind, **options) as scene:
        assert await scene.to_the_end() == begun
        assert len(scene.ended) == len(names.split())


@each_kind
@pytest.mark.parametrize("key", ["", "a"])
@pytest.mark.parametrize("why", ["lost", "checked", "taken back", "expired", "too old"])
async def test_messages_that_must_not_begin_hold_up_no_other(kind, key, why):
    def lose():
        scene[f"{key}2"].lost = scene[f"{key}3"].lost = True

    gone = f"{key}2 {key}3"
    fields = dict.fromkeys(gone.split(), {"expired": EXPIRED, "too old": {"timestamp": 1.5}}.get(why, {}))
    max_age = 60 if why == "too old" else None
    async with playing(f"{key}1 {gone} {key}4", {}, fields, expired=Drop, max_age=max_age, **kind) as scene:
        await until(0.5)
        if why == "lost":
            lose()
        elif why == "checked":
            scene.pool.checks.check_claims_after(now(), lose)
        elif why == "taken back":

            def take_back():
                scene.pool.checks.check_claims_after(now() + 100, pytest.fail)
                assert names_of(scene.holds.take_back(among(gone))) == gone

            scene.pool.checks.check_claims_after(now(), take_back)
        assert await scene.to_the_end() == f"{key}1@0 {key}4@1"
        counters = scene.pump.counters
        assert (counters.acked, counters.lost + counters.released + counters.expired) == (2, 2)


@each_kind
async def test_a_source_can_rule_out_that_a_message_expires(kind):
    async with playing("1 2", {}, {"1": {**EXPIRED, "may_expire": False}, "2": EXPIRED}, expired=Drop, **kind) as scene:
        assert await scene.to_the_end() == "1@0"


@each_kind
async def test_a_leak_replaces_one_worker_and_is_logged_once(kind, caplog):
    async with playing("1 2 3 4", {"1": 9, "3": leak, "4": leak}, timeout=2, **kind) as scene:
        await until(2.5)
        assert "context variables" not in caplog.text
        await scene.to_the_end()
        assert (scene.pool.replaced, len(scene.pool.workers)) == (2, 1)
    assert caplog.text.count("context variables") == 1


@each_kind
async def test_a_replaced_value_that_cannot_be_compared_is_a_leak(kind):
    async def replace(given):
        LEAKED.set(Mock(__eq__=Mock(side_effect=ValueError)))

    LEAKED.set(False)
    async with playing("1 2", {"1": replace, "2": leak}, **kind) as scene:
        assert await scene.to_the_end() == "1@0 2@0"


@each_kind
async def test_handlers_that_never_wait_let_the_loop_turn_once_per_slice(kind):
    async def compute(given):
        block(0.0004)
        calls.append(given)
        asyncio.get_running_loop().call_soon(lambda: turns.add(len(calls)))

    calls = []
    turns = set()
    names = list(map(str, range(30)))
    async with playing(" ".join(names), dict.fromkeys(names, compute), **kind) as scene:
        await scene.to_the_end()
    assert len(turns) == (30 if "shared" in kind else 10)


@pytest.mark.parametrize("kind", ["single", "batch"])
async def test_a_handler_that_has_waited_costs_no_further_turn_of_the_loop(kind):
    async def wait(given):
        await asyncio.sleep(1)
        asyncio.get_running_loop().call_soon(lambda: seen.append(scene.begun))

    seen = []
    async with playing("1 2 3", dict.fromkeys("12", wait), **KINDS[kind]) as scene:
        await scene.to_the_end()
    assert seen == ["1@0 2@1", "1@0 2@1 3@2"]


@pytest.mark.parametrize("kind", ["single", "batch"])
async def test_neither_do_handlers_that_wake_together(kind):
    async def wait(given):
        await answered.wait()
        block(0.01)
        asyncio.get_running_loop().call_soon(lambda: begun.append(len(scene.begun.split())))

    answered = asyncio.Event()
    begun = []
    async with playing("1 2 3 4 5 6", dict.fromkeys("123", wait), workers=3, **KINDS[kind]) as scene:
        await until(1)
        answered.set()
        await scene.to_the_end()
    assert begun == [6, 6, 6]


@pytest.mark.parametrize("kind", [{}, {"batch": Batch(2)}, {"shared": (2, 100)}], ids=KINDS)
async def test_each_attempt_gets_the_original_content(kind):
    async def spoil(given):
        for one in messages_of(given):
            seen.add((one.message_id, one.key, one.body, len(one.headers)))
            one.body = b"7"
            one.key = one.message_id = "spoiled"
            one.raw_headers = Headers({"a": "b"})
        return Retry(1)

    seen = set()
    script = dict.fromkeys(["a1", "b1", "a1+b1"], (spoil,) * 3)
    async with playing("a1 b1", script, has_middleware=True, **kind) as scene:
        assert "spoiled" not in await scene.to_the_end()
    assert seen == {("a1", "a", b"1", 0), ("b1", "b", b"1", 0)}


@pytest.mark.parametrize(
    ("options", "begun"),
    [
        ({}, "1@0 a1@1 b1@2 a2@6 a3@7 2@10"),
        ({"retries_hold_key": False}, "1@0 a1@1 a3@2 b1@3 a2@6 2@10"),
        ({"batch": Batch(9, wait=0)}, "1@0 a1+b1@1 a2+a3@6 2@10"),
        ({"batch": Batch(9, wait=0), "retries_hold_key": False}, "1@0 a1+a3+b1@1 a2@6 2@10"),
        ({"shared": (9, 100)}, "1@0 a1@1 b1@2 a2@6 a3@7 2@10"),
    ],
)
async def test_pauses_that_began_in_another_process(options, begun):
    async with playing("1", **options) as scene:
        await until(0.25)
        scene.add(*messages("2 a1 a2 a3 b1"))
        await until(0.5)
        for name, seconds in {"2": 9.5, "a2": 5.5, "b1": 0.25}.items():
            scene.pool.checks.postpone(scene[name], seconds)
        scene.pool.checks.check_claims_after(now() + 100, pytest.fail)
        assert await scene.to_the_end() == begun
        assert not scene.pool.checks.postponed
        assert scene.pool.checks.skip_until > now()


@each_kind
async def test_a_cancelled_worker_passes_its_wake_on_and_is_replaced(kind, caplog):
    async with playing(workers=2, **kind) as scene:
        await until(1)
        waiter = scene.pool.queue.idle_signals[-1].waiter
        [woken] = [slot.task for slot in scene.pool.workers if slot.task._fut_waiter is waiter]
        scene.pump.budget.add_in_flight(2)
        scene.pool.queue.put(list(map(scene._deliver, messages("1 2"))))
        woken.cancel()
        await until(3)
        for slot in scene.pool.workers:
            slot.task.cancel()
        assert await scene.to_the_end() == "1@1 2@1"
        assert (scene.pool.replaced, len(scene.pool.workers), len(scene.pool.queue.idle_signals)) == (3, 2, 2)
    assert (scene.pool.replaced, scene.pool.workers) == (3, set())
    assert "context variables" not in caplog.text


@each_kind
async def test_an_error_of_a_worker_itself_ends_the_subscriber(kind):
    error = KeyError()
    async with playing("1", **kind) as scene:
        scene.pool.checks.check_claims_after(0, Mock(side_effect=error))
        await until(1)
        assert (scene.rig.failures, scene.begun) == ([error], "")


async def test_a_reserved_message_begins_before_the_loop_turns():
    async def reserve(given):
        block(1)
        scene.pool.reserve(CURRENT_WORKER.get())
        asyncio.get_running_loop().call_soon(lambda: seen.add(scene.begun))

    seen = set()
    async with playing("1 2 3 4", dict.fromkeys("1234", reserve)) as scene:
        await scene.to_the_end()
    assert seen == {"1@0 2@1 3@2 4@3"}


# -- batches


@pytest.mark.parametrize(
    ("names", "script", "workers", "begun"),
    [
        ("1 2 3 4 5 6 7", {}, 3, "1+2+3@0 4+5+6@0 7@0"),
        ("a1 b1 1 a2 a3 2 c1", {}, 2, "a1+b1+1@0 2+c1@0 a2+a3@1"),
        ("a1 a2 a3 a4", {"a1+a2+a3": [None, Retry(3), None]}, 2, "a1+a2+a3@0 a2+a3+a4@4"),
        ("1 2 3", {"1+2+3": [Retry(3), None, Retry(5)]}, 1, "1+2+3@0 1@4 3@6"),
        ("a1 a2 a3 a4 a5", {"a1+a2+a3": [None, Alone(), Alone()]}, 1, "a1+a2+a3@0 a2@1 a3@2 a4+a5@3"),
        ("a1 a2 a3 a4", {"a1+a2+a3": [NotYet(1), NotYet(1), Alone()]}, 1, "a1+a2+a3@0 a1+a2@2 a3@3 a4@4"),
        ("a1 a2", {"a1+a2": [Alone(), NotYet(0)], "a1": Retry(1)}, 1, "a1+a2@0 a1@1 a1+a2@3"),
        ("1 2", {"1+2": [NotYet(1), NotYet(1)]}, 1, "1+2@0 1+2@2"),
    ],
)
async def test_what_shares_a_batch(names, script, workers, begun):
    async with playing(names, script, batch=Batch(3, wait=0), workers=workers) as scene:
        assert await scene.to_the_end() == begun
        assert scene.pump.counters.acked == len(names.split())


@pytest.mark.parametrize(("holds", "begun"), [(True, "a1+a2@0 a1+a2@4"), (False, "a1+a2@0 a1@4")])
async def test_a_success_behind_a_retry_is_repeated_only_if_retries_hold_their_key(holds, begun):
    async with playing("a1 a2", {"a1+a2": [Retry(3), None]}, batch=Batch(2, wait=0), retries_hold_key=holds) as scene:
        assert await scene.to_the_end() == begun


async def test_each_retried_key_of_a_batch_takes_its_later_messages_along():
    script = {"a1+b1+c1+a2+b2": [Retry(3), Retry(5), None, None, None]}
    async with playing("a1 b1 c1 a2 b2 a3 b3 c2", script, batch=Batch(5, wait=0), workers=2) as scene:
        assert await scene.to_the_end() == "a1+b1+c1+a2+b2@0 c2@1 a1+a2+a3@4 b1+b2+b3@6"


@pytest.mark.parametrize(
    ("arrivals", "script", "begun"),
    [
        ({0: "1", 2: "2"}, {}, "1+2@5"),
        ({0: "1", 1: "2", 2: "3 4"}, {}, "1+2+3@2 4@7"),
        ({0: "a1", 1: "a2", 2: "a3 a4"}, {}, "a1+a2+a3@2 a4@8"),
        ({0: "1 2 3", 2: "4 5"}, {"1+2+3": [Retry(2), None, None]}, "1+2+3@0 4+5+1@3"),
        ({0: "1 2 3"}, {"1+2+3": [Alone(), None, None]}, "1+2+3@0 1@1"),
    ],
)
async def test_a_batch_waits_until_it_is_full(arrivals, script, begun):
    async with playing("", script, batch=Batch(3, wait=5), workers=2) as scene:
        for second, names in arrivals.items():
            await until(second)
            scene.add(*messages(names))
        assert await scene.to_the_end() == begun
        assert not scene.pool.queue.lingering


async def test_bundles_wait_side_by_side_until_they_are_hurried():
    fields = {name: {"bundle": int(name) % 2} for name in "1234"}
    async with playing("1 2 3 4", {}, fields, batch=Batch(3, wait=5), workers=2) as scene:
        await until(2)
        assert scene.pool.queue.has_idle_worker
        scene.pool.hurry()
        await until(2.5)
        assert (scene.pool.queue.has_idle_worker, scene.pool.running_messages, scene.pool.busy_workers) == (False, 4, 2)
        assert set((await scene.to_the_end()).split()) == {"1+3@2", "2+4@2"}


async def test_a_waiting_batch_takes_what_was_parked_in_its_keys_first():
    async with playing("a1 b1", batch=Batch(6, wait=5)) as scene:
        await until(1)
        for one in map(scene._deliver, messages("a2 a3 b2 b3")):
            scene.pump.budget.add_in_flight(1)
            scene.pump.lanes.park(one.lane, one)
        scene.add(message("a4"))
        assert await scene.to_the_end() in ("a1+b1+a2+a3+b2+b3@1 a4@7", "a1+b1+b2+b3+a2+a3@1 a4@7")


async def test_a_waiting_batch_does_not_overtake_a_parked_message_that_must_run_alone():
    async with playing("a1", batch=Batch(3, wait=5)) as scene:
        await until(1)
        scene.pool.policy.suspects.add("a2")
        scene.pump.budget.add_in_flight(1)
        scene.pump.lanes.park("a", scene._deliver(message("a2")))
        scene.add(message("a3"))
        assert await scene.to_the_end() == "a1@5 a2@6 a3@12"


async def test_a_waiting_batch_does_not_delay_the_drain():
    async with playing("1", batch=Batch(3, wait=5)) as scene:
        await until(1)
    assert (scene.begun, elapsed()) == ("", 1)


@pytest.mark.parametrize(("commits_position", "settled_first"), [(False, ""), (True, "1 2 4")])
async def test_a_batch_goes_on_without_its_bad_messages(commits_position, settled_first):
    fields = {"1": EXPIRED, "2": {"body": b"x"}, "4": EXPIRED, "6": {"body": b"x"}}
    async with playing("1 2 3 4 5 6 7 8", {}, fields, batch=Batch(9, wait=1), expired=Drop) as scene:
        scene.pool._commits_position = commits_position
        await until(0.5)
        scene["7"].lost = scene["8"].lost = True
        await until(1.5)
        assert sorted(map(str, scene.ended)) == settled_first.split()
        assert await scene.to_the_end() == "3+5@1"
        counters = scene.pump.counters
        assert (counters.acked, counters.expired, counters.dead, counters.lost) == (2, 2, 2, 2)
        assert not any(slot.uncalled for slot in scene.pool.workers)


async def test_the_rest_of_a_batch_waits_for_its_codec(monkeypatch):
    def decode(body, key):
        if key == "b" and elapsed() < 1:
            raise CodecUnavailable("away")
        return key

    async def note(batch):
        values.append(batch.values)

    values = []
    monkeypatch.setattr("streamfw.engine.runtime.outcome_dispatcher.NOT_BEGUN_DELAY_RANGE", (2, 2))
    async with playing("a1 b1 b2 c1", {"a1": note}, batch=Batch(4, wait=0)) as scene:
        scene.pool.decode = KeyedDecoder(decode)
        assert await scene.to_the_end() in ("a1@0 c1+b1+b2@2", "a1@0 b1+b2+c1@2")
    assert (values, scene.errors) == ([["a"]], [])


# -- shared commits


@pytest.mark.parametrize(
    ("names", "options", "commits"),
    [
        ("1 2 3 4 5 6", {}, "1+2+3+4 5+6"),
        ("1 2 3 4 5", {"workers": 2}, "4+5 1+2+3"),
        ("a1 a2 a3 a4 a5 b1", {"workers": 2}, "b1 a1+a2+a3 a4 a5"),
        ("1 2 3 4 5 6", {"shared": (4, 1.5)}, "1+2 3+4 5+6"),
        ("1 2 3 4 5 6 7 8", {"shared": (4, 5), "script": {"1": 9}}, "1 2 3+4 5+6+7+8"),
        ("1 2 3 4 5", {"fields": {"3": {"attempt": 2}}}, "1+2 3 4+5"),
        ("1 2 3 4 5", {"fields": {"3": EXPIRED}}, "1+2 4+5"),
        ("1 2 3 4 5", {"fields": {"3": {"timestamp": 1.5, "may_expire": False}}, "max_age": 9}, "1+2 4+5"),
        ("1 2 3", {"fields": {"2": {**EXPIRED, "timestamp": 9e9}}}, "1+2+3"),
        ("1 2 3 4", {"script": {"2": leak}}, "1+2 3+4"),
        ("1 2 3 4", {"timeout": 1.5}, "1+2+3+4"),
    ],
)
async def test_what_shares_a_commit(names, options, commits):
    async with playing(names, **{"shared": (4, 100), "expired": Drop, **options}) as scene:
        begun = await scene.to_the_end()
    assert scene.commits == commits
    assert len(begun.split()) == len(commits.replace("+", " ").split())


async def swallow_error_of_lock(given):
    given.unit.watch = Mock(waited=True)


async def swallow_cancellation(given):
    asyncio.current_task().cancel()
    with pytest.raises(asyncio.CancelledError):
        await asyncio.sleep(0)


async def end_transaction(given):
    given.unit.was_ended = lambda: True


@pytest.mark.parametrize(
    ("failed", "step", "commits"),
    [
        ("2", raising(KeyError()), "1 2 3+4+5+6"),
        ("2", raising(Drop()), "1 2 3+4+5+6"),
        ("2", end_transaction, "1 2 3+4+5+6"),
        ("2", swallow_error_of_lock, "1 2 3+4+5+6"),
        ("2", swallow_cancellation, "1 2 3+4+5+6"),
        ("2", raising(GeneratorExit()), "1 2 3+4+5+6"),
        ("4", raising(KeyError()), "1+2 3 4 5+6"),
        ("4", Retry(), "1 2 3 4 5+6"),  # it may have waited for a lock
    ],
)
async def test_a_failure_in_a_shared_commit_counts_for_nothing(failed, step, commits):
    async with playing("1 2 3 4 5 6", {failed: step}, shared=(4, 100), attempts=1) as scene:
        await scene.to_the_end()
        assert (scene.commits, scene.errors, scene.pool._run_alone_ids) == (commits, [], set())


@pytest.mark.parametrize(
    ("event", "commits"),
    [("hold", "1+2"), ("drain", "1+2"), ("check", "1+2 3+4"), ("loss", "1+2 4"), ("expiry", "1+2 4")],
)
async def test_a_shared_commit_ends_early(event, commits, request):
    fields = {"3": {**EXPIRED, "timestamp": time.time() + 3600}}
    async with playing("1 2 3 4", {}, fields, shared=(4, 100), expired=Drop) as scene:
        await until(1.5)
        if event == "hold":
            scene.holds.pause_for_source()
        elif event == "drain":
            await scene.rig.drain()
        elif event == "check":
            scene.pool.checks.check_claims_after(
                now(), lambda: scene.pool.checks.check_claims_after(now() + 99, pytest.fail)
            )
        elif event == "loss":
            scene["3"].lost = True
        else:
            CLOCK_OFFSETS.append(lambda: 7200)
            request.addfinalizer(CLOCK_OFFSETS.pop)
        await until(20)
    assert scene.commits == commits
    assert ("3@" in scene.begun) == (event == "check")


async def test_an_interrupt_in_a_shared_commit_ends_the_app():
    interrupt = KeyboardInterrupt()
    async with playing("1 2", {"2": raising(interrupt)}, shared=(4, 100)) as scene:
        await until(1.5)
        assert (scene.rig.failures, scene.commits, scene.errors) == ([interrupt], "", [])


# -- timeouts and the drain


def with_timeout(seconds):
    async def step(given):
        CURRENT_WORKER.get().set_options({"timeout": seconds})
        await asyncio.sleep(20)

    return step


async def wait_for_the_store(given):
    with untimed():
        await asyncio.sleep(5.5)
    await asyncio.sleep(20)


@pytest.mark.parametrize(
    ("timeout", "script", "cancelled", "limits"),
    [
        (3, {"1": 20, "3": 20}, "1@3 3@4", [3, 3]),
        (3, {"1": with_timeout(7), "3": with_timeout(1)}, "3@2 1@7", [1, 7]),
        (3, {"1": with_timeout(None), "3": 20}, "3@4", [3]),
        (None, {"1": 20, "3": with_timeout(2)}, "3@3", [2]),
        (3, {"1": wait_for_the_store}, "1@8.5", [3]),
    ],
)
async def test_each_call_has_its_own_time(timeout, script, cancelled, limits, caplog):
    async with playing("1 2 3", script, workers=2, timeout=timeout, attempts=1) as scene:
        await scene.to_the_end()
    assert (scene.cancelled, scene.pool.handler_timeouts.count) == (cancelled, len(limits))
    for error, limit in zip(scene.errors, limits, strict=True):
        assert f"longer than {limit} s" in str(error)
        assert isinstance(error.__cause__, asyncio.CancelledError)
    assert "swallowed" not in caplog.text
    assert scene.pool.handler_timeouts._timer.cancelled()


@each_kind
async def test_a_swallowed_timeout_is_repeated_every_second_and_logged_once(kind, caplog):
    async with playing("1", {"1": stubborn(3)}, timeout=5, **kind) as scene:
        await scene.to_the_end()
    assert (scene.cancelled, scene.pool.handler_timeouts.count) == ("1@8", 1)
    assert caplog.text.count("message 1 swallowed its cancellation after timeout=5 s") == 1


@each_kind
async def test_the_drain_cancels_every_late_handler_until_it_ends(kind, caplog):
    script = {"a1": 2, "1": 50, "2": stubborn(1), "3": stubborn(3)}
    async with playing("a1 a2 1 2 3 4", script, workers=4, timeout=4.5, **kind) as scene:
        await until(1)
        await scene.rig.drain(3)
    assert (scene.begun, scene.cancelled, elapsed()) == ("a1@0 1@0 2@0 3@0", "1@4 2@5 3@7", 7)
    assert (len(scene.ended), scene.errors, scene.pump.has_stuck_threads) == (1, [], False)
    assert "left behind" not in caplog.text
    assert "threads" not in caplog.text


@pytest.mark.parametrize(
    ("names", "leave_threads", "end", "reminders", "is_stuck"),
    [
        ("1", None, 9, 0, False),
        ("1", 3, 9, 0, False),
        ("1 2", None, 44, 2, False),
        ("2", 3, 9, 1, True),
        ("2", 10, 16, 1, True),
    ],
)
async def test_the_drain_leaves_handlers_behind_but_waits_for_threads(
    names, leave_threads, end, reminders, is_stuck, caplog
):
    async def as_in_a_thread(given):
        CURRENT_WORKER.get().start_clock(in_thread=True)
        await stubborn(40)(given)

    async with playing(names, {"1": stubborn(50), "2": as_in_a_thread}, workers=2) as scene:
        await until(1)
        if leave_threads:
            scene.pump.worker_drain.abandon_threads_after(now() + leave_threads)
        scene.pool.queue.close()
        await scene.pump.worker_drain.stop(now() + 3)
        assert end <= elapsed() <= end + 1
        assert scene.pump.has_stuck_threads is is_stuck
        assert caplog.text.count("1 handlers do not end") == ("1" in names)
        assert caplog.text.count("cannot be cancelled: messages 2") == reminders

        while scene.pool.workers:
            await scene.pump.worker_drain.stop(now())
        scene.pump.worker_drain.has_stuck_threads = False


@pytest.mark.parametrize(
    ("reasons", "error", "counts"),
    [
        (["drain"], KeyError(), False),
        (["drain"], Drop(), True),
        (["drain", "timeout"], KeyError(), True),
        ([], KeyboardInterrupt(), False),
        ([], pytest.fail.Exception(), True),
        ([], GeneratorExit(), True),
    ],
)
async def test_which_errors_of_a_stopped_handler_count(reasons, error, counts):
    async def stop(given):
        for reason in reasons:
            CURRENT_WORKER.get().record_stop(reason)
        raise error

    async with playing("1", {"1": stop}) as scene:
        await until(0.01)
        assert (len(scene.errors), scene.pool.replaced) == (counts, 1)


async def test_an_overdue_thread_is_cancelled_once_and_names_its_place_when_it_is_left(caplog):
    async def as_in_a_thread(given):
        CURRENT_WORKER.get().start_clock(in_thread=True)
        await stubborn(1)(given)

    async with playing("1", {"1": as_in_a_thread}, timeout=2) as scene:
        await until(9)
        [slot] = scene.pool.workers
        slot.abandon_thread(Mock(traceback_note="in a query", outcome_for=lambda message, usual: Drop()))
        await scene.to_the_end()
    assert (scene.cancelled, scene.outcomes(Drop)) == ("1@9", [1])
    assert scene.errors[0].__cause__.__notes__ == ["in a query"]
    assert "swallowed" not in caplog.text

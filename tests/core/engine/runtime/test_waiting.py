"""The books of deliveries that wait: in lanes, in the line of retries, and among the ready ones."""

import asyncio
import random
import time
from collections import Counter, deque

import pytest

from streamfw import Drop
from streamfw.contracts.administration import RetryingMessage
from streamfw.contracts.worker_state import WorkerState
from streamfw.engine.health import known_retries
from streamfw.engine.health.known_retries import KnownRetries
from streamfw.engine.runtime.key_lanes import Lanes
from streamfw.engine.runtime.retry_queue import RetryQueue
from streamfw.message import EXPIRES, Headers
from tests.virtual_time import elapsed, now, until

from .scenes import among, message, messages, names_of, playing

pytestmark = pytest.mark.virtual_time


class LanesModel:
    """Takes random steps with `Lanes`, and keeps plain lists beside it."""

    def __init__(self, seed):
        self.chance = random.Random(seed)
        self.lanes = Lanes(self.again, now)
        self.owners = {}
        self.parked = []
        self.waiting = []
        self.due = {}
        self.retries = []
        self.count = 0

    def new(self, key):
        self.count += 1
        return message(f"{key}{self.count}")

    def owns(self, one):
        return self.owners.get(one.lane) is one

    def behind(self, one):
        return [other for other in self.parked if other.lane == one.lane and self.owns(one)]

    def pause(self, one):
        return self.due[one.message_id] - now() if one in self.retries else 0

    def end(self, ended):
        freed = [other for one in ended for other in self.behind(one)]
        self.parked = [one for one in self.parked if one not in freed]
        self.waiting = [one for one in self.waiting if one not in ended]
        self.owners = {lane: one for lane, one in self.owners.items() if one not in ended}
        return freed

    def again(self, one):
        assert now() == pytest.approx(self.due[one.message_id], abs=1e-4)
        assert self.lanes.pop_has_lane(one) == (one.lane is None or self.owns(one))
        assert self.lanes.pop_has_lane(one)
        self.waiting.remove(one)

    def arrive(self):
        one = self.new(self.chance.choice("abc"))
        if one.lane not in self.owners:
            self.owners[one.lane] = one
            self.lanes.active[one.lane] = None
        elif self.chance.random() < 0.5:
            self.lanes.park(one.lane, one)
            self.parked.append(one)
        else:
            self.parked[:0] = [one, self.new(one.lane)]
            self.lanes.park_first(one.lane, self.parked[:2])

    def wait(self):
        running = [one for one in self.owners.values() if one not in self.waiting]
        one = self.chance.choice([*running, self.new("")])
        seconds = self.chance.uniform(1, 12)
        keeps_lane = one.lane is None or self.chance.random() < 0.7
        is_retry = self.chance.random() < 0.5
        self.lanes.delay(one, seconds, keeps_lane, is_retry)
        if not keeps_lane:
            assert self.lanes.free_lanes([one]) == self.end([one])
        self.waiting.append(one)
        self.due[one.message_id] = now() + seconds
        self.retries = [other for other in self.retries if other is not one] + [one] * is_retry

    def some(self):
        return [one for one in self.waiting if self.chance.random() < 0.5]

    def hurry(self):
        for one in self.some():
            self.due[one.message_id] = now()
            assert [self.lanes.end_delay(one), self.lanes.end_delay(one)] == [True, False]

    def cancel(self):
        gone = self.some()
        assert self.lanes.cancel_delays(gone.__contains__) == (gone, self.end(gone))

    def take(self):
        assert self.lanes.take_parked() == [other for one in self.owners.values() for other in self.behind(one)]
        self.parked = []
        wanted = self.some()
        for one in wanted:
            one.lost = self.chance.random() < 0.3
        taken = [one for one in wanted if not one.lost]
        expected = [(one, self.pause(one) or 77, self.owns(one)) for one in taken]
        assert self.lanes.take_delayed(wanted.__contains__, lambda one: 77) == expected
        self.end(taken)

    def compare(self):
        lanes = self.lanes
        held = Counter()
        for one in self.waiting:
            held[one.key or one.message_id] += 1 + len(self.behind(one))
            assert lanes.delay_left(one) == self.pause(one)
            assert self.due[one.message_id] > now()
        queues = [self.behind(one) for one in self.owners.values() if one not in self.waiting]
        assert (lanes.held, lanes.parked_count, lanes.parked_behind_running) == (
            held.total(),
            len(self.parked),
            sum(map(len, queues)),
        )
        assert list(lanes.first_parked_queue()) == next(filter(None, queues), [])
        assert lanes.active.keys() == self.owners.keys()
        assert lanes.delayed_lanes == {one.lane for one in self.waiting if self.owns(one)}
        assert lanes.delayed_deliveries(True) == list(lanes.delayed_by_id().values()) == self.waiting
        assert lanes.delayed_deliveries(False) == [one for one in self.waiting if one not in self.retries]
        if held:
            one, count = lanes.most_held_key()
            assert count == held[one.key or one.message_id] == max(held.values())
        else:
            assert lanes.most_held_key() is None


@pytest.mark.parametrize("seed", range(2))
async def test_lanes_against_a_model(seed):
    errors = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: errors.append(context))
    model = LanesModel(seed)
    steps = [model.arrive, model.wait, model.hurry, model.cancel, model.take]
    for step in model.chance.choices(steps, [8, 5, 1, 1, 1], k=300):
        step()
        await asyncio.sleep(0.5)
        assert not errors
        model.compare()


async def test_an_early_timer_does_not_shorten_a_pause():
    times = []
    lag = 0
    Lanes(lambda one: times.append(elapsed()), lambda: now() - lag).delay(message("1"), 5)
    lag = 2
    await until(9)
    assert times == [7]


@pytest.fixture
async def pool():
    """A pool without workers. A message of the key ``x`` runs."""
    async with playing(start=False, expired=Drop, alone=False) as scene:
        scene.pump.lanes.active["x"] = None
        yield scene.pool


@pytest.fixture
def queue(pool):
    return pool.queue


@pytest.mark.parametrize(
    ("line", "backlog", "ready", "is_owed"),
    [
        ("", "1 2", "9 1 2", False),
        ("1 2 3", "4 5", "1 2 3 4 9 5", False),
        ("a1", "a2 x1 b1 b2", "a1 b1 9 a2 x1 b2", False),
        ("a1 1", "a2 x1", "a1 1 9 a2 x1", True),
    ],
)
async def test_a_failure_in_the_line_of_retries_gives_the_backlog_a_turn(queue, line, backlog, ready, is_owed):
    turns = RetryQueue(queue)
    queue.put(messages(backlog))
    for name in line.split():
        turns.append(message(name, has_turn=True))
    turns.record_failure()
    assert turns.needs_backlog_message is is_owed
    turns.append(message("9", has_turn=True))
    assert names_of(queue.ready) == ready
    if is_owed:
        queue.put(messages("7 8"))
        turns.admit_fetched()
        assert (names_of(queue.ready), turns.needs_backlog_message) == ("a1 1 9 7 a2 x1 8", False)


async def test_a_long_line_is_not_read_again_for_each_failure_or_retry(queue):
    class Ready(deque):
        reads = 0

        def __getitem__(self, place):
            self.reads += 1
            return super().__getitem__(place)

    queue.ready = Ready(message(str(number), has_turn=True) for number in range(1000))
    turns = RetryQueue(queue)
    for _ in range(5):
        turns.record_failure()
    for name in "abcde":
        turns.append(message(name, has_turn=True))
    assert 1000 <= queue.ready.reads < 1100
    queue.ready.clear()


async def test_the_line_keeps_its_order_while_workers_and_holds_change_it(queue):
    def join(name, behind=""):
        turns.append(message(name, has_turn=True), messages(behind))
        return names_of(queue.ready)

    turns = RetryQueue(queue)
    queue.put(messages("7 8 9"))
    assert [join("1"), join("2"), join("a1", "a2")][-1] == "1 2 a1 a2 7 8 9"
    queue.ready.popleft()
    queue.ready.popleft()
    assert join("3") == "a1 3 a2 7 8 9"
    queue.pause()
    queue.resume()
    assert join("4") == "a1 3 4 a2 7 8 9"
    queue.put_first(messages("b2"))
    assert join("b1") == "b1 b2 a1 3 4 a2 7 8 9"
    queue.pause(but=among("3 7"))
    turns.record_failure()
    assert join("5") == "3 7"
    assert names_of(queue.paused_buffer) == "5 b1 b2 a1 4 a2 8 9"


async def test_a_long_line_admits_the_backlog_a_hundred_times_per_round(queue):
    turns = RetryQueue(queue)
    queue.put([message(str(number), has_turn=number < 250) for number in range(260)])
    for _ in range(7):
        turns.record_failure()
    assert sum(one.has_turn for one in queue.ready) == 252


@pytest.mark.parametrize(
    ("way", "ready", "stays", "taken", "left"),
    [
        ("remove_last", "1 2 3 4 5", "2 4", "5 3", "1 2 4"),
        ("remove_last_lanes", "1 2 3 4 5", "2 4", "3 5", "1 2 4"),
        ("remove_last_lanes", "a1 b1 c1 1 a2 b2 x1 2", "b1", "a1 a2 2", "b1 c1 1 b2 x1"),
    ],
)
async def test_the_last_messages_are_given_back_with_their_whole_keys(queue, way, ready, stays, taken, left):
    queue.put(messages(ready))
    assert (names_of(getattr(queue, way)(4, among(stays))), names_of(queue.ready)) == (taken, left)


async def test_a_message_that_returns_in_a_hold_is_not_overtaken(queue):
    queue.put(messages("a2 1 b1 a3 2"))
    queue.pause(but=among("a2 1 b1"))
    queue.put_first(messages("a1 3"))
    queue.put(messages("4"))
    assert (names_of(queue.ready), names_of(queue.paused_buffer)) == ("1 b1", "a1 3 a2 a3 2 4")
    queue.lanes.park("x", message("x1"))
    queue.close()
    queue.put_first(messages("5"))
    assert (list(queue.ready), queue.paused_buffer, queue.is_paused, queue.lanes.parked_count) == ([], [], False, 0)


OBSTACLES = {
    "none": lambda pool: None,
    "no message": lambda pool: pool.queue.ready.clear(),
    "idle worker": lambda pool: pool.queue.idle_signals.append(None),
    "woken worker": lambda pool: setattr(pool.queue, "is_spare_waking", True),
    "hold": lambda pool: pool.queue.pause(but=among("1")),
    "loss": lambda pool: setattr(pool.queue.ready[0], "lost", True),
    "pause": lambda pool: pool.checks.postpone(pool.queue.ready[0], 5),
    "deadline": lambda pool: setattr(pool.queue.ready[0], "raw_headers", Headers({EXPIRES: "5"})),
}


@pytest.mark.parametrize("obstacle", OBSTACLES)
async def test_a_commit_reserves_only_a_message_that_will_begin_next(pool, obstacle):
    slot = WorkerState(pool, now)
    first = message("1", timestamp=time.time())
    pool.queue.put([first])
    OBSTACLES[obstacle](pool)
    assert (pool.reserve(slot), slot.reserved) == ((first, [first]) if obstacle == "none" else (None, []))


async def test_pauses_of_due_and_lost_messages_are_forgotten(pool):
    early, late = messages("1 2")
    pool.checks.postpone(early, 1)
    pool.checks.postpone(late, 5)
    await until(2)
    pool.checks.postponed.prune()
    assert [round(pool.checks.postponed.delay_left(one)) for one in (early, late)] == [0, 3]
    late.lost = True
    pool.checks.postponed.prune()
    assert not pool.checks.postponed


# -- the retries that the diagnosis names

HOUR = 3600


def listed(retries):
    return [
        (one.message_id, one.key, one.attempt, one.error, round((one.due - time.time()) / HOUR), one.holds_key)
        for one in retries.waiting()
    ]


async def test_a_retry_is_known_until_it_is_due_or_fetched():
    retries = KnownRetries(now)
    for name, hours, holds_key in [("1", 1, True), ("2", 1, True), ("3", 3, True), ("a1", 4, True), ("b1", 5, False)]:
        retries.add(message(name, last_error="boom"), 2, hours * HOUR, holds_key)
    await until(2 * HOUR)
    assert listed(retries) == [
        ("3", None, 2, "boom", 1, False),
        ("a1", "a", 2, "boom", 2, True),
        ("b1", "b", 2, "boom", 3, False),
    ]
    retries.forget(messages("a1 b1"))
    assert list(retries.by_id) == ["3"]
    assert [retries.last_error(message("a1", attempt=attempt)) for attempt in (1, 2, 3)] == ["", "boom", ""]
    assert retries.last_error(message("a1", attempt=2, last_error="own")) == "own"


async def test_only_the_latest_retries_are_known(monkeypatch):
    monkeypatch.setattr(known_retries, "MAX_KNOWN_RETRIES", 2)
    retries = KnownRetries(now)
    for one in messages("1 2 1 3"):
        retries.add(one, 2, HOUR, False)
    assert names_of(retries.waiting()) == names_of(filter(retries.has_retried, messages("1 2 3"))) == "1 3"


@pytest.mark.parametrize(("complete", "left"), [(True, "3 5 4"), (False, "2 3 5 4")])
async def test_the_list_of_the_broker_ends_only_retries_that_it_must_have(complete, left):
    def stored(name, attempt):
        return RetryingMessage(name="orders", body=b"", message_id=name, attempt=attempt, due=time.time() + 2 * HOUR)

    retries = KnownRetries(now)
    assert not retries.has_dropped_missing
    for one in messages("1 2 3 4 5"):
        retries.add(one, 2, HOUR, False)
    retries.merge_stored([stored("1", 2), stored("5", 3), stored("6", 2)], False, [])
    assert [(one[2], one[4]) for one in listed(retries)] == [(2, 1)] * 4 + [(3, 2), (2, 2)]

    expected = retries.expected_in_broker(in_process=messages("3"))
    retries.add(message("4"), 3, HOUR, False)
    for has_forgotten in (True, False):
        retries.merge_stored([stored("5", 3)], complete, expected)
        assert (names_of(retries.waiting()), retries.has_dropped_missing) == (left, has_forgotten)

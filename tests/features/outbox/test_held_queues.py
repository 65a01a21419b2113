"""When a relay tries the rows that its broker has refused, and what it reports meanwhile."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from streamfw import Backoff, DeadLetter
from streamfw.outbox import Outbox
from streamfw.outbox.refused_names import RefusedNameState
from streamfw.outbox.routing import RowRouter
from streamfw.outbox.set_aside_counter import SetAsideCounter
from streamfw.outbox.set_aside_queues import SetAsideSender
from tests.virtual_time import elapsed, in_virtual_time

from .rig import AWAY, COMMON, FULL, NO_RIGHT, OUTAGE, SHOP, UNHEARD, Store, ids, queue, rows

BACKOFF = Backoff(first=1, max=4, jitter=False)


class Process:
    """`refusals`: the broker's answers by name or by id."""

    def __init__(self, texts="", store=None, me=SHOP, batch=500, **refusals):
        self.store = store or Store()
        self.sharing = RowRouter(self.store, COMMON, me)
        self.held = SetAsideSender(
            Outbox(backoff=BACKOFF, batch=batch), self.sharing, self.store, self.send, "relaying"
        )
        self.refusals = refusals
        self.calls = []
        self.times = []
        self.takes = 0
        self.hold(texts)

    def hold(self, texts, of=SHOP):
        for row in rows(texts, of):
            self.store.put(self.sharing.set_aside_queue(row, is_left=False), [row])
        self.held.wake()

    async def send(self, rows):
        self.calls.append(ids(rows))
        self.times.append(elapsed())
        await asyncio.sleep(self.takes)
        return [self.refusals.get(row.message_id, self.refusals.get(row.message_id[0])) for row in rows]

    @asynccontextmanager
    async def running(self):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.held.run(3))
            yield self
            self.held.stop()

    async def run_for(self, seconds):
        async with self.running():
            await asyncio.sleep(seconds)
        return self


@pytest.mark.parametrize(
    ("texts", "options", "calls", "left"),
    [
        ("ak1 bk1 ak2 bk2 a-3", {}, "ak1|bk1|ak2 bk2 a-3", ""),
        ("ak1 ak2 ak3 ak4", {"batch": 2}, "ak1|ak2 ak3|ak4", ""),
        ("ak1 ak2 bk1 ak3 aj4", {}, "ak1|ak2 aj4|bk1|ak3", ""),
        ("ak1 aj2 bk1", {"a": UNHEARD}, "ak1|bk1", "ak1 aj2"),
        ("ak1 a-2 bk1 bj2 b-3", {"a": OUTAGE}, "ak1|bj2|b-3", "ak1 a-2 bk1"),
        ("ak1 bk1 cj1", {"a": FULL}, "ak1|cj1", "ak1 bk1"),
        ("a-1 b-1 a-2 b-2 a-3", {"a-2": UNHEARD, "b-2": UNHEARD}, "a-1|b-1|a-2 b-2 a-3|a-2|b-2", "a-2 b-2"),
        ("ak1 bk1 ak2 bk2", {"ak2": UNHEARD, "bk2": OUTAGE}, "ak1|bk1|ak2 bk2|bk2", "ak2 bk2"),
        ("ak1 ak2 ak3", {"ak2": DeadLetter("large"), "ak3": OUTAGE}, "ak1|ak2 ak3|ak3", "ak3 ak2"),
    ],
)
@in_virtual_time
async def test_the_calls_of_the_first_turn(texts, options, calls, left):
    process = await Process(texts, **options).run_for(0.01)
    assert ("|".join(process.calls), ids(process.store.rows.values())) == (calls, left)
    assert process.held.count == len(await process.store.listed([queue(SHOP)]))
    assert await process.store.take_turn(queue(SHOP), 0, 1)


@pytest.mark.parametrize(("before", "calls"), [(499, ["ak1", "bj1"]), (500, ["ak1"])])
@in_virtual_time
async def test_only_the_oldest_rows_are_searched(before, calls):
    process = await Process("ak1 " * before + "bj1", a=OUTAGE).run_for(0.01)
    assert process.calls == calls


@pytest.mark.parametrize(
    ("error", "tries", "passes_at"),
    [
        (UNHEARD, [0, 1, 3, 7, 11], [0]),
        (OUTAGE, [0, 1, 3, 7, 11], []),
        (FULL, [0, 1, 3, 6, 10], [6]),
        (NO_RIGHT, [0, 6, 8], [6]),
    ],
)
@in_virtual_time
async def test_the_tries_of_a_refused_name_and_when_another_name_passes_it(error, tries, passes_at):
    async with Process("ak1 bk1", a=error).running() as process:
        await asyncio.sleep(4.9)
        assert process.held.unhealthy_reason is None
        await asyncio.sleep(6.6)
        assert process.held.unhealthy_reason.startswith(f"relaying failed: {error}; {2 - len(passes_at)} messages wait")
        for row, times in ("ak1", tries), ("bk1", passes_at):
            assert [round(at) for call, at in zip(process.calls, process.times, strict=True) if call == row] == times
        process.refusals.clear()
        await asyncio.sleep(8)
        assert (process.held.unhealthy_reason, process.held.count, process.held.accepted_queues) == (None, 0, set())


@in_virtual_time
async def test_calls_double_after_a_full_queue():
    async with Process("ak1 " * 16, a=FULL).running() as process:
        await asyncio.sleep(0.5)
        process.refusals.clear()
        await asyncio.sleep(1)
    assert [len(call.split()) for call in process.calls] == [1, 1, 2, 4, 8, 1]


@in_virtual_time
async def test_a_queue_that_was_full_gets_no_room_from_another_name():
    async with Process("b-1 " + "a-1 " * 5 + "b-2", a=FULL, b=OUTAGE).running() as process:
        await asyncio.sleep(0.5)
        process.refusals.clear()
        await asyncio.sleep(1)
    assert process.calls[2:] == ["b-1", "a-1", "a-1 a-1 b-2", "a-1 a-1"]


@pytest.mark.parametrize(("error", "has_grace"), [(UNHEARD, False), (OUTAGE, True), (FULL, True), (NO_RIGHT, True)])
@in_virtual_time
async def test_a_refusal_that_holds_its_key_is_logged_only_after_the_grace(error, has_grace, caplog):
    async with Process("ak1", a=error).running():
        for is_logged in (not has_grace, True):
            await asyncio.sleep(5)
            assert ("1 messages wait" in caplog.text) is is_logged


@pytest.mark.parametrize(("error", "is_shared"), [(FULL, True), (UNHEARD, False)])
@in_virtual_time
async def test_relays_share_only_the_pause_of_a_full_queue(error, is_shared):
    async with Process("ak1", a=error).running() as first:
        await asyncio.sleep(0.5)
        second = await Process(store=first.store, a=error).run_for(4)
    assert (len(first.calls), len(second.calls)) == (3, 1 if is_shared else 3)


@in_virtual_time
async def test_after_half_a_minute_each_retry_also_tries_other_keys():
    refusals = dict.fromkeys(["ak1", "ax4", "b"], UNHEARD)
    process = await Process("ak1 ak2 aj3 ax4 ax5 by1 by2 ay6 a-7 bz3", **refusals).run_for(40)
    calls = sorted(zip(process.calls, map(round, process.times), strict=True))
    searched = [(call, at) for call, at in calls if call not in ("ak1", "by1")]
    assert searched == [("a-7", 35), ("aj3", 31), ("ax4", 31), ("ax4", 39), ("ay6", 35), ("bz3", 31), ("bz3", 39)]


@in_virtual_time
async def test_a_relay_rests_after_ten_seconds_and_stops_between_two_calls():
    process = Process("ak1 " * 9, batch=1)
    process.takes = 4
    await process.run_for(18)
    assert (process.times, elapsed()) == ([0, 4, 8, 13.05, 17.05], 21.05)


@in_virtual_time
async def test_a_relay_that_stands_back_ends_its_turn():
    async with Process("ak1 ak2").running() as process:
        process.takes = 1
        await asyncio.sleep(0.5)
        process.held.is_standby = True
        await asyncio.sleep(20)
        assert process.calls == ["ak1"]
        process.held.is_standby = False
        await asyncio.sleep(3)
        assert process.calls == ["ak1", "ak2"]


@pytest.mark.parametrize("busy", [0, 1])
@in_virtual_time
async def test_a_relay_needs_the_turn_of_each_address(busy):
    relays = [SHOP, replace(SHOP, target="kafka://a,b")]
    store = Store(*relays)
    Process("ak1", store, relays[1])
    await store.take_turn(queue(relays[busy]), 0, 1.98)
    process = await Process("ak2", store).run_for(3)
    assert (process.calls, process.times) == (["ak1", "ak2"], [2, 2])
    assert all([await store.take_turn(queue(relay), 0, 1) for relay in relays])


@in_virtual_time
async def test_an_idle_relay_looks_only_when_it_is_woken_or_the_store_has_failed():
    async with Process("ak1").running() as process:
        await asyncio.sleep(10)
        process.store.look.side_effect = AWAY
        await asyncio.sleep(10)
        assert process.held.unhealthy_reason is None
        process.hold("ak2")
        await asyncio.sleep(4)
        assert process.held.unhealthy_reason == "relaying failed: away"
        process.store.look.side_effect = None
        await asyncio.sleep(4)
        assert (process.times, process.held.unhealthy_reason) == ([0, 26], None)


@pytest.mark.parametrize(("error", "accepted"), [(OUTAGE, 1), (UNHEARD, 0)])
@in_virtual_time
async def test_a_name_counts_as_accepted_until_it_is_refused_itself(error, accepted):
    process = await Process("ak1 ak2", ak2=error).run_for(0.5)
    assert len(process.held.accepted_queues) == accepted


@in_virtual_time
async def test_rows_that_another_relay_sends_are_noticed():
    async with Process("ak1 bj1 ak2 bj2", a=NO_RIGHT, b=NO_RIGHT).running() as process:
        await asyncio.sleep(1)
        await process.store.remove([1, 2])
        await asyncio.sleep(6)
        assert (len(process.held.accepted_queues), process.held.count, process.calls) == (2, 2, ["ak1", "bj1"])


@pytest.mark.parametrize(
    ("alive", "apps", "is_healthy"),
    [(True, "web web", True), (False, "web web", False), (True, "web shop", False), (True, "shop web", False)],
)
@in_virtual_time
async def test_rows_of_a_running_neighbour_are_only_logged(alive, apps, is_healthy, caplog):
    web = replace(SHOP, app="web", alive=alive)
    process = Process(store=Store(web), a=UNHEARD, b=UNHEARD)
    process.hold("bk1", web)
    for app in apps.split():
        process.hold("ak1", replace(SHOP, app=app))
    await process.run_for(8)
    assert (process.held.unhealthy_reason is None) == is_healthy
    assert "3 messages wait" in caplog.text


@pytest.mark.parametrize("ending", ["accepted", "gone"])
@pytest.mark.parametrize(("error", "again_at", "since"), [(FULL, 105, 100), (FULL, 107, 107), (UNHEARD, 105, 105)])
def test_a_refusal_begins_anew_unless_a_queue_was_lately_full(error, again_at, since, ending):
    name = RefusedNameState(BACKOFF, 6)
    assert not name.record_oldest(1, 100)
    name.record_refusal(error, 100)
    if ending == "accepted":
        name.record_success()
    assert name.record_oldest(2, 100) == (ending == "gone")
    assert name.is_open(100)
    assert not name.start_search_if_due(200)
    name.record_refusal(error, again_at)
    assert (name.refusal.since, name.retry_at) == (since, again_at + 1)


def test_the_times_of_searches_and_of_leaving_rows_to_others():
    name = RefusedNameState(BACKOFF, 6)
    name.record_refusal(NO_RIGHT, 100)
    assert (name.is_left_to_others(105), name.is_left_to_others(107), name.start_search_if_due(200)) == (
        True,
        False,
        False,
    )
    name.record_oldest(1, 100)
    name.record_oldest(2, 102)
    assert (name.refusal.since, name.retry_at) == (102, 108)
    name.record_refusal(NO_RIGHT, 109)
    assert not name.is_left_to_others(109)
    assert [at for at in range(110, 137) if name.start_search_if_due(at)] == [130, 133, 136]


@pytest.mark.parametrize(
    ("added", "is_outdated", "pause", "is_exact"),
    [
        (11, False, 599, False),
        (12, False, 0, True),
        (0, False, 601, True),
        (0, True, 0.1, False),
        (0, True, 0.3, True),
    ],
)
@in_virtual_time
async def test_rows_are_counted_again_after_enough_changes_or_time(added, is_outdated, pause, is_exact):
    held = f"{queue(SHOP)}.a"
    store = Store()
    store.put(held, rows("ak1") * 100)
    count = SetAsideCounter(store)
    assert await count.update([held]) == {held: 100}
    await store.remove([1])
    store.put(held, rows("ak1") * added)
    count.record_removal(held, 999)
    count.record_removal("another", 1)
    assert count.total == 100
    assert await count.update([held]) == ({held: 100 + added} if added else {})
    if is_outdated:
        count.mark_outdated()
    await asyncio.sleep(pause)
    assert await count.update([held]) == {}
    assert count.total == 100 + added - is_exact
    await count.update([])
    assert count.total == 0


@pytest.mark.parametrize("is_counted", [False, True])
@in_virtual_time
async def test_added_rows_count_once_before_the_next_look(is_counted):
    process = Process("ak1 ak2", a=UNHEARD)
    if is_counted:
        await process.run_for(0.01)
    process.held.record_added(2)
    assert process.held.count == 2

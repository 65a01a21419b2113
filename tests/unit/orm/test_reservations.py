"""How long a joined session waits for that of another task, and when it overtakes that session."""

import asyncio

import pytest
from sqlalchemy.util import greenlet_spawn

from streamfw.orm.joining.reservations import Mutex, Reservation
from tests.virtual_time import elapsed


def take_in_task(reservation, only_reads=False):
    return asyncio.create_task(greenlet_spawn(reservation.reserve_nested, only_reads))


def nested(owners):
    reservations = [Reservation(blocking=True)]
    for owner in owners:
        reservations.append(reservations[0].reserve_nested(only_reads=False))
        reservations[-1].owner = owner
    return reservations[1:]


@pytest.mark.parametrize(
    ("facts", "waits"),
    [
        ("", 1),
        ("locks", 10),
        ("locks only_reads", 1),
        ("streams only_reads", 10),
        ("task_ended", 0),
        ("task_ended locks", 10),
        ("task_ended locks only_reads", 0),
    ],
)
@pytest.mark.virtual_time
async def test_a_holder_is_passed_after_a_wait(facts, waits):
    handler = Reservation(blocking=False)
    holder = await (take_in_task(handler) if "task_ended" in facts else greenlet_spawn(handler.reserve_nested, False))
    holder.is_exclusive = "locks" in facts
    holder.excludes_readers = "streams" in facts
    for _ in range(2):
        (await take_in_task(handler, "only_reads" in facts)).end()
        assert (elapsed(), holder.was_passed) == (waits, waits > 0)


@pytest.mark.parametrize("within_ended_turn", [False, True])
@pytest.mark.virtual_time
async def test_tasks_in_a_moving_line_pass_nobody(within_ended_turn):
    async def session(around):
        reservation = await greenlet_spawn(around.reserve_nested, False)
        reservation.is_exclusive = True
        await asyncio.sleep(7.3)
        reservation.end()
        reservation.end()
        return elapsed()

    handler = Reservation(blocking=False)
    outer = await greenlet_spawn(handler.reserve_nested, False)
    sessions = asyncio.gather(*(session(outer) for _ in range(3)))
    await asyncio.sleep(0.5)
    if within_ended_turn:
        outer.end()
    assert sorted(await sessions) == [7.3, 14.6, 21.9]
    outer.end()
    assert sorted(await asyncio.gather(session(outer), session(handler))) == [29.2, 36.5]


@pytest.mark.virtual_time
async def test_a_turn_lasts_until_the_one_within_it_has_ended():
    handler = Reservation(blocking=False)
    for seconds in 0.2, 0.6:
        asyncio.get_running_loop().call_later(seconds, (await greenlet_spawn(handler.reserve_nested, False)).end)
    await take_in_task(handler)
    assert elapsed() == 0.6


@pytest.mark.parametrize(("holder_at", "writer_at"), [(0, 2), (2, 0)])
@pytest.mark.parametrize(
    ("relies_on", "changes", "passed", "refused"),
    [
        ("a", "a", False, "write"),
        ("a", "b", True, ""),
        ("", "*", True, ""),
        ("*", "*", False, ""),
        ("*", "b", True, "write"),
        ("a", "*", True, "read write"),
    ],
)
def test_what_an_overtaken_task_may_not_do(relies_on, changes, passed, refused, holder_at, writer_at):
    reservations = nested("xyz")
    holder = reservations[holder_at]
    holder.tables = set(relies_on)
    reservations[0].was_passed = passed
    reservations[writer_at].record_change(set(changes))
    assert (holder.is_overtaken(True), holder.is_overtaken(False)) == ("read" in refused, "write" in refused)


def test_a_task_is_overtaken_in_all_its_sessions_and_only_by_others():
    locking, other, writing = reservations = nested("xyx")
    locking.tables = {"a"}
    writing.record_change({"a"})
    assert not locking.is_overtaken(False)
    other.record_change({"a"})
    assert [reservation.is_overtaken(False) for reservation in reservations] == [True, False, True]
    locking.end()
    assert not writing.is_overtaken(False)


@pytest.mark.virtual_time
async def test_the_event_loop_runs_while_it_waits_for_a_thread():
    mutex = Mutex(blocking=True)
    assert (mutex.acquire(), mutex.acquire(0.001)) == (True, False)
    asyncio.get_running_loop().call_later(0.0095, mutex.release)
    await mutex.acquire_in_loop()
    assert (elapsed(), mutex.locked()) == (0.01, True)

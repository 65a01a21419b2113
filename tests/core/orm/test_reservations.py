"""How long a joined session waits for that of another task, and when it overtakes that session."""

import asyncio

import pytest
from sqlalchemy.util import greenlet_spawn

from streamfw.orm.joining.reservations import Mutex, Reservation
from tests.virtual_time import elapsed


def take_in_task(reservation, *arguments):
    return asyncio.create_task(greenlet_spawn(reservation.reserve_nested, *arguments))


def nested(owners):
    reservations = [Reservation(blocking=True)]
    for owner in owners:
        reservations.append(reservations[0].reserve_nested())
        reservations[-1].owner = owner
    return reservations[1:]


@pytest.mark.parametrize("task_has_ended", [False, True])
@pytest.mark.virtual_time
async def test_a_task_gives_up_after_ten_seconds_with_the_same_holder(task_has_ended):
    handler = Reservation(blocking=False)
    await (take_in_task(handler) if task_has_ended else greenlet_spawn(handler.reserve_nested))
    assert (await take_in_task(handler), elapsed()) == (None, 10)


@pytest.mark.virtual_time
async def test_a_task_does_not_give_up_during_a_query():
    handler = Reservation(blocking=False)
    holder = await greenlet_spawn(handler.reserve_nested)
    asyncio.get_running_loop().call_later(25, holder.end)
    assert await take_in_task(handler, lambda: True) is not None
    assert elapsed() == 25


@pytest.mark.parametrize(("holder_at", "writer_at"), [(0, 2), (2, 0)])
@pytest.mark.parametrize(("relies_on", "is_overtaken"), [("a", True), ("b", False), ("", False)])
def test_a_task_is_overtaken_by_a_change_of_its_tables(relies_on, is_overtaken, holder_at, writer_at):
    reservations = nested("xyz")
    reservations[holder_at].tables = set(relies_on)
    reservations[writer_at].record_change({"a"})
    assert reservations[holder_at].is_overtaken() == is_overtaken


@pytest.mark.parametrize("within_ended_turn", [False, True])
@pytest.mark.virtual_time
async def test_tasks_in_a_moving_line_do_not_give_up(within_ended_turn):
    async def session(around):
        reservation = await greenlet_spawn(around.reserve_nested)
        await asyncio.sleep(7.3)
        reservation.end()
        reservation.end()
        return elapsed()

    handler = Reservation(blocking=False)
    outer = await greenlet_spawn(handler.reserve_nested)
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
        asyncio.get_running_loop().call_later(seconds, (await greenlet_spawn(handler.reserve_nested)).end)
    await take_in_task(handler)
    assert elapsed() == 0.6


def test_a_task_is_overtaken_in_all_its_sessions_and_only_by_others():
    locking, other, writing = reservations = nested("xyx")
    locking.tables = {"a"}
    writing.record_change({"a"})
    assert not locking.is_overtaken()
    other.record_change({"a"})
    assert [reservation.is_overtaken() for reservation in reservations] == [True, False, True]
    locking.end()
    assert not writing.is_overtaken()


@pytest.mark.virtual_time
async def test_the_event_loop_runs_while_it_waits_for_a_thread():
    mutex = Mutex(blocking=True)
    assert (mutex.acquire(), mutex.acquire(0.001)) == (True, False)
    asyncio.get_running_loop().call_later(0.0095, mutex.release)
    await mutex.acquire_in_loop()
    assert (elapsed(), mutex.locked()) == (0.01, True)

"""Middleware runs the parts of a batch at the same time in one transaction, and repeats those that fail."""

import asyncio
from contextlib import nullcontext, suppress

import pytest

from streamfw import App, Batch, subscriber
from streamfw.testing import TestApp
from streamfw.unit_of_work import after_commit
from tests.helpers import eventually


async def again(message, call_next):
    with suppress(LookupError):
        return await call_next(message)
    await asyncio.sleep(0.01)
    return await call_next(message)


def parts_of(batch):
    places = set(range(len(batch.messages)))
    return [batch.without(places - {place}) for place in places]


async def gathers(batch, call_next):
    await asyncio.gather(*map(call_next, parts_of(batch)))


async def in_a_task_group(batch, call_next):
    async with asyncio.TaskGroup() as tasks:
        for part in parts_of(batch):
            tasks.create_task(call_next(part))


async def does_both(batch, call_next):
    await gathers(batch, lambda part: again(part, call_next))


def first_call_fails(numbers):
    """Return a function that raises once in each task, so also when the whole batch is handled again."""
    failed = set()

    def maybe_fail(number):
        if number in numbers and asyncio.current_task() not in failed:
            failed.add(asyncio.current_task())
            raise LookupError

    return maybe_fail


@pytest.mark.sampled
@pytest.mark.parametrize("failing", [{0}, {1, 2}], ids=str)
@pytest.mark.parametrize("middleware", [[does_both], [gathers, again], [in_a_task_group, again]])
async def test_each_part_has_its_effects_once(middleware, failing, tmp_path):
    maybe_fail = first_call_fails(failing)
    steps = []
    shipped = []
    committed = []

    async def note_commit(batch, call_next):
        await after_commit(lambda: committed.extend(message.attempt for message in batch.messages))
        return await call_next(batch)

    @subscriber("orders", transactional=True, batch=Batch(3, wait=1), middleware=[note_commit, *middleware])
    async def pack(numbers: list[int]) -> None:
        await app.publish("parcels", numbers[0], key="all")
        await after_commit(lambda: steps.extend(numbers))
        await asyncio.sleep(0)
        maybe_fail(numbers[0])

    @subscriber("parcels", ordered_by="key")
    async def ship(number: int) -> None:
        shipped.append(number)

    app = App(pack, ship, name="default", broker=f"sqlite:///{tmp_path}/q.db")
    async with app.running():
        await app.publish_many("orders", [0, 1, 2])
        await eventually(lambda: len(committed) == 3)
        await app.publish("parcels", 9, key="all")
        await eventually(lambda: 9 in shipped)
    assert sorted(shipped) == [0, 1, 2, 9]
    assert sorted(steps) == [0, 1, 2]
    assert committed == [1, 1, 1]


async def test_a_slow_part_of_a_failed_call_is_undone_too():
    failures = [LookupError()]
    steps = []

    @subscriber("orders", transactional=True, batch=Batch(2, wait=1), middleware=[again, gathers])
    async def pack(numbers: list[int]) -> None:
        await asyncio.sleep(0.03 * numbers[0])
        await after_commit(lambda: steps.extend(numbers))
        if failures:
            raise failures.pop()

    app = App(pack)
    async with TestApp(app, transaction=nullcontext) as test:
        await app.publish_many("orders", [0, 1])
        await test.settle()
    assert sorted(steps) == [0, 1]

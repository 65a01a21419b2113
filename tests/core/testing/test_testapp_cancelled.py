"""A test that is cancelled, as by its timeout, leaves no app running."""

import asyncio

import pytest

from streamfw import App, subscriber
from streamfw.testing import TestApp


@pytest.mark.parametrize("hangs_at", ["start", "end"])
async def test_a_lifespan_that_hangs_is_cancelled_with_the_test(hangs_at):
    hangs, ended, before = asyncio.Event(), [], asyncio.all_tasks()

    async def hang(place):
        if place == hangs_at:
            hangs.set()
            try:
                await asyncio.Event().wait()
            finally:
                ended.append(place)

    async def lifespan():
        await hang("start")
        yield
        await hang("end")

    @subscriber("orders")
    async def ship(order: int) -> None: ...

    async def a_test():
        async with TestApp(App(ship, lifespan=lifespan)):
            pass

    test = asyncio.create_task(a_test())
    await hangs.wait()
    test.cancel()
    with pytest.raises(asyncio.CancelledError):
        await test
    assert ended == [hangs_at]
    assert asyncio.all_tasks() <= before

"""One `Limit` object on several declarations."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from streamfw import App, Limit, Router, every, subscriber
from streamfw.testing import TestApp
from tests.helpers import eventually


class Overlap:
    def __init__(self) -> None:
        self.running = self.most = 0
        self.done: list[object] = []

    async def work(self, what: object) -> None:
        self.running += 1
        self.most = max(self.most, self.running)
        await asyncio.sleep(0.05)
        self.running -= 1
        self.done.append(what)


@pytest.mark.slow
@pytest.mark.parametrize("limit", [Limit(1), Limit(1, each_process=True), Limit(1, by="key")], ids=repr)
async def test_two_subscribers_share_it(limit: Limit) -> None:
    seen = Overlap()

    @subscriber("a", limit=[Limit(5), limit], workers=2)
    @subscriber("b", limit=limit, workers=2)
    async def work(number: int) -> None:
        await seen.work(number)

    async with TestApp(App(work)) as tb:
        for number, name in enumerate("abab"):
            await tb.publish(name, number, key="one")
        await tb.advance(5, timeout=80)
    assert (seen.most, len(seen.done)) == (1, 4)


@pytest.mark.slow
async def test_a_schedule_and_a_subscriber_in_two_processes(tmp_path: Path) -> None:
    seen = Overlap()

    def process() -> App:
        one = Limit(1)

        @every(seconds=1, overlap="skip", limit=one)
        @subscriber("now", limit=one)
        async def refresh(what: str) -> None:
            await seen.work(what)

        return App(refresh, broker=f"sqlite:///{tmp_path}/queue.db", name="default")

    async with AsyncExitStack() as stack:
        apps = [await stack.enter_async_context(process().running()) for _ in range(2)]
        await apps[0].publish_many("now", ["asked"] * 5000)
        await eventually(lambda: "asked" in seen.done and len(set(seen.done)) > 2, message="a backlog lets firings run")
    assert seen.most == 1


@pytest.mark.parametrize("each_process", [False, True])
async def test_a_rate_counts_the_begins_of_both(each_process: bool) -> None:
    begun: list[int] = []
    rate = Limit(3, per=3600, each_process=each_process)

    @subscriber("a", limit=rate)
    @subscriber("b", limit=rate)
    async def work(number: int) -> None:
        begun.append(number)

    async with TestApp(App(work)) as tb:
        for number, name in enumerate("ababab"):
            await tb.publish(name, number)
        await tb.advance(6, timeout=80)  # a refused subscriber asks again after five seconds
        assert len(begun) == 3


async def test_equal_limits_and_the_default_of_a_router_are_not_shared() -> None:
    router, all_run = Router(limit=Limit(1)), asyncio.Barrier(4)

    @router.subscriber("a")
    @router.subscriber("b")
    @router.subscriber("c", limit=Limit(1))
    @router.subscriber("d", limit=Limit(1))
    async def work(number: int) -> None:
        await all_run.wait()

    async with TestApp(App(router)) as tb:
        for name in "abcd":
            await tb.publish(name, 1)
        await tb.settle()


def test_without_a_database_the_build_refuses() -> None:
    one = Limit(1, by="key")

    @subscriber("a", limit=one)
    @subscriber("b", limit=one)
    async def work(number: int) -> None: ...

    with pytest.raises(ExceptionGroup, match="no database can count it over all processes: add each_process=True"):
        App(work, broker="kafka://127.0.0.1:1", name="shop").build()


@pytest.mark.slow
@pytest.mark.sampled
@pytest.mark.cases("slow", by_router=True)
@pytest.mark.parametrize("shared", [None, False, True])
@pytest.mark.parametrize("by_router", [False, True])
async def test_two_functions_count_together_only_on_request(shared: bool | None, by_router: bool) -> None:
    begun: list[int] = []
    rate = Limit(1, per=3600, shared=shared)
    router = Router(limit=rate) if by_router else Router()
    options = {} if by_router else {"limit": rate}

    @router.subscriber("a", **options)
    async def first(number: int) -> None:
        begun.append(number)

    @router.subscriber("b", **options)
    async def second(number: int) -> None:
        begun.append(number)

    if shared is None and not by_router:
        with pytest.raises(ExceptionGroup, match=r"add shared=False .*, or shared=True"):
            App(router, broker="memory://").build()
        return
    async with TestApp(App(router)) as tb:
        for number, name in enumerate("abab"):
            await tb.publish(name, number)
        await tb.advance(60, timeout=240)
        assert len(begun) == (1 if shared else 2)

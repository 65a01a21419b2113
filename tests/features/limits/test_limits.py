"""Limits of handlers in one process: how many run, and how many begin in some time."""

import asyncio
import time
from collections import Counter

import pytest

from streamfw import App, Batch, Limit, Message, subscriber
from streamfw.engine.limits.gate import Gate
from streamfw.testing import TestApp
from tests.helpers import eventually
from tests.virtual_time import in_virtual_time, now


class Running:
    """Counts the handlers that run, by key."""

    def __init__(self) -> None:
        self.now: Counter[str | None] = Counter()
        self.most: Counter[str | None] = Counter()
        self.most_together = self.done = 0
        self.may_end = asyncio.Event()

    async def run(self, message: Message) -> None:
        self.now[message.key] += 1
        self.most[message.key] = max(self.most[message.key], self.now[message.key])
        self.most_together = max(self.most_together, self.now.total())
        await self.may_end.wait()
        self.now[message.key] -= 1
        self.done += 1


async def _send(app: App, count: int, *keys: str | None) -> None:
    for number in range(count):
        for key in keys:
            await app.publish("jobs", number, key=key)


async def test_at_most_so_many_run_together() -> None:
    running = Running()

    @subscriber("jobs", workers=10, limit=Limit(3))
    async def work(message: Message) -> None:
        await running.run(message)

    async with App(work, broker="memory://").running() as app:
        await _send(app, 10, None)
        await eventually(lambda: running.now.total() == 3)
        await asyncio.sleep(0.05)
        running.may_end.set()
        await eventually(lambda: running.done == 10)
    assert running.most_together == 3


async def test_at_most_so_many_of_a_key_and_others_do_not_wait() -> None:
    running = Running()

    @subscriber("jobs", workers=5, limit=[Limit(2, by="key"), Limit(4)])
    async def work(message: Message) -> None:
        await running.run(message)

    async with App(work, broker="memory://").running() as app:
        await _send(app, 20, "a")
        await _send(app, 5, "b", None)
        await eventually(lambda: running.now.total() == 4)
        assert running.now["a"] == 2
        running.may_end.set()
        await eventually(lambda: running.done == 30)
    assert running.most["a"] <= 2 and running.most["b"] <= 2 and running.most_together <= 4


async def test_at_most_so_many_begin_in_some_time(monkeypatch) -> None:
    begun: list[float] = []
    admitted, begin = [], Gate.record_start  # a handler's own reading of the clock may be late
    monkeypatch.setattr(Gate, "record_start", lambda gate, now: (admitted.append(now), begin(gate, now)))

    @subscriber("jobs", workers=10, limit=Limit(5, per=0.2))
    async def work(number: int) -> None:
        begun.append(time.monotonic())

    async with App(work, broker="memory://").running() as app:
        await _send(app, 16, None)
        await eventually(lambda: len(begun) == 16)
    assert len(admitted) == 16
    assert all(later - earlier >= 0.199 for earlier, later in zip(admitted, begun[5:], strict=False))
    assert min(later - earlier for earlier, later in zip(admitted, admitted[5:], strict=False)) < 1


async def test_a_rate_per_key_by_the_virtual_clock() -> None:
    seen: list[tuple[str | None, int]] = []

    @subscriber("jobs", workers=2, limit=Limit(2, per=60, by="key"))
    async def work(number: int, message: Message) -> None:
        seen.append((message.key, number))

    async with TestApp(App(work, broker="memory://")) as test:
        for key in "ab":
            for number in range(5):
                await test.publish("jobs", number, key=key)
        await test.advance(0.1)
        assert sorted(seen) == [("a", 0), ("a", 1), ("b", 0), ("b", 1)]
        await test.advance(60)
        assert len(seen) == 8
        await test.advance(60)
        assert sorted(seen) == [(key, number) for key in "ab" for number in range(5)]


async def test_order_is_kept_within_a_limit() -> None:
    seen: list[int] = []

    @subscriber("jobs", workers=4, ordered_by="key", limit=Limit(10, per=0.05, by="key"))
    async def work(number: int) -> None:
        seen.append(number)

    async with App(work, broker="memory://").running() as app:
        await _send(app, 50, "a")
        await eventually(lambda: len(seen) == 50)
    assert seen == list(range(50))


async def test_a_batch_counts_as_one() -> None:
    sizes: list[int] = []

    @subscriber("jobs", batch=Batch(10, wait=0.05), limit=Limit(1, per=60))
    async def work(numbers: list[int]) -> None:
        sizes.append(len(numbers))

    async with App(work, broker="memory://").running() as app:
        await _send(app, 10, None)
        await eventually(lambda: sizes)
        assert sizes == [10]


@in_virtual_time
async def test_a_drain_does_not_wait_for_a_limit() -> None:
    seen: list[int] = []

    @subscriber("jobs", workers=4, limit=Limit(1, per=3600))
    async def work(number: int) -> None:
        seen.append(number)

    broker = "memory://"
    async with App(work, broker=broker, drain_timeout=30.0).running() as app:
        await _send(app, 4, None)
        await eventually(lambda: seen)
        began = now()
    assert now() - began < 2
    assert seen == [0]


@pytest.mark.slow
async def test_the_wait_does_not_count_for_the_timeout() -> None:
    seen: list[int] = []

    @subscriber("jobs", workers=4, timeout=1.5, attempts=1, limit=Limit(1))
    async def work(number: int) -> None:
        await asyncio.sleep(0.4)
        seen.append(number)

    async with App(work, broker="memory://").running() as app:
        await _send(app, 6, None)
        await eventually(lambda: len(seen) == 6)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"limit": 5}, "neither a Limit"),
        ({"limit": []}, "neither a Limit"),
        ({"limit": Limit(1, by="key"), "batch": Batch(2)}, "messages of several keys"),
    ],
    ids=str,
)
def test_what_is_refused(options: dict[str, object], text: str) -> None:
    @subscriber("jobs", **options)  # type: ignore[arg-type]
    async def work(numbers: list[int]) -> None: ...

    with pytest.raises(ExceptionGroup, match=text):
        App(work, broker="memory://").build()


@pytest.mark.parametrize(
    ("url", "limit", "refused"),
    [
        ("kafka://h", Limit(1), True),
        ("kafka://h", Limit(1, by="key"), False),
        ("amqp://h", Limit(1, by="key"), True),
        ("amqp://h", Limit(1, each_process=True), False),
        ("postgres://h/x", Limit(1, by="key"), False),
        ("postgres://h/x?form=rowlock", Limit(1, by="key"), True),
        ("postgres://h/x?form=rowlock", Limit(1), False),
    ],
    ids=str,
)
def test_which_broker_can_keep_it(url: str, limit: Limit, refused: bool) -> None:
    @subscriber("jobs", limit=limit)
    async def work(number: int) -> None: ...

    app = App(work, name="default", broker=url)
    if not refused:
        app.build()
        return
    with pytest.raises(ExceptionGroup, match="each_process=True"):
        app.build()


@pytest.mark.parametrize("wrong", [(0,), (1, 0.0), (1, -1.0)])
def test_a_limit_needs_numbers(wrong: tuple[int, float]) -> None:
    with pytest.raises(ValueError, match="are needed"):
        Limit(*wrong)


@pytest.mark.parametrize("wrong", [{"by": "customer"}, {"count": "3"}, {"per": "1s"}, {"count": 1.5, "per": 1}])
def test_a_limit_that_could_not_be_kept_is_refused(wrong):
    with pytest.raises(ValueError, match=r"Limit\(count="):
        Limit(**{"count": 1, **wrong})


@pytest.mark.slow
@pytest.mark.parametrize("each_process", [True, False])
async def test_a_used_rate_outlasts_a_flood_of_other_keys(each_process: bool) -> None:
    """From 1,000 keys on, the unused ones are forgotten."""
    begun: Counter[str | None] = Counter()

    @subscriber("jobs", workers=50, limit=Limit(1, per=3600, by="key", each_process=each_process))
    async def work(message: Message) -> None:
        begun[message.key] += 1

    async with App(work, broker="memory://").running() as app:
        await _send(app, 1, "first", *map(str, range(1100)))
        await eventually(lambda: len(begun) == 1101)
        await _send(app, 1, "first", "last")
        await eventually(lambda: begun["last"])
    assert begun["first"] == 1

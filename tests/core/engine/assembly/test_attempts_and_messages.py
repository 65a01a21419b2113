"""The parameters `LastAttempt`, and the messages of a decoded batch."""

from typing import Annotated

import pytest

from streamfw import App, Backoff, Batch, DeadLetter, LastAttempt, Message, Retry, Router, subscriber
from streamfw.testing import TestApp
from tests.helpers import eventually


@pytest.mark.parametrize("origin", ["mark", "router", "configuration", "nowhere"])
async def test_the_last_attempt_follows_the_limit(tmp_path, origin):
    seen, router = [], Router("", **({"attempts": 3} if origin == "router" else {}))

    @router.subscriber("jobs", **{"mark": {"attempts": 3}, "configuration": {"attempts": 9}}.get(origin, {}))
    async def handle(number: int, last: LastAttempt, same: Annotated[bool, LastAttempt]) -> Retry | None:
        seen.append(last and same)
        return Retry(0, counted=len(seen) != 2) if len(seen) < 4 else None

    (config := tmp_path / "app.toml").write_text("[subscribers.handle]\nattempts = 3" * (origin == "configuration"))
    async with TestApp(App(router, config=config)) as test:
        await test.publish("jobs", 1)
        await test.advance(10)
    assert seen == [False, False, False, origin != "nowhere"]


@subscriber("thread", attempts=2, backoff=Backoff(first=0))
@subscriber("process", attempts=2, backoff=Backoff(first=0), run_in="process")
def blocking(number: int, last: LastAttempt) -> Retry | DeadLetter:
    return DeadLetter("gave up") if last else Retry()


@subscriber("pairs", batch=Batch(3), run_in="process")
def pairs(messages: list[Message], numbers: list[int]) -> list[DeadLetter]:
    return [DeadLetter(f"{one.key}={number}") for one, number in zip(messages, numbers, strict=True)]


@pytest.mark.slow
async def test_threads_and_children_get_both():
    app = App(blocking, pairs, broker="memory://", processes=1)
    async with app.running():
        for name, reason in (("thread", "gave up"), ("process", "gave up"), ("pairs", "a=1")):
            await app.publish(name, 1, key="a")
            letters = await app.connection().dead_letters(f"{name}.dead")
            await eventually(letters.list)
            assert [one.headers["streamfw-error"] for one in await letters.list()] == [reason]


async def test_bodies_and_messages_stay_aligned_when_some_leave_the_batch():
    seen = []

    async def without_first(batch, call_next):
        return await call_next(batch.without([0]))

    @subscriber("jobs", batch=Batch(4, wait=1), middleware=[without_first])
    async def handle(numbers: list[int], messages: list[Message]) -> None:
        seen.extend(zip(numbers, [one.key for one in messages], strict=True))

    async with TestApp(App(handle), raise_errors=False) as test:
        await test.app.publish_many("jobs", [1, "two", 3, 4], key_of=str)
        await test.advance(2)
    assert seen == [(3, "3"), (4, "4")]

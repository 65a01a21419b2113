"""A thread of anyio serves one call after another."""

import asyncio
import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import anyio.from_thread
import pytest

from streamfw import App, subscriber
from streamfw.engine.runtime.offload import reused_threads
from streamfw.engine.runtime.offload.reused_threads import ReusedThreads
from streamfw.memory.broker import MemoryBroker
from tests.helpers import eventually

NUMBER: ContextVar[int | None] = ContextVar("number", default=None)
FOR_EVER = 3600.0


async def test_a_backlog_asks_anyio_once_and_each_call_has_its_own_context(monkeypatch: pytest.MonkeyPatch) -> None:
    asked, run_sync = list[object](), reused_threads.run_sync  # type: ignore[attr-defined]
    seen: list[tuple[int | None, int | None]] = []

    async def counted(function: Callable[[], None], **options: Any) -> None:
        asked.append(function)
        await run_sync(function, **options)

    async def in_loop() -> int | None:
        return NUMBER.get()

    @subscriber("numbers")
    def handle(number: int) -> None:
        inherited = NUMBER.get()
        NUMBER.set(number)
        seen.append((inherited, anyio.from_thread.run(in_loop)))

    monkeypatch.setattr(reused_threads, "_LINGER_SECONDS", FOR_EVER)
    monkeypatch.setattr(reused_threads, "run_sync", counted)
    app, before = App(handle, brokers={"default": MemoryBroker("memory://")}), asyncio.all_tasks()
    async with app.running():
        await app.publish_many("numbers", range(20))
        await eventually(lambda: len(seen) == 20)
    assert seen == [(None, number) for number in range(20)]
    assert len(asked) == 1
    assert asyncio.all_tasks() <= before, "the end of the app gives the thread back"


async def test_a_call_that_meets_a_thread_which_gives_up_runs_once_in_that_thread(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reused_threads, "_LINGER_SECONDS", 0.0)
    threads, used = ReusedThreads(40), list[threading.Thread]()
    for _ in range(200):
        await threads.start(lambda: used.append(threading.current_thread())).call_done
    await threads.close()
    assert used == used[:1] * 200


async def test_no_thread_is_kept_from_a_call_that_waits_for_the_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reused_threads, "_LINGER_SECONDS", FOR_EVER)
    threads, ran = ReusedThreads(1), list[bool]()
    for _ in range(3):
        threads.start(lambda: ran.append(True))
    try:
        await eventually(lambda: len(ran) == 3 and not threads.running)
    finally:
        await threads.close()


async def test_a_thread_that_cannot_start_fails_the_call(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*_: object, **options: object) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(reused_threads, "run_sync", refuse)
    with pytest.raises(RuntimeError, match="can't start new thread"):
        await ReusedThreads(1).start(print).call_done


async def test_a_waiter_ends_in_the_turn_of_its_call_and_can_be_cancelled() -> None:
    threads, go_on = ReusedThreads(40), threading.Event()

    def work() -> None:
        go_on.wait()

    thread = threads.start(work)
    thread.waiter().cancel()
    go_on.set()
    await thread.call_done
    thread = threads.start(work)
    waiter = thread.waiter()
    await thread.call_done
    assert waiter.done()
    await threads.close()


async def test_a_waiter_ends_if_no_thread_can_start(monkeypatch: pytest.MonkeyPatch) -> None:
    async def refuse(*_: object, **options: object) -> None:
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(reused_threads, "run_sync", refuse)
    thread = ReusedThreads(1).start(print)
    await thread.waiter()
    assert isinstance(thread.call_done.exception(), RuntimeError)


async def test_the_end_of_the_loop_does_not_wait_for_a_call() -> None:
    """`asyncio.run` cancels every task, and waits for them all. A stuck call must not keep the process there."""
    began, go_on = threading.Event(), threading.Event()

    def work() -> None:
        began.set()
        go_on.wait()

    thread = ReusedThreads(1).start(work)
    try:
        await eventually(began.is_set)
        thread.driver.cancel()
        await eventually(thread.call_done.cancelled)
    finally:
        go_on.set()

"""The watchdog names the handler that blocks the event loop, its message and line, once per block."""

import asyncio
import ctypes
import logging
import threading
import time
from collections.abc import Iterator
from itertools import pairwise
from queue import SimpleQueue
from typing import Any, cast

import msgspec
import pytest

from streamfw import App, Batch, subscriber
from tests.helpers import PATIENCE, eventually, pumps_of

THRESHOLD = 0.7  # seconds; a shorter one would also report the pauses of a busy machine


class Order(msgspec.Struct):
    id: int


@pytest.fixture
def reports(caplog: pytest.LogCaptureFixture) -> Iterator[SimpleQueue[None]]:
    """Gets an item for each report of a block that still lasts."""
    queue = SimpleQueue[None]()

    def note(record: logging.LogRecord) -> bool:
        if "blocks the event loop" in record.getMessage():
            queue.put(None)
        return True

    with caplog.filtering(cast(logging.Filter, note)):
        yield queue


def hold_up(reports: SimpleQueue[None]) -> None:
    reports.get(timeout=PATIENCE)  # the line that is told


def said(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if "event loop" in record.getMessage()]


async def test_it_names_the_handler_the_message_and_the_line(
    caplog: pytest.LogCaptureFixture, reports: SimpleQueue[None]
) -> None:
    @subscriber("orders")
    async def blocks(order: Order) -> None:
        hold_up(reports)

    async with App(blocks, broker="memory://", watchdog=THRESHOLD).running() as app:
        await app.publish("orders", Order(1), message_id="m1")
        await eventually(lambda: len(said(caplog)) == 2)
    begins, ends = said(caplog)
    assert begins.startswith(
        "test_it_names_the_handler_the_message_and_the_line.<locals>.blocks('orders'), message m1: "
    )
    assert "blocks the event loop, for more than 0.7 s now" in begins
    lines = begins.splitlines()
    assert lines[-1].strip() == "reports.get(timeout=PATIENCE)  # the line that is told"
    assert "in hold_up" in lines[-2]
    assert "in blocks" in lines[-4]
    assert len(lines) == 5, "the stack begins with the handler"
    assert ends.startswith("test_it_names_the_handler_the_message_and_the_line.<locals>.blocks('orders'), message m1: ")
    assert "goes on, after at least " in ends
    assert [record.levelno for record in caplog.records if "event loop" in record.getMessage()] == [logging.WARNING] * 2


@pytest.mark.slow
async def test_once_for_each_block(caplog: pytest.LogCaptureFixture, reports: SimpleQueue[None]) -> None:
    @subscriber("orders", workers=2)
    async def blocks(order: Order) -> None:
        hold_up(reports)
        time.sleep(1.5 * THRESHOLD)  # noqa: ASYNC251, long enough for a second report
        await asyncio.sleep(THRESHOLD / 2)

    async with App(blocks, broker="memory://", watchdog=THRESHOLD).running() as app:
        for number in range(3):
            await app.publish("orders", Order(number), message_id=f"m{number}")
            await eventually(lambda: pumps_of(app)[0].counters.acked == number + 1)  # noqa: B023
    told = [text for text in said(caplog) if "blocks the event loop" in text]
    assert [f"message m{number}" in text for number, text in enumerate(told)] == [True] * 3
    assert len(said(caplog)) == 6


async def test_a_batch_is_named_by_the_first_of_its_messages(
    caplog: pytest.LogCaptureFixture, reports: SimpleQueue[None]
) -> None:
    @subscriber("orders", batch=Batch(7, wait=5))
    async def blocks(orders: list[Order]) -> None:
        hold_up(reports)

    async with App(blocks, broker="memory://", watchdog=THRESHOLD).running() as app:
        for number in range(7):
            await app.publish("orders", Order(number), message_id=f"m{number}")
        await eventually(lambda: len(said(caplog)) == 2)
    assert "message m0, m1, m2, m3, m4 and 2 more: " in said(caplog)[0]


@pytest.mark.slow
async def test_what_is_no_worker_is_named_as_what_it_is(
    caplog: pytest.LogCaptureFixture, reports: SimpleQueue[None]
) -> None:
    release = asyncio.Event()

    @subscriber("orders")
    async def waits(order: Order) -> None:
        await release.wait()

    async with App(waits, broker="memory://", watchdog=THRESHOLD).running() as app:
        await app.publish("orders", Order(1), message_id="m1")
        await eventually(lambda: pumps_of(app)[0].worker_pool.busy_workers == 1)

        async def mine() -> None:
            hold_up(reports)

        await asyncio.create_task(mine(), name="mine")
        await eventually(lambda: len(said(caplog)) == 2)
        asyncio.get_running_loop().call_soon(hold_up, reports)
        await eventually(lambda: len(said(caplog)) == 4)
        release.set()
    first, _, second, _ = said(caplog)
    who = "test_what_is_no_worker_is_named_as_what_it_is.<locals>.waits('orders'), message m1"
    assert first.startswith(f"the task 'mine' (handlers that run: {who}): blocks")
    assert "in mine" in first
    assert second.startswith(f"a callback (handlers that run: {who}): blocks")


@pytest.mark.slow
@pytest.mark.usefixtures("reports_of_pauses")
async def test_who_keeps_the_interpreter_is_told_afterwards(caplog: pytest.LogCaptureFixture) -> None:
    keeps: Any = ctypes.PyDLL(None).usleep  # calls through PyDLL do not let other threads run
    release = asyncio.Event()

    @subscriber("orders")
    async def blocks(order: Order) -> None:
        keeps(int(3 * THRESHOLD * 1e6))
        await release.wait()

    async with App(blocks, broker="memory://", watchdog=THRESHOLD).running() as app:
        await app.publish("orders", Order(1), message_id="m1")
        await eventually(lambda: said(caplog))
        release.set()
    assert "message m1" in said(caplog)[0]


@pytest.mark.usefixtures("reports_of_pauses")
async def test_handlers_that_wait_block_nothing(caplog: pytest.LogCaptureFixture) -> None:
    @subscriber("orders", workers=2)
    async def waits(order: Order) -> None:
        await asyncio.sleep(2 * THRESHOLD)

    @subscriber("threads", workers=2)
    def waits_in_a_thread(order: Order) -> None:
        time.sleep(2 * THRESHOLD)

    def have_ended() -> bool:
        turns.append(time.monotonic())
        return all(pump.counters.acked == 1 for pump in pumps_of(app))

    turns = [time.monotonic()]
    async with App(waits, waits_in_a_thread, broker="memory://", watchdog=THRESHOLD).running() as app:
        for name in ("orders", "threads"):
            await app.publish(name, Order(1))
        await eventually(have_ended)
    turns.append(time.monotonic())
    has_stood_still = max(later - earlier for earlier, later in pairwise(turns)) > THRESHOLD
    assert [text for text in said(caplog) if not (has_stood_still and "and the watchdog as well" in text)] == []


@pytest.fixture
def watchdogs():
    """Count the watchdogs that this test has started."""
    before = set(threading.enumerate())
    return lambda: [thread.name for thread in set(threading.enumerate()) - before].count("streamfw-watchdog")


@pytest.mark.parametrize("watchdog", [None, 0])
async def test_it_can_be_switched_off(watchdog: float | None, watchdogs) -> None:
    async with App(watchdog=watchdog).running():
        assert watchdogs() == 0


async def test_it_ends_with_the_app(watchdogs) -> None:
    for _ in range(2):
        async with App().running():
            assert watchdogs() == 1
        assert watchdogs() == 0

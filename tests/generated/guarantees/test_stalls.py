"""A stall cannot be green, and a message that rightly waits is no stall."""

import asyncio
import re

import pytest

from streamfw import Limit

from .cell import CELLS, cells, refusal

STALL = 1.0  # seconds; a source that polls gets twice its poll


async def assert_no_stall(cell):
    """A slow machine may really stall for a moment, so only an alarm that stays counts."""
    await asyncio.sleep(5 * STALL)
    await cell.until("no member is stalled", lambda: not cell.is_in("stalled", ok=False))
    cell.open_gate()  # the client's end would wait for a transaction on its store


@pytest.mark.slow
@cells("sqlite_lease-key")
async def test_a_source_that_hangs_fails_health(cell):
    await cell.start(stall=STALL, workers=2)
    await cell.fence()
    (hang := cell.site.directory / "hang").touch()
    while not cell.ledger.of("hangs"):  # a fetch that was under way returns once more
        items = await cell.publish(cell.item("last"))
        await cell.until("the next fetch", lambda items=items: cell.ledger.of("hangs") or cell.has_handled(items))
    items = await cell.publish(*cell.items(3))
    await cell.until_state("stalled", "a worker is idle", "the broker has a due message", ok=False)
    hang.unlink()
    await cell.until_handled(items)
    await cell.until_state("idle")


@cells("")
async def test_messages_that_rightly_wait_are_no_stall(cell):
    """Both members have idle workers, beside running handlers, retries, and the later messages of their keys."""
    await cell.start(stall=STALL, workers=4, attempts=3)
    await cell.fence()
    await cell.start(stall=STALL, workers=4, attempts=3)
    await cell.fence()
    failing, running = await cell.publish(cell.item("failing", "wait"), cell.item("running", "hold"))
    await cell.until("both have begun", lambda: cell.begins(failing) and cell.begins(running))
    await cell.publish(*cell.items(80, "failing"), *cell.items(80, "running"))
    await cell.fence()
    await assert_no_stall(cell)


@cells("rabbit_quorum-key", among=["rabbit_quorum-key", "rabbit_classic-key"])
async def test_a_standby_beside_a_backlog_is_no_stall(cell):
    await cell.start(stall=STALL, prefetch=4)
    await cell.publish(*cell.items(30, act="hold"))
    await cell.until("one has begun", lambda: cell.ledger.of("begin"))
    await cell.start(stall=STALL, prefetch=4)
    await assert_no_stall(cell)


@cells("", among=[name for name in CELLS if not refusal(name, "transactions")])
async def test_the_rows_of_another_transaction_are_no_stall(cell):
    await cell.start(stall=STALL, transactional=True)
    (running,) = await cell.publish(cell.item("running", "hold"))
    await cell.until("it has begun", lambda: cell.begins(running))
    if not cell.form.startswith(("sqlite", "stored")):  # the one writer of the SQLite file is taken
        await cell.start(stall=STALL, transactional=True)
        await cell.publish(*cell.items(3, "running"))
    await assert_no_stall(cell)


@cells("", among=[name for name in CELLS if not refusal(name, "limit")])
async def test_a_limit_is_no_stall(cell):
    for _ in range(2):
        await cell.start(stall=STALL, workers=4, limit=Limit(1))
    await cell.publish(*cell.items(60, act="hold"))
    await cell.until("one has begun", lambda: cell.ledger.of("begin"))
    await assert_no_stall(cell)


@cells("", among=[name for name in CELLS if re.fullmatch(r"(postgres_(?!own|wal)|shared_log).*", name)])
async def test_a_paused_queue_is_no_stall(cell):
    await cell.start(stall=STALL)
    await cell.fence()
    assert await cell.client.connection().pause(cell.site.name)
    await cell.until_state("paused")
    await cell.publish(*cell.items(30))
    await assert_no_stall(cell)


@pytest.mark.slow
@cells("memory-none")
async def test_a_running_attempt_is_named_with_the_last_error(cell):
    await cell.start(attempts=5)
    await cell.publish(cell.item("a", "fail fail hold"))
    await cell.until_state("held" if cell.ordered else "retrying", "Failure: out of tea", "attempt 3 has run for")

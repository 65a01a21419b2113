"""The reader of a log, without a server."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any, cast

from streamfw_postgres.wal.plans import LogServer, SlotPlan
from streamfw_postgres.wal.reader import LogReader
from streamfw_postgres.wal.shards import Share


async def test_copied_rows_that_were_lost_do_not_count_as_settled() -> None:
    """Otherwise the copy would go on behind them."""
    nothing = cast(Any, None)
    plan, server = SlotPlan("slot", "publication", ()), LogServer(nothing, nothing)
    record = cast(Any, SimpleNamespace(gaps=None))
    reader = LogReader(plan, server, Share(nothing, "slot", 1), nothing, 1.0, 1000, lambda _: nothing, nothing, record)
    positions = reader._positions
    positions.number()
    positions.hold()
    copying = asyncio.create_task(reader.copies_settled(reader.losses))
    await asyncio.sleep(0)
    reader.settle([])
    reader._lose()
    await asyncio.sleep(0.01)
    assert not copying.done()
    copying.cancel()
    # The usual case.
    number = positions.number()
    positions.hold()
    copying = asyncio.create_task(reader.copies_settled(reader.losses))
    await asyncio.sleep(0)
    reader.settle([number])
    await asyncio.wait_for(copying, 1)

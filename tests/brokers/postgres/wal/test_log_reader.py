"""The changes that the reader of a log has shared out, without a server."""

import asyncio
from typing import Any, cast

from streamfw_postgres.wal.distribution import Distribution
from streamfw_postgres.wal.plans import SlotPlan
from tests.helpers import PATIENCE


async def test_copied_rows_that_were_lost_do_not_count_as_settled() -> None:
    """Otherwise the copy would go on behind them."""
    changes = Distribution(SlotPlan("slot", "publication", ()), cast(Any, None), 1000)
    positions = changes.positions
    positions.allocate_numbers()
    positions.track_allocated()
    copying = asyncio.create_task(changes.wait_until_settled(changes.loss_count))
    await asyncio.sleep(0)
    changes.settle([])
    changes.lose_all()
    await asyncio.sleep(0.01)
    assert not copying.done()
    copying.cancel()
    # The usual case.
    number = positions.allocate_numbers()
    positions.track_allocated()
    copying = asyncio.create_task(changes.wait_until_settled(changes.loss_count))
    await asyncio.sleep(0)
    changes.settle([number])
    await asyncio.wait_for(copying, PATIENCE)

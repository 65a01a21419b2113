"""`status` and the log show the snapshot of a table."""

import asyncio
import re
import sys
from types import SimpleNamespace

import pytest

from streamfw import subscriber
from streamfw.broker import Health
from streamfw_postgres import Change, Wal
from streamfw_postgres.admin import copy_progress
from streamfw_postgres.wal.source import WalSource
from tests.core.kept_broker import runner
from tests.helpers import eventually

from .kit import Order, app_of

pytestmark = [pytest.mark.slow, pytest.mark.cases("repetition", server="database15")]


@pytest.mark.sampled
@pytest.mark.parametrize("is_large", [False, True])
async def test_the_progress_of_a_snapshot(server, sql, is_large, monkeypatch, caplog):
    caplog.set_level("INFO")
    reached, go_on = asyncio.Event(), asyncio.Event()
    if is_large:
        monkeypatch.setattr(copy_progress, "MAX_COUNTED_TABLE_BYTES", 0)

    @subscriber(Wal("orders", snapshot=True))
    async def handle(change: Change[Order]) -> None:
        if change.after.id == 1001:
            reached.set()
            await go_on.wait()

    async def status():
        monkeypatch.setitem(sys.modules, "copying_shop", SimpleNamespace(app=app_of(server, handle)))
        return (await asyncio.to_thread(runner(), "status", "--app", "copying_shop:app"))[1]

    async def status_with_a_finding():
        shown = await status()
        return shown if "a passing fault" in shown else None

    await sql.execute("insert into orders select g, 'old' from generate_series(1, 5000) g; analyze orders")
    async with app_of(server, handle).running():
        await reached.wait()
        outputs = [await status()]
        with monkeypatch.context() as patch:
            patch.setattr(WalSource, "health", lambda _: Health(False, "only a passing fault", "away"))
            outputs.append(await eventually(status_with_a_finding))
        go_on.set()
        for shown in outputs:
            assert "still to copy" in shown, shown
            (left,) = re.findall(r"about ([\d,]+) of 5,000 rows still to copy", shown)
            assert int(left.replace(",", "")) == pytest.approx(4000, abs=100 * is_large)
        await eventually(lambda: "the snapshot of table 'orders' is complete" in caplog.text)
        assert "snapshot" not in await status()
    assert caplog.text.count("the snapshot of table 'orders' begins") == 1

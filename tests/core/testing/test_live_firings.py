"""A live test app waits for the firings of schedules, which a database stores in a way of its own."""

from streamfw import App, every
from streamfw.testing import TestApp


async def test_settle_waits_for_a_firing(tmp_path):
    @every(hours=1)
    async def report() -> None: ...

    async with TestApp(App(report, name="shop", broker=f"sqlite:///{tmp_path}/q.db"), live=True) as tb:
        for count in (1, 2):
            await tb.app.fire(report)
            tb.assert_published("schedule.shop.report", times=count)
            await tb.settle()
            tb.assert_acked(report, times=count)

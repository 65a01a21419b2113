"""The recording of charts, and their time axis."""

import html
import json
import re
import time

from streamfw.dashboard import Dashboard, watcher
from streamfw.dashboard.broker_watcher import DepthPoint
from streamfw.dashboard.charts import chart
from streamfw.dashboard.history import DAY_SECONDS, History
from streamfw.dashboard.rates import RateSample
from tests.helpers import eventually

from .kit import TOKEN, served, visiting, visitor_of


def test_a_day_is_kept_in_few_points_with_its_peaks_and_sums():
    depths, steps = History(DepthPoint.peak), History(RateSample.merge_with_later)
    for at in range(0, 90_001, 5):
        depths.add(DepthPoint(at, 700 if at == 5005 else 1, None))
        steps.add(RateSample(at, 5, 10))
    points = list(depths)
    assert len(points) < 400 and points == sorted(points)
    assert 0 <= points[0].at - (90_000 - DAY_SECONDS) <= 600
    assert max(one.waiting for one in points) == 700
    assert {one.handled / one.seconds for one in steps} == {2}


def test_a_line_is_interrupted_where_nothing_was_read():
    (line,) = chart([[(0, 1), (600, 1), (9000, 1), (9600, 1)]], now=9600, seconds=DAY_SECONDS).lines
    assert line.path.count("M") == 2


async def test_it_records_before_the_first_page(app, monkeypatch):
    monkeypatch.setattr(watcher, "UNVIEWED_INTERVAL_SECONDS", 0)
    dashboard = Dashboard(app, token=TOKEN, record=True, interval=0.01)
    async with served(dashboard):
        (broker,) = dashboard._site.brokers
        await eventually(lambda: any(len(one.points) > 3 for one in broker.queues.values()))
        await eventually(lambda: dashboard._site.processes.rates.total.steps)
        assert not broker.viewed


async def test_without_a_viewer_it_rests_long_until_one_comes(app, monkeypatch):
    monkeypatch.setattr(watcher, "UNVIEWED_INTERVAL_SECONDS", 3600)
    dashboard = Dashboard(app, token=TOKEN, record=True, interval=0.001)
    async with served(dashboard), visitor_of(dashboard) as visitor:
        await visitor.sign_in()
        (broker,) = dashboard._site.brokers
        await eventually(lambda: broker.queues)
        await app.publish("orders", "no stock")
        await eventually(lambda: app.snapshot().subscribers[0].counters["dead"])
        assert {len(one.points) for one in broker.queues.values()} == {1}
        await visitor.sees("/", "1 dead letter in orders.dead")


async def test_the_charts_of_a_page_share_their_time_axis(app):
    async with visiting(app) as visitor:
        await visitor.sees("/", "Nothing is wrong", "0 /s")
        visitor.dashboard._site.brokers[0].began = time.time() - 2 * DAY_SECONDS
        for span, seconds in (("10min", 600), ("24h", DAY_SECONDS), ("", 3600), ("x", 3600)):
            page = await visitor.get("/", params={"span": span})
            charts = [json.loads(html.unescape(one)) for one in re.findall(r'data-readings="([^"]*)"', page.text)]
            assert [(one["now"], one["seconds"]) for one in charts] == [(charts[0]["now"], seconds)] * 3

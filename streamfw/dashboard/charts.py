"""Time series as paths for SVG, in a box of 100 by 100 that the page stretches."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from functools import lru_cache
from itertools import groupby, pairwise
from typing import Final, NamedTuple, TypeAlias

from .brokers import Queue
from .history import DAY
from .rates import Flow
from .watching import SPAN

Series: TypeAlias = Sequence[tuple[float, float]]
SPARK: Final = 40  # points of a small chart
SPANS: Final = {"10min": SPAN, "1h": 3600.0, "24h": DAY}
_GAP: Final = 3 * SPAN  # seconds without a reading that interrupt a line
_SHORTEST: Final = 10.0  # seconds that a chart shows at first
_SMOOTH: Final = 3  # steps over which a rate is drawn


class Line(NamedTuple):
    """The path of a series, and that of the area below it. `points`: its readings that are drawn."""

    path: str
    area: str
    points: Series


class Chart(NamedTuple):
    """`top`: the value at the upper edge. `seconds`: the time from the left edge until now."""

    lines: Sequence[Line]
    top: float
    seconds: float


def chart(every: Sequence[Series], now: float, most: int = 150, seconds: float | None = None) -> Chart:
    """Draw the last `seconds` of series on one scale, with at most about `most` points each. Without points, there are
    no lines. Without `seconds`, the chart begins with its first point, and covers at most `SPAN`."""
    every = [series for series in every if series]
    if seconds is None:
        seconds = min(SPAN, max([_SHORTEST, *(now - series[0][0] for series in every)]))
    thinned = [_peaks(series, now - seconds, seconds / most) for series in every]
    top = _round_up(max((value for series in thinned for _, value in series), default=0.0))
    lines = []
    for series in thinned:
        path = ""
        area = ""
        gaps = [at for at, (one, following) in enumerate(pairwise(series), 1) if following[0] - one[0] > _GAP]
        for begin, end in pairwise((0, *gaps, len(series))):
            points = [(100 - (now - at) / seconds * 100, 100 - value / top * 100) for at, value in series[begin:end]]
            points.insert(0, (points[0][0] - 1, points[0][1]))  # a single reading is visible too
            part = "M" + "L".join(f"{x:.1f} {y:.1f}" for x, y in points)
            path = path + part
            area = f"{area}{part}V100H{points[0][0]:.1f}Z"
        lines.append(Line(path, area, series))
    return Chart(lines, top, seconds)


def _peaks(series: Series, since: float, width: float) -> Series:
    """Return the highest point of each `width` seconds, and the last one."""
    slots = groupby((one for one in series[:-1] if one[0] >= since), lambda one: one[0] // width)
    return [*(max(slot, key=lambda one: one[1]) for _, slot in slots), series[-1]]


def _round_up(value: float) -> float:
    """Return the next round number, which is at least 1."""
    unit = 10.0 ** math.floor(math.log10(max(value, 1.0)))
    return next(unit * step for step in (1, 2, 3, 4, 5, 6, 8, 10, 20) if unit * step >= value)


def depth_sparks(queue: Queue) -> tuple[Chart, Chart]:
    """Return small charts of a queue's waiting messages and of their age, up to its last reading."""
    return _sparks(queue, queue.points[-1].at if queue.points else 0.0)


def depth_series(queues: Iterable[Queue]) -> tuple[Series, Series]:
    """Return the sum of the waiting messages, and the largest age. Each broker's last reading counts until its next."""
    some = tuple(queue for queue in queues if queue.points)
    return _sums(some, frozenset(queue.points[-1].at for queue in some))


# The times of the readings are in the keys of the caches, so all viewers share the work of one reading.


@lru_cache(maxsize=1024)
def _sparks(queue: Queue, read_at: float) -> tuple[Chart, Chart]:
    counts = [(one.at, one.waiting or 0) for one in queue.points]
    ages = [(one.at, one.oldest) for one in queue.points if one.oldest is not None]
    return chart([counts], read_at, SPARK), chart([ages], read_at, SPARK)


@lru_cache(maxsize=8)
def _sums(queues: tuple[Queue, ...], read_at: frozenset[float]) -> tuple[Series, Series]:
    readings: dict[tuple[float, str], tuple[int, float | None]] = {}
    for queue in queues:
        for at, waiting, oldest in queue.history:
            count, longest = readings.get((at, queue.key.broker), (0, None))
            readings[at, queue.key.broker] = count + (waiting or 0), max(oldest or 0.0, longest) if longest else oldest
    last: dict[str, tuple[int, float | None]] = {}
    counts = list[tuple[float, float]]()
    ages = list[tuple[float, float]]()
    for at, broker in sorted(readings):
        last[broker] = readings[at, broker]
        counts.append((at, sum(count for count, _ in last.values())))
        if known := [oldest for _, oldest in last.values() if oldest is not None]:
            ages.append((at, max(known)))
    return counts, ages


def flow_series(flow: Flow) -> tuple[Series, Series]:
    """Return the handled messages and the failed attempts per second."""
    return _rates(flow, flow.recent.at)


@lru_cache(maxsize=256)
def _rates(flow: Flow, read_at: float) -> tuple[Series, Series]:
    steps = list(flow.history)
    handled = list[tuple[float, float]]()
    failed = list[tuple[float, float]]()
    for end, step in enumerate(steps, 1):
        some = steps[max(0, end - _SMOOTH) : end] if step.seconds < _SHORTEST else [step]
        seconds = sum(one.seconds for one in some)
        handled.append((step.at, sum(one.handled for one in some) / seconds))
        failed.append((step.at, sum(one.failed for one in some) / seconds))
    for series in (handled, failed) if steps else ():  # the first rate holds from the first report
        series.insert(0, (steps[0].at - steps[0].seconds, series[0][1]))
    return handled, failed

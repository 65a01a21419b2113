"""A plugin that finds tests which depend on the machine's speed. `--stalls SEED` turns it on.

It stops the event loop at the worst moment: just after a short timer was set, until that timer is due. A seed chooses
half of these places, and `all` stalls at each. It also stops the loop before three of its turns, for code that reads
the clock itself.
"""

import asyncio
import itertools
import random
import time
import traceback

import pytest

LONGEST = 0.6
"""Seconds of one stall."""

BUDGET = 2.5
"""Seconds of all stalls of one test."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--stalls", metavar="SEED", help="stall the event loop, as a busy machine does")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item):
    seed = item.config.getoption("--stalls")
    if seed is None or "test_bench_counts" in item.nodeid:  # it would count the calls of this plugin
        return (yield)
    chance = random.Random(f"{seed} {item.nodeid}")
    call_at, run_once = asyncio.BaseEventLoop.call_at, asyncio.BaseEventLoop._run_once
    turns, chosen = itertools.count(1), {int(3 * 300 ** chance.random()) for _ in range(3)}
    seen = set()
    stalls = []

    def stalling(loop, when, *args, **kwargs):
        delay = when - loop.time()
        if 0 < delay < LONGEST and sum(seconds for seconds, _ in stalls) + delay < BUDGET:
            place = _place()
            if place not in seen and (seed == "all" or chance.random() < 0.5):
                seen.add(place)
                stalls.append((delay, place))
                loop.call_soon(time.sleep, delay)
        return call_at(loop, when, *args, **kwargs)

    def turning(loop):
        if (turn := next(turns)) in chosen:
            stalls.append((LONGEST / 2, f"turn {turn}"))
            time.sleep(LONGEST / 2)
        run_once(loop)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio.BaseEventLoop, "call_at", stalling)
        patch.setattr(asyncio.BaseEventLoop, "_run_once", turning)
        try:
            return (yield)
        finally:
            item.add_report_section("call", "stalls", "".join(f"{one:.3f} s at {place}\n" for one, place in stalls))


def _place() -> str:
    """The two nearest callers outside asyncio."""
    callers = []
    for frame, line in traceback.walk_stack(None):
        module = frame.f_globals.get("__name__", "")
        if module == "asyncio.events" or len(callers) == 2:
            break
        if module != __name__ and not module.startswith("asyncio"):
            callers.append(f"{module}:{line}")
    return " < ".join(callers)

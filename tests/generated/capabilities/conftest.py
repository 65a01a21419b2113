"""Runs the tests of this folder in virtual time, which jumps to the next timer whenever the event loop would sleep."""

import asyncio
import sys
import time
from types import SimpleNamespace

import pytest

from streamfw.engine.runtime.pump import Pump
from streamfw.testing._clock import VirtualClock


@pytest.fixture(autouse=True)
async def virtual_time(monkeypatch):
    loop = asyncio.get_running_loop()
    clock = VirtualClock.acquire(loop)
    if clock is None:  # uvloop has its own time
        yield
        return
    select, make_pump = loop._selector.select, Pump.__init__

    def jump(timeout=None):
        if timeout and clock.is_frozen:
            clock.move_past(clock.time() + timeout)
            timeout = 0
        return select(timeout)

    def make_pump_in_virtual_time(pump, plan, *args, **options):
        plan.clock = clock.time
        make_pump(pump, plan, *args, **options)

    monkeypatch.setattr(loop._selector, "select", jump)
    monkeypatch.setattr(Pump, "__init__", make_pump_in_virtual_time)
    virtual = SimpleNamespace(**{**vars(time), "monotonic": clock.time})
    for name, module in list(sys.modules.items()):
        if name.startswith("streamfw.testing.conformance.") and hasattr(module, "time"):
            monkeypatch.setattr(module, "time", virtual)
    with clock.frozen():
        yield
    clock.release()

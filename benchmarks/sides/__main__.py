"""Run a side: ``python -m benchmarks.sides MODULE FUNCTION PLAN``. The plan is JSON."""

import asyncio
import signal
import sys
from importlib import import_module

import msgspec
import uvloop

from .work import PATIENCE, Plan, Work


def main(module: str, function: str, plan_as_json: str) -> None:
    signal.alarm(PATIENCE)  # ends a side that hangs, or whose parent was killed
    plan = msgspec.json.decode(plan_as_json, type=Plan)
    side = getattr(import_module(f"{__package__}.{module}"), function)
    result = side(Work(plan))
    if asyncio.iscoroutine(result):
        run = uvloop.run if plan.loop == "uvloop" else asyncio.run
        run(result)


if __name__ == "__main__":
    main(*sys.argv[1:])

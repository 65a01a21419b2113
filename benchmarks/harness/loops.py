"""Event loops by name."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

__all__ = ["blocking", "run"]


def run[T](main: Coroutine[Any, Any, T], loop: str) -> T:
    """Run a coroutine on a new loop: ``asyncio`` or ``uvloop``."""
    factory = None
    if loop == "uvloop":
        import uvloop

        factory = uvloop.new_event_loop
    with asyncio.Runner(loop_factory=factory) as runner:
        return runner.run(main)


def blocking[T](job: Callable[[int], Awaitable[T]], loop: str, patience: float = 180) -> Callable[[int], T]:
    """Return a job as the ``run`` of a case. It fails after `patience` seconds, to let the others run."""

    async def limited(count: int) -> T:
        async with asyncio.timeout(patience):
            return await job(count)

    return lambda count: run(limited(count), loop)

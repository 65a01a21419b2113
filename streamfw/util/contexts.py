"""Awaits code in another context, without a task of its own."""

from __future__ import annotations

import types
from collections.abc import Awaitable, Callable, Generator
from contextvars import Context
from typing import Any


@types.coroutine
def apart(call: Callable[[Any], Awaitable[Any]], argument: Any, context: Context) -> Generator[Any, Any, Any]:
    """Call and await with each step in `context`. The task stays the same, so timeouts and cancellation work."""
    run = context.run
    awaitable = run(call, argument)
    coroutine: Any = awaitable if hasattr(awaitable, "send") else _awaiting(awaitable)
    step = coroutine.send
    value = None
    while True:
        try:
            awaited = run(step, value)
        except StopIteration as stop:
            return stop.value
        try:
            step = coroutine.send
            value = yield awaited
        except BaseException as error:  # cancellation, and GeneratorExit from close()
            step = coroutine.throw
            value = error


async def _awaiting(awaitable: Awaitable[Any]) -> Any:
    """Return a coroutine for an awaitable, because middleware may return a task or a future."""
    return await awaitable

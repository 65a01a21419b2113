"""Awaits code in another context, without a task of its own."""

from __future__ import annotations

import types
from collections.abc import Awaitable, Callable, Generator
from contextvars import Context
from typing import Any


@types.coroutine
def await_in_context(
    call: Callable[[Any], Awaitable[Any]], argument: Any, context: Context
) -> Generator[Any, Any, Any]:
    """Await ``call(argument)``, and run each step of its coroutine in `context`.

    The task stays the same, so timeouts and cancellation work.
    """
    run = context.run
    awaitable = run(call, argument)
    # `streamfw.util.user_code` reads this variable from the frame, by its name.
    coroutine: Any = awaitable if hasattr(awaitable, "send") else _as_coroutine(awaitable)
    resume = coroutine.send
    value = None
    while True:
        try:
            awaited = run(resume, value)
        except StopIteration as stop:
            return stop.value
        try:
            resume = coroutine.send
            value = yield awaited
        except BaseException as error:  # cancellation, and GeneratorExit from close()
            resume = coroutine.throw
            value = error


async def _as_coroutine(awaitable: Awaitable[Any]) -> Any:
    """Return a coroutine for an awaitable, because middleware may return a task or a future."""
    return await awaitable

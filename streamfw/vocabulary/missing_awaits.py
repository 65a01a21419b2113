"""Checks for a missing ``await`` that middleware would otherwise hide.

`as_outcome` refuses a coroutine that is returned as a result. But a coroutine that middleware drops never gets there.
A check costs calls for each message, so only functions whose code looks suspicious get one.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, TypeAlias

from streamfw.outcome import as_outcome
from streamfw.util.bytecode import may_not_await_second_argument, returns_a_call, returns_only_constants
from streamfw.util.functions import name_of

__all__ = ["checking_call_next", "checking_result"]

_Call: TypeAlias = Callable[[Any], Awaitable[object]]
_Layer: TypeAlias = Callable[[Any, _Call], Awaitable[object]]


def checking_call_next(layer: _Layer) -> _Layer:
    """Return middleware that raises `TypeError` if `layer` has called ``call_next`` without awaiting it."""
    if not may_not_await_second_argument(layer):
        return layer

    async def checked(message: object, call_next: _Call) -> object:
        calls: list[Awaitable[object]] = []

        def call_and_note(given: object) -> Awaitable[object]:
            calls.append(call_next(given))
            return calls[-1]

        result = await layer(message, call_and_note)
        if _never_started(calls):
            await asyncio.sleep(0)  # The middleware may have given the call to a task, which starts now.
        if forgotten := _never_started(calls):
            for one in forgotten:
                one.close()
            raise TypeError(
                f"the middleware {name_of(layer)} called call_next without awaiting it, so the message went no "
                "further: write `return await call_next(message)`"
            )
        return result

    return checked


def _never_started(calls: Sequence[object]) -> list[Coroutine[Any, Any, object]]:
    coroutines = [one for one in calls if inspect.iscoroutine(one)]
    return [one for one in coroutines if inspect.getcoroutinestate(one) == inspect.CORO_CREATED]


def checking_result(call: _Call, handler: Callable[..., object], middleware: Sequence[_Layer]) -> _Call:
    """Return `call` so that it refuses a coroutine as the result of `handler`, before `middleware` can drop it."""
    if not (any(map(returns_only_constants, middleware)) and returns_a_call(handler)):
        return call

    async def checked(message: object) -> object:
        result = await call(message)
        as_outcome(result)
        return result

    return checked

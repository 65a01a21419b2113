"""Checks for a missing ``await`` that middleware would otherwise hide.

`read` refuses a coroutine that is returned as a result. But a coroutine that middleware drops never gets there.
The check of ``call_next`` costs calls for each message, so only middleware whose code looks suspicious gets it.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, TypeAlias

from streamfw.errors.unawaited import missing_await, refuse_coroutines, unstarted_in
from streamfw.util.bytecode import may_not_await_second_argument
from streamfw.util.functions import name_of

_Call: TypeAlias = Callable[[Any], Awaitable[object]]
_Layer: TypeAlias = Callable[[Any, _Call], Awaitable[object]]


def checking_call_next(layer: _Layer) -> _Layer:
    """Return middleware that raises `TypeError` if `layer` has called ``call_next`` without awaiting it."""
    if not may_not_await_second_argument(layer):
        return layer

    async def checked(message: object, call_next: _Call) -> object:
        calls: list[Any] = []

        def call_and_note(given: object) -> Awaitable[object]:
            call = call_next(given)
            calls.append(call)
            return call

        result = await layer(message, call_and_note)
        if forgotten := _dropped(calls) or [one for one in unstarted_in(calls) if one is result]:
            for one in forgotten:
                one.close()
            raise missing_await(
                f"the middleware {name_of(layer)} called call_next without awaiting it, so the message went no "
                "further: write `return await call_next(message)`",
                layer,
            )
        return result

    return checked


def check_not_dropped(coroutines: list[Any]) -> None:
    """Raise `TypeError` if middleware has dropped one of these `coroutines`, which a handler has returned."""
    if coroutines:
        refuse_coroutines(_dropped(coroutines))


def _dropped(noted: list[Any]) -> list[Coroutine[Any, Any, object]]:
    """Return the coroutines that have not started and never can, because only the list `noted` still refers to them.

    A coroutine that middleware has given to a task, or has stored to await it later, has more references.
    """
    noted.append(object())  # Versions of Python count differently, so this object shows the count of a dropped one.
    *counts, count_if_dropped = map(sys.getrefcount, noted)
    noted.pop()
    return unstarted_in([one for one, count in zip(noted, counts, strict=True) if count == count_if_dropped])

"""Detects a handler that returns work without awaiting it.

Otherwise its message would be acknowledged, although the work never runs.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
from collections.abc import Callable, Coroutine
from functools import lru_cache
from types import AsyncGeneratorType, GeneratorType
from typing import Any, Final

from streamfw.util.functions import function_of, location_of, name_of

from .tracebacks import set_place

logger = logging.getLogger("streamfw.handler")
ACCEPTED: Final[set[type]] = set()
"""The types of values that need no further check. Looking for ``__await__`` costs as much as a worker's step."""
_LAZY: Final = frozenset({GeneratorType, AsyncGeneratorType, map})
"""The types whose objects do their work only while they are iterated."""
_MOST_TYPES: Final = 1000
_NEEDS_PLACE: Final = "_streamfw_needs_place"


def unstarted_in(result: object) -> list[Coroutine[Any, Any, object]]:
    """Return the coroutines that have not started, of `result` itself or of the elements of a list or tuple."""
    parts = result if isinstance(result, list | tuple) else (result,)
    return [one for one in parts if isinstance(one, Coroutine) and not _has_started(one)]


def _has_started(coroutine: Coroutine[Any, Any, object]) -> bool:
    return inspect.iscoroutine(coroutine) and inspect.getcoroutinestate(coroutine) != inspect.CORO_CREATED


def missing_await(text: str, function: Callable[..., Any] | None = None) -> TypeError:
    """Return the error for an ``await`` that `function` lacks. The function has returned, so no traceback shows it.

    Without a function, `blame_for_missing_await` names the handler later.
    """
    error = TypeError(text)
    vars(error)[_NEEDS_PLACE] = True
    if function is not None:
        blame_for_missing_await(error, function)
    return error


def blame_for_missing_await(error: BaseException, function: Callable[..., Any]) -> None:
    """Make `function` the place of `error`, if that is an error of `missing_await` without a place."""
    if vars(error).pop(_NEEDS_PLACE, False):
        code = getattr(inspect.unwrap(function_of(function)), "__code__", None)
        if code is not None:
            set_place(error, code)


def refuse_coroutines(result: object) -> None:
    """Raise `TypeError` if a handler's result is a coroutine, or a list or tuple with coroutines."""
    if coroutines := unstarted_in(result):
        name = getattr(coroutines[0], "__qualname__", type(coroutines[0]).__qualname__)
        for one in coroutines:
            one.close()  # Otherwise Python would report the mistake a second time.
        raise missing_await(
            f"the handler or its middleware returned the coroutine of {name}() without awaiting it, so that call never "
            "ran: put `await` before the call, in an `async def` function"
        )


def warn_of_unused_work(result: object, handler: Callable[..., Any] | None = None) -> None:
    """Warn if the value that `handler` has returned may be work that never runs.

    A task or future runs without being awaited. Any other awaitable gets one warning per type, because it may be a
    plain value too, as the models of some ORMs are.
    """
    kind = type(result)
    if kind in ACCEPTED or isinstance(result, Coroutine):
        return
    if kind in _LAZY:
        if handler is not None and not _was_iterated(result):
            _warn_of_lazy_result(kind.__name__, name_of(handler), location_of(handler))
        return
    if len(ACCEPTED) > _MOST_TYPES:  # a handler may make a class for each result
        ACCEPTED.clear()
    ACCEPTED.add(kind)
    if hasattr(kind, "__await__") and not asyncio.isfuture(result):
        logger.warning(
            "the handler returned a %s.%s, which can be awaited, and streamfw does not await it: if it stands for work "
            "that has not begun, write `return await ..` (logged once)",
            kind.__module__,
            kind.__qualname__,
        )


def _was_iterated(result: object) -> bool:
    """Middleware or a codec may have done that."""
    return inspect.isgenerator(result) and inspect.getgeneratorstate(result) != inspect.GEN_CREATED


@lru_cache(maxsize=256)
def _warn_of_lazy_result(kind: str, handler: str, location: str) -> None:
    logger.warning(
        "%s (%s) returned an object of type %s, which streamfw does not iterate, so any calls that remain in it never "
        "run, and the message is acknowledged: write a `for` loop in the handler, and await each async call (logged "
        "once)",
        handler,
        location,
        kind,
    )

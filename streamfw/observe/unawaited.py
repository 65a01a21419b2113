"""Logs a coroutine that is never awaited: each publish, and whatever a handler calls.

Only Python notices that, when it discards the coroutine. Its own warning does not reach the log, and does not say that
work is lost. So this wraps the function that issues that warning, which costs correct code nothing. That function can
run at any later time, so it cannot fail the handler's message.
"""

from __future__ import annotations

import gc
import logging
import sys
import warnings
from functools import cache
from types import CoroutineType
from typing import Any, Final, Self

from streamfw.contracts.slot import SLOT
from streamfw.util import handler_process

__all__ = ["log_unawaited_calls"]

logger = logging.getLogger("streamfw")
_HOOK: Final = "_warn_unawaited_coroutine"  # CPython looks it up in `warnings` for each coroutine
_METHODS: Final = (
    "publish",
    "publish_many",
    "publish_unique",
    "publish_all",
    "request",
    "forward",
    "cancel",
    "reschedule",
    "fire",
)
_MODULES: Final = ("streamfw.app.application", "streamfw.engine.publishing.publisher", "streamfw.jobs.component")


@cache
def log_unawaited_calls() -> None:
    """Begin to log them in this process, once for each place."""
    if not hasattr(warnings, _HOOK):
        return

    class Hook:
        """Logs, and then lets Python warn. A function would add a frame, which each warning would name as its place."""

        __init__ = staticmethod(getattr(warnings, _HOOK))

        def __new__(cls, coroutine: CoroutineType[Any, Any, Any]) -> Self:
            module = coroutine.cr_frame and coroutine.cr_frame.f_globals.get("__name__")
            subscriber = line = ""
            # The garbage collector interrupts unrelated code. Only the collector marks an object before finalizing it.
            if not gc.is_finalized(coroutine):
                subscriber, line = _subscriber(), _line()
            if module in _MODULES and coroutine.__name__ in _METHODS:
                _log_publish(coroutine.__qualname__, line or subscriber or "at an unknown place")
            elif subscriber:
                _log_call(coroutine.__qualname__, subscriber, line)
            return super().__new__(cls)

    setattr(warnings, _HOOK, Hook)


def _line() -> str:
    """Return the file and line that discard the coroutine. Empty if its handler has returned already."""
    frame = getattr(sys, "_getframe")(1).f_back  # noqa: B009
    if frame is None or frame.f_globals.get("__name__", "streamfw.").startswith(("streamfw.", "asyncio.")):
        return ""
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"


def _subscriber() -> str:
    """Return the subscriber that the calling code runs for. Empty outside of handlers."""
    if (slot := SLOT.get(None)) is not None:
        return slot.subscriber
    work = handler_process.WORK.get()
    return "" if work is None else work[0]


@cache
def _log_call(function: str, subscriber: str, line: str) -> None:
    logger.warning(
        "%s: %s(..) was never awaited, so it never ran. That alone fails no message (%slogged once). Unless "
        "an error or a cancellation came first, an `await` is missing: put it before the call, in an `async def` "
        "handler",
        subscriber,
        function,
        f"at {line}, " if line else "",
    )


@cache
def _log_publish(method: str, place: str) -> None:
    logger.warning(
        "%s: %s(..) was never awaited, so nothing was sent (logged once). Unless an error or a cancellation came "
        "first, an `await` is missing. In `async def`, await the call. A `def` handler "
        'takes a parameter `out: Annotated[SyncPublisher[T], "a name"]` and calls `out.publish(payload)`. Other code '
        "without an event loop uses `SyncApp(app)`",
        place,
        method,
    )

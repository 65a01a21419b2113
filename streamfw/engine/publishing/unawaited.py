"""Logs a publish that is called and never awaited, as in a `def` handler.

Only Python notices that, when it discards the coroutine. Its own warning does not reach the log, and does not say that
a message is lost. So this wraps the function that issues that warning, which costs a correct publish nothing.
"""

from __future__ import annotations

import logging
import sys
import warnings
from functools import cache
from types import CoroutineType
from typing import Any, Final, Self

from streamfw.contracts.slot import SLOT

__all__ = ["log_unawaited_publishes"]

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
def log_unawaited_publishes() -> None:
    """Begin to log them in this process, once for each place."""
    if not hasattr(warnings, _HOOK):
        return

    class Hook:
        """Logs, and then lets Python warn. A function would add a frame, which each warning would name as its place."""

        __init__ = staticmethod(getattr(warnings, _HOOK))

        def __new__(cls, coroutine: CoroutineType[Any, Any, Any]) -> Self:
            module = coroutine.cr_frame and coroutine.cr_frame.f_globals.get("__name__")
            if module in _MODULES and coroutine.__name__ in _METHODS:
                _log(coroutine.__qualname__, _place())
            return super().__new__(cls)

    setattr(warnings, _HOOK, Hook)


def _place() -> str:
    """Return the line that discards the coroutine, or the handler if that has returned already."""
    frame = getattr(sys, "_getframe")(1).f_back  # noqa: B009
    if frame is not None and not frame.f_globals.get("__name__", "").startswith(("streamfw.", "asyncio.")):
        return f"{frame.f_code.co_filename}:{frame.f_lineno}"
    slot = SLOT.get(None)
    return f"the handler of {slot.messages[0].name!r}" if slot is not None and slot.messages else "a handler"


@cache
def _log(method: str, place: str) -> None:
    logger.warning(
        "%s: %s(..) was never awaited, so nothing was sent (logged once). In `async def`, await it. A `def` handler "
        'takes a parameter `out: Annotated[SyncPublisher[T], "a name"]` and calls `out.publish(payload)`. Other code '
        "without an event loop uses `SyncApp(app)`",
        place,
        method,
    )

"""Detects a handler that returns work without awaiting it.

Otherwise its message would be acknowledged, although the work never runs.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Coroutine
from typing import Final

__all__ = ["ACCEPTED", "check_awaited"]

logger = logging.getLogger("streamfw.handler")
ACCEPTED: Final[set[type]] = set()
"""The awaitable types that `check_awaited` has let pass. Callers may skip the check for a result of such a type."""


def check_awaited(result: object) -> None:
    """Raise `TypeError` if a handler's result is a coroutine, or a list or tuple with coroutines.

    A task or future passes, because it runs without being awaited. Any other awaitable passes with one warning per
    type, because it may be a plain value too, as the models of some ORMs are.
    """
    parts = result if isinstance(result, list | tuple) else (result,)
    if coroutines := [one for one in parts if isinstance(one, Coroutine)]:
        name = getattr(coroutines[0], "__qualname__", type(coroutines[0]).__qualname__)
        for one in coroutines:
            one.close()  # Otherwise Python would report the mistake a second time.
        raise TypeError(
            f"the handler or its middleware returned the coroutine of {name}() without awaiting it, so that call never "
            "ran: put `await` before the call, in an `async def` function"
        )
    kind = type(result)
    if not hasattr(kind, "__await__") or kind in ACCEPTED:
        return
    ACCEPTED.add(kind)
    if not asyncio.isfuture(result):
        logger.warning(
            "the handler returned a %s.%s, which can be awaited, and streamfw does not await it: if it stands for work "
            "that has not begun, write `return await ..` (logged once)",
            kind.__module__,
            kind.__qualname__,
        )

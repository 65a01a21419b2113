"""Keeps the contexts of handlers apart, and lets the event loop turn."""

from __future__ import annotations

import sys
import types
from collections.abc import Generator
from contextvars import Context, copy_context

from streamfw.util.contexts import apart

__all__ = ["apart", "clean_context", "one_turn"]


def clean_context() -> Context:
    """Return the context that a worker starts from. The first Decimal operation sets a context variable, so it happens
    before the context is copied."""
    if "decimal" in sys.modules:
        import decimal  # waits if another thread is still importing it

        decimal.getcontext()
    return copy_context()


@types.coroutine
def one_turn() -> Generator[None, None, None]:
    """Let the loop turn once."""
    yield

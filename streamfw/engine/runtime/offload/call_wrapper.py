"""The context manager around each call of a blocking handler, in a thread and in a child process alike."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TypeAlias

CallWrapper: TypeAlias = "Callable[[], AbstractContextManager[None]]"
_wrapper: CallWrapper = nullcontext


def wrap_calls(around: CallWrapper) -> None:
    """Run every blocking handler of this process inside ``around()``. For libraries that keep something per thread,
    such as database connections. A child process gets it by setting the library up again."""
    global _wrapper
    _wrapper = around


def around_call() -> AbstractContextManager[None]:
    """Return the context manager for one call."""
    return _wrapper()

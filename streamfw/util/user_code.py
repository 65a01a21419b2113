"""Finds the line of the user's program that has led to a call."""

from __future__ import annotations

import asyncio
import inspect
import sys
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from types import FrameType
from typing import Final

from .contexts import apart

WAITING_CALLER: Final[ContextVar[FrameType | None]] = ContextVar("streamfw_waiting_caller", default=None)
"""The frame of a thread that waits for this call in an event loop."""
_ORMS: Final = {"sqlalchemy", "sqlmodel", "advanced_alchemy", "flask_sqlalchemy", "django", "django_tasks"}
_BETWEEN: Final = {"asgiref", "anyio", "dishka", "fast_depends", "opentelemetry", "sentry_sdk", "wrapt", "uvloop"}
_DRIVERS: Final = {"aiosqlite", "asyncpg", "psycopg", "asyncmy", "aiomysql"}
_LIBRARIES: Final = frozenset({*_ORMS, *_DRIVERS, *_BETWEEN, *sys.stdlib_module_names, "streamfw", ""})


def user_place(task: asyncio.Task[object] | None = None) -> str | None:
    """Return ``file:line`` of the innermost caller that is no library. If a library has started the calling task or
    thread, return the line at which `task` waits."""
    for frames in (_stack(inspect.currentframe()), _stack(_below_greenlet()), _stack(WAITING_CALLER.get())):
        if (place := _first_of_user(frames)) is not None:
            return place
    return None if task is None else _first_of_user(reversed(list(_awaited_by(task))))


def is_library(module: str) -> bool:
    """Return whether a module belongs to Python, to streamfw, or to a library between streamfw and a program."""
    package = module.partition(".")[0]
    return package in _LIBRARIES or package.startswith("streamfw_")


def _first_of_user(frames: Iterable[FrameType]) -> str | None:
    for frame in frames:
        if not is_library(frame.f_globals.get("__name__", "")):
            return f"{frame.f_code.co_filename}:{frame.f_lineno}"
    return None


def _stack(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield a frame and its callers, without the code that runs the event loop."""
    while frame is not None and frame.f_globals.get("__name__") not in ("asyncio.events", "asyncio.runners"):
        yield frame
        frame = frame.f_back


def _below_greenlet() -> FrameType | None:
    """SQLAlchemy runs the work of an async session in a greenlet, which has a stack of its own."""
    if "greenlet" not in sys.modules:
        return None
    return getattr(sys.modules["greenlet"].getcurrent().parent, "gr_frame", None)


def _awaited_by(task: asyncio.Task[object]) -> Iterator[FrameType]:
    step: object = task.get_coro()
    while (frame := getattr(step, "cr_frame", None) or getattr(step, "gi_frame", None)) is not None:
        yield frame
        if frame.f_code is apart.__code__:
            step = frame.f_locals.get("coroutine")
        else:
            step = getattr(step, "cr_await", None) or getattr(step, "gi_yieldfrom", None)

"""Explains the error of ``ship.delay(1)``, with which other frameworks start a task.

A handler cannot have such methods, not even to raise an error. `functools.wraps` would copy them to the task of
another framework that wraps the same function, where they would hide the real ones. So the remedy is added to Python's
own error, wherever that error passes through streamfw.
"""

from __future__ import annotations

import inspect
from typing import Final

__all__ = ["explain_task_method"]

_METHODS: Final = frozenset(
    {
        "delay",
        "delay_on_commit",
        "apply_async",
        "kiq",
        "defer",
        "defer_async",
        "enqueue",
        "aenqueue",
        "send",
        "send_with_options",
        "publish",
    }
)
_REMEDY: Final = (
    "a handler of streamfw is a plain function, so publish to the name that it subscribes to, as in "
    '`await app.publish("a name", payload)`. Code without an event loop uses `SyncApp(app).publish(..)`'
)


def explain_task_method(error: BaseException | None) -> None:
    """Add the remedy to the text of `error`, if it says that a function lacks a method of tasks."""
    if not isinstance(error, AttributeError) or not isinstance(error.name, str) or error.name not in _METHODS:
        return
    if (inspect.isfunction(error.obj) or inspect.ismethod(error.obj)) and _REMEDY not in str(error):
        error.args = (f"{error}: {_REMEDY}",)

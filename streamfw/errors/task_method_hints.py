"""Adds advice to the errors of `ship.delay(1)` and `publish("orders", id=1)`, which are habits from other frameworks.

In Celery and similar frameworks, such calls start a task. Here they raise a plain `AttributeError` or `TypeError`.

A handler cannot have methods like `delay`, not even to raise a better error. `functools.wraps` would copy them to the
task of another framework that wraps the same function, where they would hide the real methods. So the remedy is added
to Python's own error, wherever that error passes through streamfw.
"""

import inspect
import re
from typing import Final

from streamfw.util.functions import ATTRIBUTE

_TASK_METHODS: Final = frozenset(
    {
        "delay",
        "delay_on_commit",
        "apply_async",
        "kiq",
        "defer",
        "defer_async",
        "enqueue",
        "aenqueue",
        "send_with_options",
    }
)
_COMMON_METHODS: Final = frozenset({"send", "publish"})
"""Many other objects have these, so they are explained only for a function that is marked as a handler."""
_NO_PAYLOAD: Final = re.compile(r"(Sync)?Publisher\.publish\(\) missing 1 required positional argument: 'payload'")
PAYLOAD_HINT: Final = 'the payload is one value, such as Order(id=1) or {"id": 1}, and keywords are options'
_REMEDY: Final = (
    "a handler of streamfw is a plain function, so publish to the queue that it subscribes to, as in "
    "`await app.publish(the_handler, payload)`. Blocking code uses `SyncApp(app, subscribe=False).publish(..)`"
)


def explain_task_method(error: BaseException | None) -> None:
    """Add the remedy to the text of `error`, if it says that a function lacks a method of tasks, or that a
    publish lacks its payload."""
    if type(error) is TypeError and error.args and isinstance(text := error.args[0], str):
        if _NO_PAYLOAD.fullmatch(text):
            error.args = (f"{text}: {PAYLOAD_HINT}",)
        return
    if not isinstance(error, AttributeError) or not isinstance(error.name, str):
        return
    if not inspect.isfunction(error.obj) and not inspect.ismethod(error.obj):
        return
    # `ATTRIBUTE` is the attribute by which a function is marked as a handler.
    is_task_method = error.name in _TASK_METHODS or (error.name in _COMMON_METHODS and hasattr(error.obj, ATTRIBUTE))
    if is_task_method and _REMEDY not in str(error):
        error.args = (f"{error}: {_REMEDY}",)

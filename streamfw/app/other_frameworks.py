"""Answers the use of a method that the applications of FastStream, Celery or Taskiq have, and that `App` lacks."""

from __future__ import annotations

from types import FrameType
from typing import Final

from .wrong_starts import NOT_A_WEB_APP

# Methods that the apps of FastStream, Celery or Taskiq have, and that `App` lacks. A key may have several names.
_REMEDIES_BY_METHOD: Final = {
    "include_router": "give routers to the app, as in App(ship, billing)",
    "on_startup after_startup on_shutdown after_shutdown on_event": (
        "write an `async def` with one `yield` between the start and the end, and give it as App(.., lifespan=..)"
    ),
    "task": 'mark the function with @app.subscriber("a name"), and start it with app.publish("a name", payload)',
    "publisher": 'write @subscriber(.., publishes="a name"), or make a Publisher for App(.., publishers=[..])',
    "consumer handler": 'mark the function with @app.subscriber("a name")',
    "every cron periodic": "mark the function with @every(..) or @cron(..) from streamfw, and give it to App(..)",
    "middleware add_middleware": "give middleware to the app, as in App(.., middleware=[timed])",
    "send send_task enqueue": 'await app.publish("a name", payload), or use SyncApp(app, subscribe=False).publish(..)',
    "publish_batch": 'write await app.publish_many("a name", payloads)',
    "start startup": "write `async with app.running():`, or app.run() as the whole program",
    "connect": "write `async with app.running(subscribe=False):` to publish, or app.run() to run the handlers",
    "stop close shutdown": "the app drains at the end of `async with app.running():`, and app.run() drains on SIGTERM",
}


def raise_missing_attribute(app: object, name: str, caller: FrameType) -> object:
    """Raise the error for an attribute that `app` lacks, with a remedy if there is one.

    `caller` is the frame that reads it.
    """
    # uvicorn reads `__call__` while it loads its application. It would ignore an AttributeError, and then listen.
    if name == "__call__" and caller.f_globals.get("__name__") == "uvicorn.config":
        raise RuntimeError(NOT_A_WEB_APP)
    for names, remedy in _REMEDIES_BY_METHOD.items():
        if name in names.split() and not hasattr(type(app), name):
            raise AttributeError(f"an App has no attribute {name!r}: {remedy}")
    # The ordinary lookup raises Python's own error again, or that of a property which has failed.
    return object.__getattribute__(app, name)

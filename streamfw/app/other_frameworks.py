"""Answers the use of a method that the applications of FastStream, Celery or Taskiq have, and that `App` lacks."""

from __future__ import annotations

from typing import Final, TypeVar

from streamfw.util.refusal import Refusal

__all__ = ["with_remedies"]

C = TypeVar("C", bound=type)

_REMEDIES: Final = {
    "include_router": "give routers to the app, as in App(ship, billing)",
    "on_startup after_startup on_shutdown after_shutdown on_event": (
        "write an `async def` with one `yield` between the start and the end, and give it as App(.., lifespan=..)"
    ),
    "task": 'mark the function with @app.subscriber("a name"), and start it with app.publish("a name", payload)',
    "publisher": 'write @subscriber(.., publishes="a name"), or make a Publisher for App(.., publishers=[..])',
    "send_task": 'write await app.publish("a name", payload), or use SyncApp(app) in code without an event loop',
    "publish_batch": 'write await app.publish_many("a name", payloads)',
    "start startup connect": "write `async with app.running():`, or app.run() as the whole program",
}


def with_remedies(app: C) -> C:
    """Make each of those names raise an `AttributeError` that says what to write instead."""
    for names, remedy in _REMEDIES.items():
        for name in names.split():
            setattr(app, name, Refusal(f"an App has no attribute {name!r}: {remedy}"))
    return app

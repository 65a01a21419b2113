"""Recognises an object that was given in the place of the `App`."""

from __future__ import annotations


def require_app(given: object, taker: str, remedy: str) -> None:
    """Raise `TypeError` if `taker` cannot use `given` as its app. A mock or a proxy of an app passes."""
    if isinstance(given, type):
        raise TypeError(f"{taker}() takes the streamfw App, not the class {given.__name__}: {remedy}")
    if not hasattr(given, "running") and not hasattr(given, "health"):
        raise TypeError(f"{taker}() takes the streamfw App, not {type(given).__name__}: {remedy}")

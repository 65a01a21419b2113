"""Names the store of an app, in options and in errors."""

from __future__ import annotations

from typing import Final

__all__ = ["APP_STORE", "SET_STORE", "store_named"]


class _AppStore(str):
    """Equal to ``"default"``, but not identical to a name that a program has written."""


APP_STORE: Final[str] = _AppStore("default")
"""Stands for the app's `store`, or for the broker ``default`` in an app without one."""
SET_STORE: Final = '; a store supplies that: set store = "db", with a database as [brokers.db]'
"""The end of an error about something that a broker lacks."""


def store_named(given: str, store: str | None) -> str:
    """Return the broker that an option means in an app with this `store`."""
    return (store or "default") if given is APP_STORE else given

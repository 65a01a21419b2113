"""A registry of functions that warn about a built app, for integrations such as Django's, which know more about it."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from streamfw.config.settings import Settings
from streamfw.engine.assembly.built_app import Built

ADVISERS: Final[set[Callable[[Built, Settings], Iterable[str]]]] = set()
"""Each function returns warnings for `App.likely_mistakes`. An integration adds its own."""

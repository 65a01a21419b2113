"""Warnings about a built app that only the framework around it can give."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final

from streamfw.config.settings import Settings
from streamfw.engine.assembly.built import Built

ADVISERS: Final[set[Callable[[Built, Settings], Iterable[str]]]] = set()
"""Each returns warnings for `App.likely_mistakes`. An integration adds its own."""

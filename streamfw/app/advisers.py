"""A registry of functions that warn about likely mistakes in a built app.

An integration such as Django's can detect mistakes that the core does not know about. It adds a function here, and the
app logs that function's warnings when it starts.
"""

from collections.abc import Callable, Iterable
from typing import Final

from streamfw.config.settings import Settings
from streamfw.engine.assembly.built_app import Built

ADVISERS: Final[set[Callable[[Built, Settings], Iterable[str]]]] = set()
"""Each function returns warnings for `App.likely_mistakes`. An integration adds its own."""

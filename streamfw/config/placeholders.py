"""Finds values such as ``${TOKEN}``, which other tools replace by a variable, and which are plain text here.

streamfw does not expand variables in its settings. A user who expects that would get the text ``${TOKEN}`` as a token
or a password, so the app warns of such values.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import Final

import msgspec

from .reading import ENV_PREFIX

_PLACEHOLDER: Final = re.compile(r"\$\{[A-Za-z_][^{}]*\}|(^|:)\$[A-Z_][A-Z0-9_]*($|[@,])")
"""``${NAME}`` anywhere, or ``$NAME`` as a whole value or a whole password."""


def placeholder_warnings(settings: object, *path: str) -> Iterator[str]:
    """Yield a warning for each such value in `settings`, which is a Struct, a mapping or a single value. `path` has the
    keys that lead to `settings`, such as ``"brokers", "default"``.

    No warning quotes its value, which may be a secret.
    """
    if isinstance(settings, msgspec.Struct):
        settings = msgspec.structs.asdict(settings)
    if isinstance(settings, Mapping):
        for name, value in settings.items():
            yield from placeholder_warnings(value, *path, str(name))
    elif isinstance(settings, str) and _PLACEHOLDER.search(settings):
        yield (
            f"{'.'.join(path)} seems to name a variable, but settings are not expanded, so that text itself is used: "
            f"set {ENV_PREFIX}{'__'.join(path).upper()} to the whole value"
        )

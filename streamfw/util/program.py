"""The words that start our command line, for hints. In a Django project, a bare ``streamfw`` finds no settings."""

from __future__ import annotations

import os
import re
from typing import Final

PROGRAM: Final = "_STREAMFW_PROGRAM"
"""The environment variable that ``manage.py streamfw`` sets, also for its worker processes."""


def program() -> str:
    """Return the start of a command, quoted for a shell."""
    return os.environ.get(PROGRAM, "streamfw")


def with_program(text: str) -> str:
    """Let each command in backticks begin with `program`."""
    return re.sub(r"(?<=`)streamfw(?= [a-z])", lambda _: program(), text)

"""The words that start our command line, for hints to the user.

They differ in a Django project, where a bare ``streamfw`` finds no settings.
"""

from __future__ import annotations

import os
import re
from typing import Final

PROGRAM_VARIABLE: Final = "_STREAMFW_PROGRAM"
"""The environment variable that ``manage.py streamfw`` sets, also for its worker processes."""


def program_name() -> str:
    """Return the start of a command, quoted for a shell."""
    return os.environ.get(PROGRAM_VARIABLE, "streamfw")


def with_program_name(text: str) -> str:
    """Replace ``streamfw`` by `program_name` at the start of each command in backticks."""
    return re.sub(r"(?<=`)streamfw(?= [a-z])", lambda _: program_name(), text)

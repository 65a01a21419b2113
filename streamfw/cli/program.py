"""All commands together."""

from __future__ import annotations

from typing import Final

from .commands import make_program

program: Final = make_program()

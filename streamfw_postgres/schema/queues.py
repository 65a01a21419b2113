"""The tables of the queues, and the functions that publish from SQL."""

from __future__ import annotations

from typing import Final

from .migrations import Part

QUEUES: Final = Part.read("queues")

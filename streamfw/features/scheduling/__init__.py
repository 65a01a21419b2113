"""Periodic work: `every` and `cron` mark functions that run at certain times, once over all processes."""

from __future__ import annotations

from .decorators import cron, every
from .schedule import Cron, Every, Missed, Overlap, Schedule

__all__ = ["Cron", "Every", "Missed", "Overlap", "Schedule", "cron", "every"]

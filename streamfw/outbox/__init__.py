"""The transactional outbox: what a handler publishes to another broker becomes a part of its database transaction."""

from __future__ import annotations

from streamfw.deprecated.imports import keep_names

from .outbox import Outbox
from .tracked import Tracked

__all__ = ["Outbox", "Tracked"]

# Keeps the names importable that earlier releases exported from this module.
keep_names(__name__)

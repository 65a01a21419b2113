"""The transactional outbox: what a handler publishes to another broker becomes a part of its database transaction."""

from __future__ import annotations

from .outbox import Outbox
from .tracked import Tracked

__all__ = ["Outbox", "Tracked"]

"""The names under which new messages have reached one subscriber of this process."""

from __future__ import annotations

from typing import Final

_MAX_FIRST_NAMES: Final = 1000  # a routing key may contain an id


class FirstNames(set[str | None]):
    """The names (topics, subjects or routes) under which new messages have reached one subscriber of this process.

    For the sake of release 0.7, a mark also has the name under which its message has returned from a detour. If new
    messages have that name too, two events with one identity would count as one. So that name is left out once it is in
    this set.

    No name is ever removed, because a message must keep the mark with which its transaction has begun.
    """

    def record(self, name: str | None) -> None:
        """Add the name of a message, unless the set is full."""
        if len(self) < _MAX_FIRST_NAMES:
            self.add(name)

"""The names under which new messages have reached one subscriber of this process.

For the sake of 0.7, a mark also has the name under which its message has returned from a detour. If new messages have
that name too, two events with one identity would count as one. So that name is left out once it is known here.

No name is ever forgotten, because a message must keep the mark with which its transaction has begun.
"""

from __future__ import annotations

from typing import Final

_MOST: Final = 1000  # a routing key may contain an id


class FirstNames(set[str | None]):
    """The names that came first, up to a limit."""

    def note(self, name: str | None) -> None:
        """Add the name of a message."""
        if len(self) < _MOST:
            self.add(name)

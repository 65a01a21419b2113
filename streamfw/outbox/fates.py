"""The fate of a row in a relay's batch, and the outcome that follows from it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, TypeAlias

import msgspec

from streamfw.outcome import Outcome, Retry


class Pending(msgspec.Struct, frozen=True, gc=False):
    """A step that the relay has to take before it may acknowledge a row."""


class Send(Pending, frozen=True):
    """This relay publishes the row."""


class Move(Pending, frozen=True):
    """The row is appended to another queue of the store."""

    queue: str


HERE: Final = Send()
Fate: TypeAlias = Pending | Outcome | None
"""A pending step, or the row's result. As from any handler, None acknowledges it."""


def outcomes_after_success(fates: Sequence[Fate]) -> list[Outcome | None]:
    """Acknowledge the rows with a step, because all steps were taken."""
    return [None if isinstance(fate, Pending) else fate for fate in fates]


def outcomes_after_failure(fates: Sequence[Fate]) -> list[Outcome | None]:
    """Retry the rows with a step. The others keep their results, so a published row is not sent again."""
    return [Retry() if isinstance(fate, Pending) else fate for fate in fates]

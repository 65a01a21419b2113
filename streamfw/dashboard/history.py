"""The readings of a day in bounded memory: all of the last ten minutes, and fewer of the older ones. No I/O."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Final, Generic, Protocol, TypeVar

from .watching import SPAN

DAY: Final = 86_400.0
# The age up to which readings stay in each tier, and the seconds that one of them covers there.
_TIERS: Final = ((SPAN, 0.0), (7200.0, 60.0), (DAY, 600.0))


class _Reading(Protocol):
    @property
    def at(self) -> float: ...


R = TypeVar("R", bound=_Reading)


class History(Generic[R]):
    """Iterates from the oldest reading. `merge` makes one of an earlier and a later one, at the time of the later."""

    def __init__(self, merge: Callable[[R, R], R]) -> None:
        self._merge = merge
        self._tiers = [deque[R]() for _ in _TIERS]
        self.recent = self._tiers[0]

    def add(self, reading: R) -> None:
        """Note a reading. The last two stay `recent` at any age, because a trend needs them."""
        arriving = [reading]
        for tier, (age, width) in zip(self._tiers, _TIERS, strict=True):
            for one in arriving:
                same = width and tier and tier[-1].at // width == one.at // width
                tier.append(self._merge(tier.pop(), one) if same else one)
            arriving = []
            while len(tier) > (2 if tier is self.recent else 0) and tier[0].at < reading.at - age:
                arriving.append(tier.popleft())

    def __iter__(self) -> Iterator[R]:
        return chain(*reversed(self._tiers))

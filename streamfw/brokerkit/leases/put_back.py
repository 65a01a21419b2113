"""Moves waiting messages from the process back into the table.

Theory of operation
    In an ordered subscription, a retry waits in the process, with the later messages of its key behind it. They go back
    when the source closes, when their key moves to another process, when they leave no room for other keys, and at once
    if the pause is longer than a lease, which a crash would cut short. The retry keeps its attempt and its time. A
    table stores the pause of a row with a lane so that the claims of all processes pass over its key.

    A claim between taking messages from the pump and storing them would take later ones of their keys. So each claim
    first waits for `store`, and one that is under way gives such rows back.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, Generic, cast

from streamfw.broker import Waiting
from streamfw.outcome import RELEASE

from .rows import Row
from .table import BACK, DEFER, Ending

_AT_ONCE: Final = 2000  # rows per statement


class PutBack(Generic[Row]):
    """The messages that one source has taken from its pump and not stored yet. `write` stores endings."""

    def __init__(self, write: Callable[[Sequence[Ending[Row]]], Awaitable[None]]) -> None:
        self._write = write
        self._endings: list[Ending[Row]] = []
        self._turn = asyncio.Lock()

    def add(self, taken: Iterable[Waiting]) -> None:
        """Note messages that have left the pump. A retry comes before the messages behind it."""
        for one in taken:
            if one.seconds and not one.holds_key:
                one.delivery.lane = None
            self._endings.append(
                Ending(cast("Row", one.delivery), DEFER if one.seconds else BACK, one.seconds, RELEASE)
            )

    async def store(self) -> bool:
        """Store what was taken, and return whether there was any. Raises `BrokerError`, and may then be repeated."""
        if not self._endings:
            return False
        async with self._turn:
            while some := self._endings[:_AT_ONCE]:
                await self._write(some)
                del self._endings[: len(some)]
        return True

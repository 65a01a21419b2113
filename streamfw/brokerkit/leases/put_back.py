"""Requeues messages that wait in the process: moves them back into the table.

In an ordered subscription, a retry waits in the process, with the later messages of its key behind it. They are
requeued in four cases: when the source closes, when their key moves to another process, when they leave no capacity for
other keys, and at once if the retry's delay is longer than a lease, because a crash would cut that delay short. The
retry keeps its attempt and its time. While a row with a *lane* (an ordered key) is delayed in the table, the claims of
all processes skip its key.

Requeueing has two steps. `add` takes the messages from the *pump*, the subscriber's loop, and `store` writes them
later. A claim between the two steps would take later rows of the same keys out of order. So each claim first waits for
`store`, and a claim that is already under way releases such rows.

This module has only the buffer between the two steps. ``source.py`` creates it, and supplies the function that writes
the rows.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Final, Generic, cast

from streamfw.broker import Waiting
from streamfw.outcome import RELEASE

from .rows import Row
from .table import BACK, DEFER, RowUpdate

_MAX_ROWS_PER_STATEMENT: Final = 2000


class RequeueBuffer(Generic[Row]):
    """The messages that one source has taken from its pump and not stored yet. `write` stores their updates."""

    def __init__(self, write: Callable[[Sequence[RowUpdate[Row]]], Awaitable[None]]) -> None:
        self._write = write
        self._updates: list[RowUpdate[Row]] = []
        self._lock = asyncio.Lock()

    def add(self, taken: Iterable[Waiting]) -> None:
        """Record messages that have left the pump. A retry comes before the messages behind it."""
        for waiting in taken:
            if waiting.seconds and not waiting.holds_key:
                waiting.delivery.lane = None  # so that its delay does not block its key
            # Neither action counts an attempt. `DEFER` keeps the remaining delay, and `BACK` makes the row available at
            # once.
            self._updates.append(
                RowUpdate(cast("Row", waiting.delivery), DEFER if waiting.seconds else BACK, waiting.seconds, RELEASE)
            )

    async def store(self) -> bool:
        """Write the added messages to the table, and return whether there were any.

        Raises `BrokerError`, and may then be repeated.
        """
        if not self._updates:
            return False
        async with self._lock:
            while updates := self._updates[:_MAX_ROWS_PER_STATEMENT]:
                await self._write(updates)
                del self._updates[: len(updates)]
        return True

"""After a deadlock, the transactions of a subscriber take turns for a while.

The database ends a deadlock by rolling one transaction back. If that one is repeated at once, it can take its first
lock again before the other has got its second, and so on for ever. One transaction at a time cannot do that.

A transaction first waits for its turn in the process, so that the waiting ones hold no connections. If the database
has a lock for it, the transaction then waits for the other processes and subscribers that take turns. No wait lasts
longer than the turns, however slow a handler is.
"""

import asyncio
import math
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from time import monotonic
from typing import Final

from streamfw.contracts.store.transactions import UnitOfWork

FIRST_SECONDS: Final = 10.0
_MAX_SECONDS: Final = 160.0
_POLL_SECONDS: Final = 0.05


class Turns:
    """The turns of one subscriber. They end `seconds` after its last deadlock."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._end = -math.inf  # monotonic
        self.seconds = FIRST_SECONDS

    def are_taken(self) -> bool:
        """Return whether transactions take turns now."""
        return monotonic() < self._end

    def record_deadlock(self) -> None:
        """Begin the turns, or prolong them.

        They last twice as long if the previous ones have only just ended. Postgres ends about one deadlock a second,
        so among many processes the first would otherwise be back before the last takes turns.
        """
        now = monotonic()
        if now >= self._end + FIRST_SECONDS:
            self.seconds = FIRST_SECONDS
        elif now >= self._end:
            self.seconds = min(2 * self.seconds, _MAX_SECONDS)
        self._end = now + self.seconds

    @asynccontextmanager
    async def turn_in_process(self) -> AsyncGenerator[None]:
        """Run the block while no other of this subscriber runs, unless the turns end first."""
        has_turn = False
        while not has_turn and self.are_taken():
            with suppress(TimeoutError):
                async with asyncio.timeout(self._end - monotonic()):
                    has_turn = await self._lock.acquire()
        try:
            yield
        finally:
            if has_turn:
                self._lock.release()

    async def wait_in_database(self, unit: UnitOfWork) -> None:
        """Wait until the open transaction `unit` has the database's turn, or the turns end."""
        while self.are_taken() and not await unit._try_turn():  # noqa: ASYNC110 - a lock wait could meet a timeout
            await asyncio.sleep(_POLL_SECONDS)

"""Returns the rows of claims whose answer was lost.

Theory of operation
    The server may have carried out such a claim. Its rows then have a lease and have used an attempt, although no
    handler has seen them. So the source looks for them and gives them back, before its next claim: with an order, later
    rows would otherwise overtake them or wait for their lease.

    A look that finds nothing proves nothing, because the claim may still be on its way or wait for its commit. So looks
    are repeated after growing pauses, and for the last time shortly before the lease ends. They have their own task,
    because a source that has failed may pause for longer than that.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from logging import Logger
from typing import Final, Protocol, runtime_checkable

from streamfw.contracts.supervisor import DONE, Pause, Supervisor
from streamfw.errors import BrokerClosed, BrokerError

from .rows import Claim, Row
from .term import RENEW_AFTER, retry_pause

_MOST: Final = 16  # claims. Each has had a look before the next one was sent


def is_ending(claim: Claim, term: float) -> bool:
    """Return whether it is time for the last look. Any owner that reaches the server has renewed its rows by then."""
    return time.monotonic() >= claim.until - RENEW_AFTER * term


@runtime_checkable
class FindsUnseen(Protocol[Row]):
    """A table whose claims write leases."""

    async def unseen(self, claim: Claim) -> list[Row]:
        """Return the rows that a claim without an answer has leased, complete enough to give them back."""


class Unanswered:
    """The claims of one source that had no answer. `give_back` returns the rows of one, and whether there were any.

    A claim and a look must not overlap, so each holds `turn`.
    """

    def __init__(self, give_back: Callable[[Claim], Awaitable[bool]], term: float, log: Logger) -> None:
        self._give_back = give_back
        self._term = term
        self._log = log
        self.due: dict[Claim, float] = {}
        """When to look for each, by the monotonic clock."""
        self._pauses: dict[Claim, float] = {}
        self.turn = asyncio.Lock()
        self.tasks = Supervisor()
        """A source replaces it with its own."""

    def note(self, claim: Claim) -> None:
        """Note that the answer to a claim was lost."""
        self.due[claim] = 0.0
        self._pauses[claim] = retry_pause(self._term)
        self._forget(list(self.due)[:-_MOST])
        pause = retry_pause(self._term)
        self.tasks.repeat("looking for unanswered claims", self._look_in_turn, pause, first=pause, retry=pause)

    def _forget(self, claims: Sequence[Claim]) -> None:
        for claim in claims:
            self.due.pop(claim, None)
            self._pauses.pop(claim, None)

    async def look(self) -> None:
        """Look for the claims that are due. Raises a transient `BrokerError`, and they stay due."""
        for claim in [claim for claim, due in self.due.items() if due <= time.monotonic()]:
            is_last = bool(self.due.get(claim)) and is_ending(claim, self._term)
            try:
                is_last = await self._give_back(claim) or is_last
            except BrokerError as error:
                if error.transient or isinstance(error, BrokerClosed):
                    raise
                self._log.warning("the messages of a claim whose answer was lost wait for their lease: %s", error)
                is_last = True
            if is_last:
                self._forget([claim])
            elif claim in self.due:
                self._look_later(claim)

    def _look_later(self, claim: Claim) -> None:
        due = time.monotonic() + self._pauses[claim]
        self._pauses[claim] *= 4
        if not is_ending(claim, self._term):
            due = min(due, claim.until - RENEW_AFTER * self._term)
        self.due[claim] = due

    async def _look_in_turn(self) -> Pause:
        async with self.turn:
            await self.look()
        return None if self.due else DONE

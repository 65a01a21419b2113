"""The results of publishes, and `Receipts`, in which a caller waits for them."""

import asyncio
from typing import Final

import msgspec

from streamfw_rabbit.errors import CloseReason


class Returned(msgspec.Struct, frozen=True):
    """The result of a mandatory publish that no queue accepted (`code` 312, ``NO_ROUTE``).

    The message is not stored.
    """

    code: int
    text: str


class Nacked(msgspec.Struct, frozen=True):
    """The result of a publish that the server rejected, for example because a queue is full or has lost its leader."""


class Unconfirmed(msgspec.Struct, frozen=True):
    """The state of a publish to which the server has not replied yet. The message may be stored."""


NACKED: Final = Nacked()
OPEN: Final = Unconfirmed()  # the result of a publish until its reply arrives

type PublishResult = Returned | Nacked | CloseReason | Unconfirmed | None
"""The result of a publish.

None: confirmed and stored. `CloseReason`: the channel ended, and the message may be stored.
"""


class Receipts:
    """Collects the server's replies (publisher confirms) to a group of publishes, so that one caller can wait for all
    of them.

    The caller creates the receipts with one slot per message, and passes them to `Channel.publish` with the message's
    index. Each slot of `results` is `OPEN` until it gets a `PublishResult`. Only the first result for an index counts.
    The group is complete when every index has a result. It uses one future per group, not per message.

    Callers that create many receipts can pass the running `loop`, which saves a call.
    """

    __slots__ = ("_loop", "_waiter", "pending_count", "results")

    def __init__(self, count: int = 1, loop: asyncio.AbstractEventLoop | None = None) -> None:
        self._loop = loop
        self.results: list[PublishResult] = [OPEN] * count
        self.pending_count = count
        """How many indexes have no result yet."""
        self._waiter: asyncio.Future[None] | None = None

    def set_result(self, index: int, result: PublishResult) -> None:
        """Set the result for an index. Messages that were never sent get the error that prevented it."""
        if self.results[index] is not OPEN:
            return
        self.results[index] = result
        self.pending_count -= 1
        if not self.pending_count and self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def abandon(self, reason: str = "its caller has given up") -> None:
        """Give every open index a result, because the caller no longer waits.

        `Channel.forget_abandoned` can then drop these publishes.
        """
        for index, result in enumerate(self.results):
            if result is OPEN:
                self.set_result(index, CloseReason("local", 0, reason))

    async def wait(self) -> list[PublishResult]:
        """Wait for all results.

        Only one task may wait at a time. After a cancellation or timeout the existing results stay, and waiting again
        is possible.
        """
        while self.pending_count:
            await self.new_waiter()
        return self.results

    def new_waiter(self) -> asyncio.Future[None]:
        """Return a future that resolves when all results are there. Only the last returned future counts."""
        waiter = (self._loop or asyncio.get_running_loop()).create_future()
        self._waiter = waiter
        return waiter

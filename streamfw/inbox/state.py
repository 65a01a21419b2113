"""What the subscribers of one inbox share while the app runs."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from typing import TypeVar

from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.slot import untimed
from streamfw.contracts.store.marks import Marks
from streamfw.errors import BrokerError, BrokerRefused

from .locks import IdLocks

T = TypeVar("T")


class InboxState:
    """The marks of an inbox, its locks, and the health of its store.

    - `owner`, `term`: the name of this process in a claim, and the seconds after which a claim expires.
    - `replaced`: the refusal which says that a newer process has the owner's name. `ending` is then set.
    """

    retry_after = 1.0
    """Seconds until the next try, if a message is locked or the store is away."""
    marks: Marks
    term: float
    trouble: Trouble

    def __init__(self, owner: str | None, lease: float) -> None:
        self.owner = f"{os.getpid()}-{os.urandom(6).hex()}" + (f"/{owner}" if owner else "")
        self.lease = lease
        self.locks = IdLocks()
        self.duplicates = 0
        self.replaced: BrokerRefused | None = None
        self.ending = asyncio.Event()

    async def watched(self, answer: Awaitable[T]) -> T:
        """Return what the store answers, and note for `health` whether it did."""
        try:
            result = await answer
        except BrokerError as error:
            if error.transient:
                self.trouble.failed(error)
            raise
        self.trouble.worked()
        return result

    async def written(self, write: Callable[[], Awaitable[object]]) -> None:
        """Write marks of handled messages. While the store is away, try again, or they would be handled again."""
        while True:
            try:
                with untimed():
                    await self.watched(write())
                return
            except BrokerError as error:
                if not error.transient:
                    raise
                with untimed():
                    await asyncio.sleep(self.retry_after)

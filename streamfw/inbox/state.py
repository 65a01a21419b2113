"""The state that the subscribers of one inbox share while the app runs."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable
from typing import TypeVar

from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.store.marks import Marks
from streamfw.contracts.worker_state import untimed
from streamfw.errors import BrokerError, BrokerRefused

from .locks import IdLocks

ResultT = TypeVar("ResultT")


class InboxState:
    """The marks of an inbox, its locks, and the health of its store."""

    retry_after = 1.0
    """Seconds until the next try, if a message is locked or the store is unreachable."""
    marks: Marks
    claim_seconds: float  # after which a claim expires unless it is renewed
    trouble: Trouble

    def __init__(self, owner: str | None, lease: float) -> None:
        # The name of this process in a claim.
        self.owner = f"{os.getpid()}-{os.urandom(6).hex()}" + (f"/{owner}" if owner else "")
        self.lease = lease  # the inbox's option, from which `claim_seconds` is derived
        self.locks = IdLocks()
        self.duplicates = 0  # the number of skipped messages
        # The refusal which says that a newer process has the owner's name.
        self.replaced_error: BrokerRefused | None = None
        self.stopping = asyncio.Event()  # set at a stop, and with `replaced_error`

    async def await_store(self, request: Awaitable[ResultT]) -> ResultT:
        """Await a request to the store, and record for `health` whether the store was reachable."""
        try:
            result = await request
        except BrokerError as error:
            if error.transient:
                self.trouble.failed(error)
            raise
        self.trouble.worked()
        return result

    async def write_with_retries(self, write: Callable[[], Awaitable[object]]) -> None:
        """Write marks of handled messages. Retry while the store is unreachable, or they would be handled again."""
        while True:
            try:
                with untimed():
                    await self.await_store(write())
                return
            except BrokerError as error:
                if not error.transient:
                    raise
                with untimed():
                    await asyncio.sleep(self.retry_after)

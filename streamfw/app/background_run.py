"""A run that a `SyncApp` has started only because of a call. It gives way to a start that the program asks for."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager

from streamfw.contracts.worker_state import CURRENT_WORKER


class BackgroundRun:
    """The handover from such a run to another.

    - `end`: drains the run, and blocks until it has ended. None if there is no such run.
    - `is_giving_way`: another run is about to begin, so a call must wait for it instead of starting the app again.
    """

    end: Callable[[], None] | None = None
    is_giving_way = False

    @asynccontextmanager
    async def ended(self) -> AsyncGenerator[None]:
        """End the run, if there is one. No call starts the app within the context."""
        end = self.end
        if end is None or CURRENT_WORKER.get(None) is not None:  # A handler would wait for its own end.
            yield
            return
        self.is_giving_way = True
        try:
            await asyncio.to_thread(end)
            yield
        finally:
            self.is_giving_way = False

"""A run that a `SyncApp` has started only because of a call. It gives way to a start that the program asks for."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import asynccontextmanager

from streamfw.contracts.worker_state import CURRENT_WORKER


class BackgroundRun:
    """The handover from such a run to another.

    - `end`: drains the run, and blocks until it has ended. None if there is no such run.
    - `loop`: the event loop of that run.
    - `is_giving_way`: another run is about to begin, so a call must wait for it instead of starting the app again.
    """

    end: Callable[[], None] | None = None
    loop: asyncio.AbstractEventLoop | None = None
    is_giving_way = False

    def end_now(self) -> None:
        """End the run, if there is one, so that the app can be set up for another."""
        if self.end is not None and CURRENT_WORKER.get(None) is None:
            self.end()

    @asynccontextmanager
    async def ended(self) -> AsyncGenerator[None]:
        """End the run, if there is one. No call starts the app within the context."""
        end = self.end
        # The run itself, and any of its handlers, would wait for its own end.
        if end is None or self.loop is asyncio.get_running_loop() or CURRENT_WORKER.get(None) is not None:
            yield
            return
        self.is_giving_way = True
        try:
            await asyncio.to_thread(end)
            yield
        finally:
            self.is_giving_way = False

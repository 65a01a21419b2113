"""A call in the event loop that any thread may request at any rate."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress


class LoopCall:
    """Merges the requests that come before the function has run.

    Each ``call_soon_threadsafe`` writes to a pipe, and asyncio reads that pipe until it is empty. So threads that call
    it without a pause can keep the loop from all other work.
    """

    def __init__(self, function: Callable[[], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._function = function
        self._is_pending = False

    def request(self) -> None:
        """Call the function soon, unless the loop is closed. Thread-safe."""
        if self._is_pending:
            return
        self._is_pending = True
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(self._run)

    def _run(self) -> None:
        self._is_pending = False
        self._function()

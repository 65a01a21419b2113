"""Keeps an async context open in a task of its own.

A task group of anyio, or a context variable, must be left in the task that has entered it. But a fixture or a test app
may end a run from another task than the one that has begun it.
"""

import asyncio
from contextlib import AbstractAsyncContextManager

from .cancellation import wait_despite_cancellation


class ContextTask:
    """Begins to enter `context` at once. Call `entered`, and later `leave`."""

    def __init__(self, context: AbstractAsyncContextManager[object], name: str) -> None:
        self._entered = asyncio.get_running_loop().create_future()
        self._must_leave = asyncio.Event()
        self.task = asyncio.create_task(self._keep_open(context), name=name)

    async def _keep_open(self, context: AbstractAsyncContextManager[object]) -> None:
        async with context:
            self._entered.set_result(None)
            await self._must_leave.wait()

    async def entered(self) -> None:
        """Wait until the context is entered, or raise its error."""
        try:
            await asyncio.wait({self.task, self._entered}, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            self.task.cancel()
            await self.leave()
            raise
        if self.task.done():
            self.task.result()

    async def leave(self) -> BaseException | None:
        """Leave the context, and return the error with which it has ended."""
        self._must_leave.set()
        # If the caller is cancelled meanwhile, cancel the task, wait for its end all the same, and only then raise.
        if cancellation := await wait_despite_cancellation(self.task, self.task.cancel):
            raise cancellation
        return None if self.task.cancelled() else self.task.exception()

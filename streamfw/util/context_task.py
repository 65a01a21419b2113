"""Keeps an async context open in a task of its own.

A task group of anyio, or a context variable, must be left in the task that has entered it. But a fixture or a test app
may end a run from another task than the one that has begun it.
"""

import asyncio
from contextlib import AbstractAsyncContextManager

from .cancellation import wait_despite_cancellation


class ContextTask:
    """Begins to enter `context` at once. Call `entered`, and later `leave`.

    `error` is what the context has raised, once `task` is done.
    """

    def __init__(self, context: AbstractAsyncContextManager[object], name: str) -> None:
        self._entered = asyncio.get_running_loop().create_future()
        self._must_leave = asyncio.Event()
        self._error_of_body: BaseException | None = None
        self.error: BaseException | None = None
        self.task = asyncio.create_task(self._keep_open(context), name=name)

    async def _keep_open(self, context: AbstractAsyncContextManager[object]) -> None:
        try:
            async with context:
                self._entered.set_result(None)
                await self._must_leave.wait()
                if self._error_of_body is not None:
                    raise self._error_of_body
        except asyncio.CancelledError:
            raise
        except BaseException as error:  # `SystemExit` too, with which a task would end the event loop
            self.error = error

    async def entered(self) -> None:
        """Wait until the context is entered, or raise its error."""
        try:
            await asyncio.wait({self.task, self._entered}, return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            self.task.cancel()
            await self.leave()
            raise
        if self.task.done():
            raise self.error or asyncio.CancelledError

    async def leave(self, error_of_body: BaseException | None = None) -> None:
        """Leave the context, as the body of an ``async with`` would with this error or without one."""
        self._error_of_body = error_of_body
        self._must_leave.set()
        # If the caller is cancelled meanwhile, cancel the task, wait for its end all the same, and only then raise.
        if cancellation := await wait_despite_cancellation(self.task, self.task.cancel):
            raise cancellation

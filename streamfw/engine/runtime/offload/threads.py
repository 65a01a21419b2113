"""Runs handlers in threads.

Theory of operation
    The threads come from anyio. There is a limit for the whole app. A thread cannot be cancelled. If its worker is
    cancelled, it waits for the thread, and the lease of the delivery is renewed until then. Afterwards the message has
    the outcome of the cancellation. So after a timeout the message has failed, even if the handler returned later.
    After a drain or a handover, a handler that ends well has succeeded, because repeating its work helps nobody.

    A cancellation may come before the thread has begun. Both sides take the job's lock, and the first one decides. The
    lock is never released.
"""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
import threading
from collections.abc import Awaitable, Callable
from typing import Any

from anyio import CancelScope

from streamfw.brokerkit.store.host import HOST
from streamfw.contracts.slot import CANCELLED, DRAIN, HANDOVER, SLOT, Slot

from .around import Around, around_call, wrap_calls
from .kept_threads import KeptThread, KeptThreads
from .task_calls import TASK_CALLS
from .thread_call import ThreadCall

__all__ = ["Threads", "wrap_calls"]

logger = logging.getLogger("streamfw")
MOST_IDS = 5  # ids of a batch in a log record


class Threads:
    """Runs functions in threads of anyio, at most `limit` at a time. Or in the thread of a blocking test."""

    def __init__(self, limit: int, outliving: dict[Slot, ThreadCall] | None = None) -> None:
        self._limit = limit
        self._host = HOST.get()
        self._outliving = {} if outliving is None else outliving
        self._limited: KeptThreads
        self._unlimited: KeptThreads

    def open(self) -> None:
        """Call it in the event loop that uses the threads."""
        self._limited = KeptThreads(self._limit)
        self._unlimited = KeptThreads(math.inf)

    async def close(self) -> None:
        """Call it when the workers have ended."""
        await self._limited.close()
        await self._unlimited.close()

    async def call(
        self,
        where: str,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        limited: bool = True,
    ) -> Any:
        """Return or raise what `function` does, in a thread with a copy of this context."""
        slot = SLOT.get(None)
        if slot is not None:
            slot.wait()
            slot.share_turn()
        source: KeptThread | asyncio.Task[None]
        driver: asyncio.Future[None]  # apart from this task, because the thread continues when this task is cancelled
        end: Awaitable[object]
        if self._host is None:
            job = _Job(function, args, kwargs, slot, around_call)
            source = (self._limited if limited else self._unlimited).start(job.run)
            driver = source.ended
            end = source.waiter()
        else:
            job = _Job(function, args, kwargs, slot, self._host.around_handler)
            driver = asyncio.get_running_loop().create_task(self._host.run_handler(job.run))
            source = driver
            end = asyncio.wait((driver,))
        try:
            await end
        except asyncio.CancelledError as cancelled:
            if job.call_off():
                source.cancel()
                raise
            has_failed = DRAIN not in cancelled.args and HANDOVER not in cancelled.args
            if has_failed:
                self._tell(where, slot, cancelled)
            if slot is not None:
                self._outliving[slot] = job
            await _outlive(driver, job)
            if slot is not None:
                self._outliving.pop(slot, None)
            if has_failed or job.left:
                raise
        if driver.cancelled() and not job.call_off():  # cancelled with all tasks of the loop
            await _outlive(driver, job)
        if not job.ended:
            driver.result()  # raises if no thread could be started
        return job.result(where)

    @staticmethod
    def _tell(where: str, slot: Slot | None, cancellation: asyncio.CancelledError) -> None:
        task = None if slot is None else TASK_CALLS.get(slot)
        if task is not None and task.in_child:
            return
        why = ""
        if CANCELLED in cancellation.args:
            why = " with its job"
        elif slot is not None and slot.expired:
            why = " by its timeout"
        logger.warning(
            "%s: message %s was cancelled%s, but its thread cannot be stopped, so the worker waits for that thread",
            where,
            slot.shown_ids(MOST_IDS) if slot is not None else "",
            why,
            extra={"subscriber": where, "message_ids": slot.message_ids if slot is not None else []},
        )


async def _outlive(driver: asyncio.Future[None], job: _Job) -> None:
    """Wait until the thread has ended, even if cancelled several times."""
    with CancelScope(shield=True):  # protects from anyio's scopes, which cancel again at every turn of the loop
        while not (job.ended or job.left):
            try:
                if driver.done():  # the loop goes down, so nothing will report the end
                    await asyncio.sleep(0.05)
                else:
                    await asyncio.wait((driver,))
            except asyncio.CancelledError:
                pass


class _Job:
    """One call in a thread."""

    __slots__ = (
        "_args",
        "_around",
        "_error",
        "_function",
        "_kwargs",
        "_result",
        "_slot",
        "_turn",
        "ended",
        "left",
        "thread",
    )

    def __init__(
        self,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        slot: Slot | None,
        around: Around,
    ) -> None:
        self._function = function
        self._args = args
        self._kwargs = kwargs
        self._slot = slot
        self._around = around
        self._turn = threading.Lock()  # taken by the thread when it begins, or by the cancellation
        self._result: Any = None
        self._error: BaseException | None = None
        self.ended = False
        self.left = False
        self.thread = 0

    def call_off(self) -> bool:
        """Return True if the call has not begun and never will."""
        return self._turn.acquire(blocking=False)

    def run(self) -> None:
        """Runs in the thread."""
        if not self._turn.acquire(blocking=False):
            return
        slot = self._slot
        self.thread = threading.get_ident()
        if slot is not None:
            slot.begin(in_thread=True)
        try:
            if slot is not None and slot.deadline:
                slot.end_waiting()
            with self._around():
                self._result = self._function(*self._args, **self._kwargs)
        except BaseException as error:  # raised again in the loop
            self._error = error
        finally:
            if slot is not None:
                slot.end_thread()
            self.ended = True

    def result(self, where: str) -> Any:
        """Return or raise the function's result. Call it once."""
        error = self._error
        result = self._result
        self._error = None
        self._result = None
        try:
            if error is not None:
                raise error
            if inspect.iscoroutine(result):
                result.close()
                raise TypeError(f"{where} is a `def` function that returned a coroutine: make it `async def`")
            return result
        finally:
            error = None  # its traceback refers to this frame

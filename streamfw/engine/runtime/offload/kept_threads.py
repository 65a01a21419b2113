"""Keeps a thread of anyio for the next call, because asking anyio for a thread costs more than a short handler.

Theory of operation
    One `run_sync` of anyio serves calls until none has come for `_LINGER`. It has its place in the limit all that time,
    so a thread is only kept while the limit has a free place, which shows that no call waits for one.

    A call may come just as the thread gives up. Both sides take the thread's gate, and the first one decides. If the
    thread has won, the call waits until anyio has that thread back. So one worker needs only one thread, and only one
    of the connections that libraries keep per thread.
"""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context, copy_context
from functools import partial
from queue import Empty, SimpleQueue
from typing import Final, TypeAlias

from anyio import CapacityLimiter
from anyio.to_thread import run_sync

_LINGER: Final = 0.05  # seconds
_Work: TypeAlias = Callable[[], None]


class KeptThreads:
    """The threads of one run of an app, at most `limit` at a time. Create it in the event loop."""

    def __init__(self, limit: float) -> None:
        self.limiter = CapacityLimiter(limit)
        self.idle: list[KeptThread] = []
        self.all: set[KeptThread] = set()

    def start(self, work: _Work) -> KeptThread:
        """Let a thread call `work`, which must not raise, with a copy of this context."""
        context = copy_context()
        if (sniffio := sys.modules.get("sniffio")) is not None:  # as anyio does: no async library runs in the thread
            context.run(sniffio.current_async_library_cvar.set, None)
        in_context = partial(context.run, work)
        last = self.idle.pop() if self.idle else None
        if last is not None and last.take(in_context):
            return last
        return KeptThread(self, in_context, last)

    async def close(self) -> None:
        """Give the threads without a call back to anyio."""
        self.idle.clear()
        unused = [thread for thread in self.all if thread.ended.done()]
        for thread in unused:
            thread.dismiss()
        if unused:
            await asyncio.wait([thread.driver for thread in unused])


class KeptThread:
    """One thread. `ended` is the future of its latest call. It fails if no thread can be started, and is cancelled with
    the task `driver`, although the call may go on."""

    def __init__(self, threads: KeptThreads, work: _Work, after: KeptThread | None) -> None:
        self._threads = threads
        self._loop = asyncio.get_running_loop()
        self._calls = SimpleQueue[_Work | None]()
        self._gate = threading.Lock()  # free only while the thread waits for a call
        self._gate.acquire()
        self._calls.put(work)
        self._is_abandoned = False
        self._waiter: asyncio.Future[None] | None = None
        self.ended: asyncio.Future[None] = self._loop.create_future()
        self.driver: asyncio.Task[None] = self._loop.create_task(self._drive(after), context=Context())
        self.driver.add_done_callback(self._on_return, context=Context())
        threads.all.add(self)

    def take(self, work: _Work) -> bool:
        """Begin another call. Return False if the thread has given up."""
        if not self._gate.acquire(blocking=False):
            return False
        self.ended = self._loop.create_future()
        self._calls.put(work)
        return True

    def waiter(self) -> asyncio.Future[None]:
        """Return a future that is done with `ended`, and may be cancelled. Call it in the turn that began the call.
        `asyncio.wait` would take one more turn of the loop."""
        self._waiter = self._loop.create_future()
        return self._waiter

    def _wake(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    def dismiss(self) -> None:
        """Let the thread give up now, if it waits for a call."""
        if self._gate.acquire(blocking=False):
            self._calls.put(None)

    def cancel(self) -> None:
        """Stop waiting for a thread. The latest call must be one that does nothing any more."""
        if not self.ended.done():
            self._is_abandoned = True
            self.driver.cancel()

    async def _drive(self, after: KeptThread | None) -> None:
        if after is not None:
            await asyncio.wait((after.driver,))
        # Without this option, anyio 4.17 ignores a cancellation until the call ends, and so the loop could not end.
        await run_sync(self._serve, abandon_on_cancel=True, limiter=self._threads.limiter)

    def _serve(self) -> None:
        """Runs in the thread."""
        while (work := self._next()) is not None:
            work()
            del work  # an idle subscriber keeps no body in memory
            self._gate.release()
            with suppress(RuntimeError):  # the loop is closed
                self._loop.call_soon_threadsafe(self._on_end, self.ended)

    def _next(self) -> _Work | None:
        try:
            return self._calls.get(timeout=_LINGER)
        except Empty:
            return None if self._gate.acquire(blocking=False) else self._calls.get()

    def _on_end(self, ended: asyncio.Future[None]) -> None:
        if not ended.done():
            ended.set_result(None)
            self._wake()
        if self._is_abandoned or self.driver.done() or not self._threads.limiter.available_tokens:
            self.dismiss()
        else:
            self._threads.idle.append(self)

    def _on_return(self, driver: asyncio.Task[None]) -> None:
        self._threads.all.discard(self)
        if self in self._threads.idle:
            self._threads.idle.remove(self)
        self.dismiss()
        error = None if driver.cancelled() else driver.exception()
        if error is not None and not self.ended.done():
            self.ended.set_exception(error)
        else:
            self.ended.cancel()
        self._wake()

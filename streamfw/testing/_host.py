"""The thread of a blocking test, which makes the blocking calls of an app whose event loop runs in another thread.

Theory of operation
    The loop queues calls. The test's thread makes them whenever it waits for the loop, so that nothing can wait for it
    in vain. But the call of a handler stays in the queue unless the test waits for handlers: in `settle`, in `advance`,
    or for a reply or a job's result. A handler may wait for those too. Then other handlers run inside its call.

    Handlers share one database connection. So a transaction *holds* the thread from its beginning to its end, and only
    the calls of its own worker are made meanwhile. Savepoints nest: a handler that waits lets other transactions begin,
    and goes on when those have ended.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import AsyncGenerator, Callable, Generator
from concurrent.futures import Future
from contextlib import asynccontextmanager, contextmanager
from contextvars import copy_context
from functools import partial
from typing import Any, NamedTuple, ParamSpec, TypeVar

from streamfw.contracts.slot import SLOT, Slot
from streamfw.contracts.store.sql import until_ended

from ._libraries import as_worker_thread

P = ParamSpec("P")
T = TypeVar("T")


class _Call:
    """A call with the context of its caller. `begins`: it begins a handler or its transaction."""

    def __init__(self, function: Callable[[], object], begins: bool) -> None:
        self.function = function
        self.begins = begins
        self.slot = SLOT.get(None)
        self.context = copy_context()
        self.future: Future[object] = Future()


class _Wait(NamedTuple):
    """A wait of the test's thread. `handlers`: they may begin. `outside`: the number of holders that it suspends."""

    until: Future[Any]
    handlers: bool
    outside: int


async def until_made(call: Future[T]) -> T:
    """Return the result of a queued call. A cancellation is raised when the call has ended, as in `in_thread`."""
    return await until_ended(asyncio.wrap_future(call))


class ThreadOfTest:
    """The calls that wait for the test's thread."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._calls: list[_Call] = []
        self._holders: list[Slot] = []
        self._waits: list[_Wait] = []
        self._has_ended_call = False
        self._running = 0  # calls on the thread's stack
        self._watchers: list[asyncio.Future[None]] = []

    # -- in the test's thread

    def attach(self, loop: asyncio.AbstractEventLoop) -> None:
        """Let the calling thread work for the app in `loop`."""
        self._loop = loop
        self._thread = threading.current_thread()

    @property
    def is_current(self) -> bool:
        return threading.current_thread() is self._thread

    @property
    def in_call(self) -> bool:
        return self._running > 0

    def serve(self, until: Future[T], handlers: bool) -> None:
        """Make calls until this future is done. `handlers`: also those that begin a handler."""
        until.add_done_callback(lambda _: self._notify())
        with self._waiting(until, handlers):
            while (call := self._next()) is not None:
                try:
                    self._make(call)
                finally:
                    with self._changed:
                        self._running -= 1
                        self._has_ended_call = True
                    self._tell_watchers()

    @contextmanager
    def _waiting(self, until: Future[Any], handlers: bool) -> Generator[None, None, None]:
        with self._changed:
            outside = 0
            if self._running:
                outside = len(self._holders) if handlers else self._waits[-1].outside
            self._waits.append(_Wait(until, handlers, outside))
        if handlers:
            self._tell_watchers()
        try:
            yield
        finally:
            with self._changed:
                self._waits.pop()

    def _next(self) -> _Call | None:
        with self._changed:
            while not self._wait_is_over():
                if (call := self._first()) is not None:
                    self._calls.remove(call)
                    self._running += 1
                    return call
                self._changed.wait()
        return None

    def _wait_is_over(self) -> bool:
        wait = self._waits[-1]
        has_inner_transaction = self._running and wait.handlers and len(self._holders) > wait.outside
        return wait.until.done() and not has_inner_transaction

    def _first(self) -> _Call | None:
        """Return the first call that may be made now."""
        wait = self._waits[-1]
        is_held = len(self._holders) > wait.outside
        for call in self._calls:
            is_shut_out = is_held and call.slot is not None and call.slot is not self._holders[-1]
            if not is_shut_out and (wait.handlers or not call.begins):
                return call
        return None

    def _make(self, call: _Call) -> None:
        if not call.future.set_running_or_notify_cancel():
            return
        try:
            with as_worker_thread(self._loop):
                result = call.context.run(call.function)
        except BaseException as error:
            call.future.set_exception(error)
        else:
            call.future.set_result(result)

    def _tell_watchers(self) -> None:
        def wake() -> None:
            while self._watchers:
                if not (watcher := self._watchers.pop()).done():
                    watcher.set_result(None)

        self._loop.call_soon_threadsafe(wake)

    # -- in the loop

    def submit(self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        """Queue a call that begins no handler."""
        return self._queue(partial(fn, *args, **kwargs), begins=False)

    def begin(self, function: Callable[[], T]) -> asyncio.Future[T]:
        """Queue a call that begins a handler. A cancellation calls it off, unless it is being made."""
        return asyncio.wrap_future(self._queue(function, begins=True))

    def _queue(self, function: Callable[[], T], begins: bool) -> Future[T]:
        call = _Call(function, begins)
        with self._changed:
            self._calls.append(call)
            self._changed.notify()
        return call.future  # type: ignore[return-value]  # it gets the result of `function`

    @asynccontextmanager
    async def held(self) -> AsyncGenerator[None, None]:
        """Keep the calls of other workers out, if the caller is a worker."""
        slot = SLOT.get(None)
        is_wanted = True
        is_held = False
        if slot is None or slot in self._holders:
            yield
            return

        def hold() -> None:
            nonlocal is_held
            with self._changed:
                if is_wanted:
                    is_held = True
                    self._holders.append(slot)

        slot.wait()
        try:
            await self.begin(hold)
            slot.begin(in_thread=False)
            yield
        finally:
            with self._changed:
                is_wanted = False
                if is_held:
                    self._holders.remove(slot)
                    self._changed.notify()

    async def next_rest(self) -> bool:
        """Wait until the thread has ended its call, or waits for handlers in it. Return False if it has done nothing
        since the last time. Then it does nothing before the next turn of the loop either."""
        with self._changed:
            has_ended_call = self._has_ended_call
            self._has_ended_call = False
            is_busy = self._is_busy()
        if is_busy:
            self._watchers.append(watcher := self._loop.create_future())
            await watcher
        return is_busy or has_ended_call

    def _is_busy(self) -> bool:
        is_waiting = len(self._waits) > self._running
        if self._running and (not is_waiting or not self._waits[-1].handlers or self._wait_is_over()):
            return True
        return is_waiting and not self._wait_is_over() and self._first() is not None

    def _notify(self) -> None:
        with self._changed:
            self._changed.notify()

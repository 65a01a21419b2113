"""The default executor of the event loop that streamfw creates for a process. It knows which handler uses it.

`asyncio.to_thread` and ``run_in_executor(None, ..)`` run there. With asyncio's own executor, the latter would lose the
handler's transaction, so its writes could not be checked. And nobody would wait for a thread whose handler is
cancelled, so the next message of the same key could overtake it.
"""

import socket
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from typing import cast

from streamfw.contracts.worker_state import CURRENT_WORKER, ExecutorCall, WorkerState


class DefaultExecutor(ThreadPoolExecutor):
    """Runs a handler's functions with its context variables, and any other function as asyncio's executor does."""

    def __init__(self) -> None:
        super().__init__(thread_name_prefix="asyncio")

    def submit[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        worker = CURRENT_WORKER.get(None)
        # A look-up of a host has no effect, and may hang for long.
        if worker is None or function in (socket.getaddrinfo, socket.getnameinfo):
            return super().submit(function, *args, **kwargs)
        worker.record_executor_use()
        future = _HandlerFuture[T](worker)
        super().submit(copy_context().run, future.run, partial(function, *args, **kwargs))
        return future


class _HandlerFuture[T](Future[T]):
    """The result of a handler's function. If it is cancelled too late, the handler's worker learns of its thread."""

    def __init__(self, worker: WorkerState) -> None:
        super().__init__()
        self._worker = worker
        self._thread = 0

    def run(self, function: Callable[[], T]) -> None:
        """Call `function` and keep its result, unless this future is cancelled."""
        self._thread = threading.get_ident()
        if not self.set_running_or_notify_cancel():
            return
        try:
            self.set_result(function())
        except BaseException as error:
            self.set_exception(error)

    def cancel(self) -> bool:
        if super().cancel():
            return True
        self._worker.record_cancelled_thread(ExecutorCall(cast("Future[object]", self), self._thread))
        return False

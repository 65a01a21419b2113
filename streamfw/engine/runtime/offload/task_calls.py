"""The running calls of Django's tasks, and a way to raise `TimeoutError` inside one.

Theory of operation
    CPython can give another thread an exception, which that thread raises when it next runs Python code. It would
    break code whose locks and state other tasks share. So `interrupt` reads the thread's stack, and acts only if the
    thread is inside the task's function and outside of such code.

    A thread that blocks in C gets the exception when that call ends, which may also be the end of the task. So `call`
    receives a pending exception before it returns.

    Python 3.11 has one flag for the pending exceptions of all threads. While it is set, a thread under a profiler or
    tracer spins at the start of its next function. Any thread that receives an exception clears the flag, and the
    task's thread sets it again whenever it takes the GIL. So a further thread keeps clearing it until the task ends.
"""

from __future__ import annotations

import _thread
import ctypes
import operator
import sys
import threading
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from itertools import compress
from types import FrameType
from typing import Final

from streamfw.contracts.slot import Slot

# A thread in asgiref waits for another thread, which would go on beside the next attempt.
_SHARED: Final = ("streamfw", "logging", "loguru", "importlib", "asgiref", "psycopg_pool")
_WITH_LOCKS: Final = ("threading", "queue")
_WAITS: Final = ("wait", "join", "_wait_for_tstate_lock")  # of `threading`
_WITH_FINALIZERS: Final = ("weakref", "_weakrefset")
_AROUND_QUERIES: Final = "_warn_if_outside"  # of `orm.django_escapes`; it has no state, and every query passes it
_CLEAR_EVERY: Final = 0.01  # seconds
_frames: Final[Callable[[], dict[int, FrameType]]] = vars(sys)["_current_frames"]
_own_frame: Final[Callable[[], FrameType]] = vars(sys)["_getframe"]


class TaskCall:
    """One attempt of the task `path`. With `in_child`, its thread only waits for a child process."""

    def __init__(self, path: str, in_child: bool = False) -> None:
        self.path = path
        self.in_child = in_child
        self.interrupted = False
        self._thread = 0
        self._needs_clearing = sys.version_info < (3, 12)
        self._entry: FrameType | None = None

    def call(self, function: Callable[[], object]) -> object:
        """Call the task's function, which may be interrupted."""
        self._thread = threading.get_ident()
        self._entry = _own_frame()
        try:
            return function()
        finally:
            self._entry = None
            _receive_pending()

    async def acall(self, function: Callable[[], Awaitable[object]]) -> object:
        """Await the task's function, which may be interrupted while it blocks its event loop."""
        self._thread = threading.get_ident()
        self._entry = _own_frame()
        try:
            return await function()
        finally:
            self._entry = None
            _receive_pending()

    def interrupt(self) -> None:
        """Raise `TimeoutError` in the task, if that is safe now. It happens only once, so the task can clean up."""
        innermost = _frames().get(self._thread)
        if not self.interrupted and innermost is not None and self._is_in_task(innermost):
            if self._needs_clearing:
                _thread.start_new_thread(self._keep_flag_clear, ())  # `threading` would install its tracer there
                self._needs_clearing = False
            self.interrupted = _raise_if_still_in(innermost, self._thread)

    def _keep_flag_clear(self) -> None:
        while self._entry is not None:
            time.sleep(_CLEAR_EVERY)
            with suppress(TimeoutError):
                _exception_setter(threading.get_ident())(ctypes.py_object(TimeoutError))
                _receive_pending()

    def _is_in_task(self, frame: FrameType) -> bool:
        if _is_using_lock(frame):
            return False
        while frame.f_back is not None and not (_is_shared(frame) or _is_finalizer(frame)):
            frame = frame.f_back
            if frame is self._entry:
                return True
        return False


TASK_CALLS: Final[dict[Slot, TaskCall]] = {}
"""The task that each worker of this process runs now."""


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def _is_using_lock(innermost: FrameType) -> bool:
    """A `Condition` takes its lock in Python code, so an error there leaves it locked. Each `Queue` has one."""
    return _package_of(innermost) in _WITH_LOCKS and innermost.f_code.co_name not in _WAITS


def _is_finalizer(frame: FrameType) -> bool:
    """Python ignores the error of a finalizer, so the task would go on."""
    return _package_of(frame) in _WITH_FINALIZERS or frame.f_code.co_name == "__del__"


def _is_shared(frame: FrameType) -> bool:
    package = _package_of(frame)
    return (package in _SHARED or package.startswith("streamfw_")) and frame.f_code.co_name != _AROUND_QUERIES


def _exception_setter(thread: int) -> Callable[[object], int]:
    return partial(ctypes.pythonapi.PyThreadState_SetAsyncExc, ctypes.c_ulong(thread))


def _raise_if_still_in(frame: FrameType, thread: int) -> bool:
    """The iterators are lazy and written in C, so no other thread runs between the comparison and the raise."""
    set_exception = _exception_setter(thread)
    innermost = map(operator.methodcaller("get", thread), map(operator.call, [_frames]))
    is_same = map(operator.is_, innermost, [frame])
    return any(map(set_exception, compress([ctypes.py_object(TimeoutError)], is_same)))


def _receive_pending() -> None:
    """Python raises a pending exception when it enters a function."""

"""Ends a process that does not end by itself after its drain, and logs what kept it."""

from __future__ import annotations

import asyncio
import faulthandler
import logging
import threading
import time
from contextlib import suppress

from streamfw.engine.runtime.offload.dispatch import end_the_process
from streamfw.engine.runtime.watching.watchdog import name_and_stack, stack_of

logger = logging.getLogger("streamfw")

GRACE = 30.0  # seconds in addition to drain_timeout, for the last settlements and for closing the brokers
STALL = 5.0  # seconds in addition to drain_timeout for a blocked event loop, and for leftover threads and tasks
_STOPPED = 10.0  # seconds after which the watching thread itself counts as blocked


class Deadline:
    """Watches the end of a process from a thread. `loop` is set while the app runs or drains."""

    def __init__(self, drain_timeout: float) -> None:
        self._drain_timeout = drain_timeout
        self.loop: asyncio.AbstractEventLoop | None = None
        self._leftover: list[asyncio.Task[object]] = []
        self._of_app: list[threading.Thread] = []  # the threads that outlive the event loop
        self._begun = threading.Lock()
        self._timer = threading.Lock()
        self._returned = threading.Event()
        self._exiting = threading.Event()

    def begin(self) -> None:
        """Start the time, at the first call. Thread-safe."""
        if self._begun.acquire(blocking=False):
            self._expect_in(self._drain_timeout)
            threading.Thread(target=self._watch, name="streamfw-deadline", daemon=True).start()

    def app_ended(self) -> None:
        """Note that the app has drained or failed. Its event loop still waits for leftover tasks and threads."""
        self._leftover = [task for task in asyncio.all_tasks() if task is not asyncio.current_task()]
        self.loop = None
        self.begin()

    def returned(self) -> None:
        """Note that the event loop is closed. The program may go on, so there is no limit until it exits."""
        self._of_app = _threads()
        with self._timer:
            faulthandler.cancel_dump_traceback_later()
            self._returned.set()
        # Unlike the functions of `atexit`, these run before Python waits for its threads.
        getattr(threading, "_register_atexit")(self._exiting.set)  # noqa: B009

    def _expect_in(self, seconds: float) -> None:
        """Print all stacks and exit with 1 unless the thread goes on. C code that keeps the interpreter stops it."""
        with self._timer:
            if not self._returned.is_set():
                faulthandler.dump_traceback_later(seconds + _STOPPED, file=2, exit=True)

    def _watch(self) -> None:
        due = time.monotonic() + self._drain_timeout
        self._returned.wait(self._drain_timeout)
        while not self._returned.is_set():
            self._expect_in(0.0)
            answered = threading.Event()
            if (loop := self.loop) is not None:
                with suppress(RuntimeError):  # closed meanwhile
                    loop.call_soon_threadsafe(answered.set)
            if not answered.wait(STALL) and not self._returned.is_set():
                if self.loop is not None:
                    place = f"It is at:\n{stack_of(threading.main_thread().ident)}"
                    self._end("a handler blocks the event loop, or other code does; move that to a thread", place)
                elif loop is None:
                    self._end_leftovers()
            elif time.monotonic() > due + GRACE and self.loop is not None:
                self._end("the lifespan, a component or a broker has not closed; give its calls a timeout")
            self._returned.wait(0.2)
        self._exiting.wait()
        time.sleep(max(0.0, due - time.monotonic()) + STALL)
        if any(one.is_alive() for one in self._of_app):
            self._end_leftovers()

    def _end_leftovers(self) -> None:
        threads = [name_and_stack(one) for one in _threads()]
        tasks = [f"This task ignores its cancellation: {task!r}" for task in self._leftover if not task.done()]
        self._end("the app has stopped, but threads or tasks still run; give their calls a timeout", *threads, *tasks)

    def _end(self, *why: str) -> None:
        logger.error("drain_timeout=%g is over, ending the process: %s", self._drain_timeout, "\n".join(why))
        end_the_process()


def _threads() -> list[threading.Thread]:
    """Return the threads that Python waits for at its exit."""
    threads = [one for one in threading.enumerate() if not one.daemon and one is not threading.main_thread()]
    return [one for one in threads if not one.name.endswith("(_do_shutdown)")]  # asyncio's, which waits for the others

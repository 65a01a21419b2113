"""Ends those of Django's tasks whose threads outlast a timeout or a drain. Other handlers are waited for.

Theory of operation
    A task that still runs `GRACE` seconds after its timeout is interrupted (see `task_calls`). Its thread is *stuck* if
    it has not ended after as many seconds again.

        stuck --> its transactions are ended, and the app drains --> only overdue threads are left, or the drain is
        over --> their workers stop waiting and settle --> the app closes --> the process ends (see `restart`)

    An outcome can be stored only while the process, and so the thread, still lives. So the process ends about `LAST`
    seconds after the workers have stopped waiting, whatever hangs, and the next attempt is not due before then. If the
    outcome could not be stored in that time, the message comes again as after a crash.

    After SIGTERM, the outcome is stored in the same way, but the process exits with 0 and is not replaced. That also
    ends a task that outlasts the drain by `GRACE`, which uses no attempt. A program that Python reads from standard
    input cannot execute itself again, and exits with 75. While a task is in C code that does not release the GIL, no
    time limit takes effect (see `frozen`). A task keeps its lock until its process has ended and the lock has expired.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Final, Protocol
from weakref import WeakSet

from streamfw.broker import Delivery
from streamfw.contracts.slot import Slot
from streamfw.contracts.supervisor import DONE, Pause
from streamfw.engine.assembly.built import Built
from streamfw.engine.runtime.offload import dispatch
from streamfw.engine.runtime.offload.task_calls import TASK_CALLS
from streamfw.engine.runtime.offload.thread_call import ThreadCall
from streamfw.engine.runtime.watching.watchdog import name_and_stack, stack_of
from streamfw.jobs.recorder import Cancelled
from streamfw.outcome import Outcome, Release, Retry

from .frozen import observed
from .restart import Restart

logger = logging.getLogger("streamfw")
GRACE: Final = 3.0  # seconds; less than `workers.GRACE`, after which a drain ends like a crash
LAST: Final = 5.0  # seconds
_LEAST_PAUSE: Final = LAST + 1.0
_REPORTING: Final = 0.25  # seconds after `LAST`, so well before `_LEAST_PAUSE`
_EVERY: Final = 0.1  # seconds between two looks


class Tasks(Protocol):
    """Handlers whose timeout is worth the process."""

    def includes(self, handler: Callable[..., object]) -> bool:
        """Return whether this handler is one of them."""

    def cut_off(self, thread: int) -> None:
        """End the transactions of a thread, so that their locks are free. Called repeatedly in another thread."""

    def failed(self, message: Delivery, error: Exception) -> None:
        """Report the stored, final failure of a message whose thread could not. Called after the app has ended."""


KINDS: set[Tasks] = set()
"""An integration adds its kind of tasks."""
TASK_HANDLERS: Final[WeakSet[Callable[..., object]]] = WeakSet()
"""An integration adds the handlers that it makes for its tasks."""


class StuckWatch:
    """Watches the threads of one app's tasks."""

    def __init__(self, built: Built, supervised: bool) -> None:
        self._built = built
        self.restart = Restart(supervised)
        self._tasks = [
            (one, kind) for one in built.subscribers for kind in KINDS if kind.includes(one.declaration.handler)
        ]
        self._overdue_since: dict[ThreadCall, float] = {}
        self._cut: set[ThreadCall] = set()
        self._failures: list[Callable[[], None]] = []
        self._has_left = False
        self._delays_stop = False

    def observing(self) -> AbstractContextManager[None]:
        """Return the context in which a task that keeps the GIL is logged."""
        return observed() if self._tasks and os.name == "posix" else nullcontext()

    async def watch(self, drain: Callable[[], None]) -> Pause:
        """Run until the workers have stopped waiting for their threads. `drain` begins the app's drain."""
        while self._tasks:
            await asyncio.sleep(_EVERY)
            self._look(drain)
            if (self._cut or self._delays_stop) and self._only_threads_are_left():
                self._leave()
                break
        return DONE

    def finish(self, code: int) -> None:
        """End the process, if a thread was stuck. `code` is the exit code of the app, which has ended."""
        for report in self._failures:
            report()
        self.restart.refused = self.restart.refused or code != 0
        if self._has_left or (self.restart.wanted and not self.restart.refused):
            dispatch.end_the_process(code)

    def _look(self, drain: Callable[[], None]) -> None:
        now = time.monotonic()
        before = self._overdue_since
        self._overdue_since = {}
        self._delays_stop = False
        for slot, call in self._built.offload.outliving.items():
            kind = self._kind_of(slot)
            outlasts_stop = slot.drained and self.restart.refused
            if kind is None or not (slot.expired or outlasts_stop):
                continue
            since = before.get(call, now)
            self._overdue_since[call] = since
            if now - since < GRACE or call in self._cut:
                continue
            if outlasts_stop:  # not cut off yet, because it could still succeed without its writes
                self._delays_stop = True
            elif now - since >= 2 * GRACE:
                self._tell_of_stuck(slot, call)
                self.restart.wanted = True
                dispatch.exit_with = self.restart.end
                drain()
                self._cut_off(kind, call)
            elif (task := TASK_CALLS.get(slot)) is not None:
                task.interrupt()

    def _tell_of_stuck(self, slot: Slot, call: ThreadCall) -> None:
        logger.error(
            "%s: message %s is stuck %g s after its timeout, so this process drains and %s. With the option "
            'run_in="process", a time limit ends only that task. The thread is at:\n%s',
            slot.subscriber,
            slot.shown_ids(1),
            2 * GRACE,
            "ends" if self.restart.refused else "is replaced",
            stack_of(call.thread),
            extra={"subscriber": slot.subscriber, "message_ids": slot.message_ids},
        )

    def _kind_of(self, slot: Slot) -> Tasks | None:
        return next((kind for one, kind in self._tasks if one.pump and slot in one.pump.worker_pool.slots), None)

    def _cut_off(self, kind: Tasks, call: ThreadCall) -> None:
        def keep_cut_off() -> None:
            while not call.ended:  # it may get the lock that another stuck thread has just lost
                kind.cut_off(call.thread)
                time.sleep(_EVERY)

        if call not in self._cut:
            self._cut.add(call)
            threading.Thread(target=keep_cut_off, name="streamfw-cut-off", daemon=True).start()

    def _only_threads_are_left(self) -> bool:
        """Return whether every other handler has ended, or has used up the time to drain."""
        outliving = self._built.offload.outliving
        for one in self._built.subscribers:
            for slot in one.pump.worker_pool.slots if one.pump else ():
                is_overdue_task = slot.expired and slot in outliving and self._kind_of(slot) is not None
                # A worker needs a turn of the loop to notice the drain's end. Until then, `_leave` would miss it.
                has_noticed_drain = slot.drained and (slot in outliving or not slot.in_thread)
                if not one.pump.worker_pool.stopping or (slot.busy and not (is_overdue_task or has_noticed_drain)):
                    return False
        return True

    def _leave(self) -> None:
        self._has_left = True
        dispatch.exit_with = self.restart.end
        timer = threading.Timer(LAST, self._end_at_last)
        timer.daemon = True
        timer.start()
        for one, kind in self._tasks:
            if one.pump is None:
                continue
            for slot in one.pump.worker_pool.slots & self._built.offload.outliving.keys():
                call = self._built.offload.outliving[slot]
                left = _LeftThread(call, kind, self._failures, slot.expired)
                self._cut_off(kind, call)
                call.left = True
                slot.leave_thread(left)

    def _end_at_last(self) -> None:
        """Say what keeps the process, and end it even if standard error is a full pipe."""
        try:
            report = threading.Thread(target=_report_threads, name="streamfw-last-report", daemon=True)
            report.start()
            report.join(_REPORTING)
        finally:
            self.restart.end(1)


def _report_threads() -> None:
    """Does not log, because a stuck thread may own the log's lock."""
    os.write(2, f"streamfw: the app has not closed in {LAST:g} s after a stuck task\n".encode())
    for thread in threading.enumerate():
        os.write(2, f"{name_and_stack(thread)}\n".encode(errors="replace"))


class _LeftThread:
    """See `LeftThread`. The report of a final failure is added to `failures`."""

    def __init__(self, call: ThreadCall, kind: Tasks, failures: list[Callable[[], None]], expired: bool) -> None:
        self._expired = expired
        self.note = f"Its thread was ended with its process, at:\n{stack_of(call.thread)}"
        self._kind = kind
        self._failures = failures

    def outcome(self, message: Delivery, usual: Outcome) -> Outcome:
        """Return the usual outcome, but without another attempt before the end of this process."""
        if isinstance(usual, Release):  # it has outlasted the drain, within its timeout
            return Retry(_LEAST_PAUSE, counted=False)
        if isinstance(usual, Retry):
            usual.after = max(usual.after or 0.0, _LEAST_PAUSE)
        elif self._expired:
            timeout = TimeoutError(f"the task ran longer than its timeout. {self.note}")
            self._failures.append(partial(self._kind.failed, message, timeout))
        else:
            self._failures.append(partial(self._kind.failed, message, Cancelled("the task was cancelled")))
        return usual

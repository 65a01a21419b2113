"""Finds handlers that block the event loop.

Theory of operation
    A thread asks the loop for an answer at regular intervals. If there is none within the threshold, the loop has run
    one piece of code since then. The thread reads the stack of the loop's thread and logs it once. When the answer
    comes, it logs how long the block took. There are two questions per threshold, so a block is found after at most one
    and a half thresholds. Messages do not pay for it.

    C code that never releases the interpreter also stops this thread. Such a block is reported afterwards, with only
    the handler that ran at that time.
"""

from __future__ import annotations

import asyncio
import logging
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from types import FrameType
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from streamfw.engine.runtime.pump import Pump

__all__ = ["Watchdog", "name_and_stack", "stack_of"]

logger = logging.getLogger("streamfw")
MOST_FRAMES = 12  # innermost frames of a stack to log
MOST_IDS = 5
_OURS = ("streamfw.engine.runtime.", "streamfw.features.limits.", "asyncio.", "uvloop.")


class Watchdog:
    """Watches the running event loop from `start` to `stop`. `threshold` is in seconds. `pumps` is called only for a
    report. `blocks` counts the blocks."""

    def __init__(self, threshold: float, pumps: Callable[[], Sequence[Pump]]) -> None:
        self._threshold = threshold
        self._pumps = pumps
        self._answered = threading.Event()
        self._stopped = threading.Event()
        self._answered_at = 0.0
        self.blocks = 0

    def start(self) -> None:
        """Called in the loop's thread."""
        self._loop = asyncio.get_running_loop()
        self._ident = threading.get_ident()
        self._thread = threading.Thread(target=self._watch, name="streamfw-watchdog", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Called in the loop's thread. Takes no longer than a log record."""
        self._stopped.set()
        self._answer()
        self._thread.join(1.0)

    def _answer(self) -> None:
        """Called in the loop: it is alive."""
        self._answered_at = time.monotonic()
        self._answered.set()

    def _watch(self) -> None:
        pause = self._threshold / 2
        rested = time.monotonic()
        while not self._stopped.wait(pause):
            asked = time.monotonic()
            if (late := asked - rested - pause) > self._threshold:
                self._tell_afterwards(late)
            self._answered.clear()
            try:
                self._loop.call_soon_threadsafe(self._answer)
            except RuntimeError:  # the loop is closed
                return
            if self._stopped.is_set():
                return
            told = None
            if not self._answered.wait(self._threshold):
                told = self._tell()
                while not self._answered.wait(1.0):
                    if self._loop.is_closed():
                        return
            took = self._answered_at - asked
            if told is not None:
                logger.warning("%s: the event loop goes on, after at least %.1f s", told, took)
            elif took > self._threshold:
                self._tell_afterwards(took)
            rested = time.monotonic()

    def _tell(self) -> str:
        """Report that the loop is blocked. Return the name of the cause."""
        self.blocks += 1
        where = stack_of(self._ident)
        who = self._who()
        logger.warning(
            "%s: blocks the event loop, for more than %g s now; nothing else runs meanwhile (a `def` handler would run "
            "in a thread). It is at:\n%s",
            who,
            self._threshold,
            where,
        )
        return who

    def _tell_afterwards(self, took: float) -> None:
        self.blocks += 1
        logger.warning(
            "the event loop was blocked for %.1f s, and the watchdog as well: by code that keeps the interpreter to "
            "itself, or because the process was stopped. Now there run: %s",
            took,
            ", ".join(who for _, who in self._running()) or "no handlers",
        )

    def _who(self) -> str:
        """Return the handler that the loop runs now, and its messages."""
        try:
            task = asyncio.current_task(self._loop)
        except RuntimeError:
            task = None
        running = list(self._running())
        for one, who in running:
            if one is task and task is not None:
                return who
        name = "a callback" if task is None else f"the task {task.get_name()!r}"
        return f"{name} (handlers that run: {', '.join(who for _, who in running) or 'none'})"

    def _running(self) -> Iterator[tuple[asyncio.Task[None], str]]:
        for pump in list(self._pumps()):
            for slot in list(pump.worker_pool.slots):
                if slot.message is not None:
                    yield slot.task, f"{pump.plan.where}, message {slot.shown_ids(MOST_IDS)}"


def stack_of(thread: int | None) -> str:
    """Return where a thread is now, as in a traceback. Empty if it has ended."""
    frames: dict[int | None, FrameType] = getattr(sys, "_current_frames")()  # noqa: B009 - for debuggers like this one
    return "".join(_stack(frames[thread]).format()).rstrip() if thread in frames else ""


def name_and_stack(thread: threading.Thread) -> str:
    """Return a thread's entry in a report of what keeps the process from ending."""
    return f"Thread {thread.name!r} is at:\n{stack_of(thread.ident)}"


def _stack(frame: FrameType) -> traceback.StackSummary:
    """Return the stack below the loop, innermost frame last."""
    frames: list[tuple[FrameType, int]] = []
    inner: FrameType | None = frame
    while inner is not None and len(frames) < MOST_FRAMES:
        module = inner.f_globals.get("__name__", "")
        if frames and f"{module}.".startswith(_OURS):
            break
        frames.append((inner, inner.f_lineno))
        inner = inner.f_back
    return traceback.StackSummary.extract(iter(reversed(frames)), capture_locals=False)

"""The state of a worker that other code may see, and how code inside a handler finds it."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any, Protocol, TypedDict

from streamfw.message import MessageBatch
from streamfw.message.delivery import Delivery
from streamfw.outcome import Backoff, NotYet, Outcome
from streamfw.util.clock import wall_time
from streamfw.util.printable import one_line

__all__ = [
    "CANCELLED",
    "DRAIN",
    "HANDOVER",
    "SLOT",
    "TURN",
    "CallOptions",
    "Claims",
    "LeftThread",
    "Slot",
    "Worker",
    "options_of_call",
    "untimed",
]

logger = logging.getLogger("streamfw")
CANCELLED = "its job is cancelled"
"""The message of a cancellation by `Jobs.cancel`."""
DRAIN = "the app stops"
"""The message of a cancellation by the drain."""
HANDOVER = "another process may get its key"
"""The message of a cancellation by `Handover`."""


class CallOptions(TypedDict, total=False):
    """Options that replace those of a subscriber for one call of its handler, which runs many kinds of work."""

    attempts: int | None
    backoff: Backoff
    timeout: float | None


class Claims(Protocol):
    """What a worker's pool knows about the ownership of its messages; see `second_look`."""

    shelf: list[Delivery] | None  # None unless the pump is held
    unchecked_until: float  # by the clock; `must_check` is false for a first call until then

    def must_check(self, slot: Slot) -> bool:
        """Return whether `check` is needed before this worker calls its handler. Thread-safe."""

    def check(self, slot: Slot) -> None:
        """Let the source mark its lost deliveries."""

    def is_sure(self, slot: Slot) -> bool:
        """Return whether this worker's messages belong to this process. Thread-safe."""


class LeftThread(Protocol):
    """A handler's thread that its worker no longer waits for. It runs until the process ends, which is soon."""

    @property
    def note(self) -> str:
        """Where the thread is, for the traceback of its failure."""

    def outcome(self, message: Delivery, usual: Outcome) -> Outcome:
        """Return the outcome that replaces the usual one."""


class Slot:
    """The visible state of a worker. Its handler runs on `message` since `started`. The timeout reads both.

    `holds` are the messages that it will begin next. Whoever holds or ends the pool takes them by emptying the list, so
    the worker checks it when it continues. `in_thread`: the handler runs in a thread. `unanswered`: the error of a
    publish that has used up the handler's timeout. `deadline`: when its first message expires, or 0; see `expiry`.
    """

    __slots__ = (
        "_options",
        "awaits_store",
        "before_handler",
        "cancelled",
        "claims",
        "clock",
        "committing",
        "deadline",
        "drained",
        "expired",
        "failed_elements",
        "for_good",
        "handled",
        "holds",
        "in_thread",
        "left",
        "message",
        "rearm",
        "refused",
        "reserve",
        "spoiled",
        "started",
        "stubborn",
        "subscriber",
        "task",
        "turn",
        "turns_to_share",
        "unanswered",
    )
    task: Worker
    claims: Claims
    rearm: Callable[[], None]  # lets the pool look at the time limits again
    reserve: Callable[[Slot], Delivery | None]  # see `WorkerPool.reserve`

    def __init__(self, clock: Callable[[], float], subscriber: str = "") -> None:
        self.clock, self.subscriber = clock, subscriber
        self.started = self.deadline = 0.0
        self.in_thread = False
        self.left: LeftThread | None = None
        self.message: object = None
        self.handled: Delivery | None = None  # of the messages that share a commit, the one whose handler runs
        self.turn: list[None] | None = None  # see `TURN`
        self.turns_to_share = 1.0  # how many more turns the worker puts into `TURN`
        self.spoiled = False  # the task was cancelled and cannot be reused
        self.for_good = False  # even after `uncancel`
        self.expired = False  # cancelled by the timeout
        self.cancelled = 0.0  # time of the last cancellation by the timeout
        self.stubborn = False  # the handler ignores its cancellation
        self.drained = False  # cancelled by the drain or a handover
        self.committing = False  # the handler has succeeded, and its transaction ends
        self.awaits_store = False  # see `untimed`
        self.before_handler = False  # the message is in its middleware or its providers
        self.refused = False  # see `second_look`
        self.holds: list[Delivery] = []
        self.unanswered: Exception | None = None
        # The errors of the `PartialFailure` that has rolled back the current batch's transaction, by their indices.
        self.failed_elements: dict[int, BaseException] | None = None
        self._options: tuple[object, CallOptions] = (), {}  # with the `turn` that they belong to

    @property
    def options(self) -> CallOptions:
        """The options that the current call has chosen. They stay until the worker begins its next call."""
        turn, options = self._options
        return options if turn is self.turn else {}

    def choose(self, options: CallOptions) -> None:
        """Give the current call its own options. Its time limit counts from `started`. Thread-safe."""
        self._options = self.turn, options
        if "timeout" in options:
            self.task.get_loop().call_soon_threadsafe(self.rearm)

    @property
    def busy(self) -> bool:
        return self.message is not None or bool(self.holds)

    @property
    def messages(self) -> Sequence[Delivery]:
        """The messages of the running handler: one, or a batch."""
        running: Any = self.message
        if running is None:
            return ()
        messages: Sequence[Any] = running.messages if isinstance(running, MessageBatch) else (running,)
        return messages

    @property
    def message_ids(self) -> list[str]:
        """The ids of these messages."""
        return [str(message.message_id) for message in self.messages]

    def own_messages(self) -> Sequence[Delivery]:
        """Return the messages of the running handler, if that handler is the calling code or is known to have started
        it. Thread-safe."""
        handled = self.handled
        messages = self.messages if handled is None else (handled,)
        if self._is_current_task():
            return messages
        self.turns_to_share = math.inf
        # The turn is read last, because the worker changes it before it changes the messages.
        return messages if TURN.get(()) is self.turn else ()

    def share_turn(self) -> None:
        """Let the task or thread that the worker starts next know that it belongs to the current message."""
        if self.turn is not None and self._is_current_task():
            TURN.set(self.turn)

    def _is_current_task(self) -> bool:
        try:
            return asyncio.current_task() is self.task
        except RuntimeError:  # This is a thread without an event loop.
            return False

    def shown_ids(self, most: int) -> str:
        """Return at most `most` ids as text for the log."""
        ids = self.message_ids
        more = f" and {len(ids) - most} more" if len(ids) > most else ""
        return ", ".join(map(one_line, ids[:most])) + more

    def wait(self) -> None:
        """Stop the clock while the handler waits for a thread or a process."""
        self.started = math.inf

    def waited_too_long(self) -> bool:
        """Return whether a message has expired since its worker took it. Check `deadline` first, to save the call."""
        return 0 < self.deadline < wall_time()

    def end_waiting(self) -> None:
        """Raise `NotYet` if it has waited too long. Only the first call counts, because later ones may clean up."""
        too_long, self.deadline = self.waited_too_long(), 0.0
        if too_long:
            raise NotYet(0.0)

    def restart(self) -> None:
        """Give the next piece of work the whole timeout, because it belongs to another message."""
        self.started, self.expired, self.unanswered = self.clock(), False, None

    def mostly_waited(self, seconds: float) -> bool:
        """Return whether the handler has timed out, and its last `seconds` are more than half of its time."""
        return self.expired and 2 * seconds > self.clock() - self.started

    def begin(self, in_thread: bool) -> None:
        """Start the clock. May be called from the handler's thread."""
        self.started = self.clock()
        self.in_thread = in_thread


class Worker(asyncio.Task[None]):
    """The task of a worker. It notes its cancellation, so no check per message is needed.

    If a handler cancels its own task and returns, the next message would be cancelled instead. So the task is replaced.
    After `uncancel` (by a timeout or a task group in the handler) it can be reused, unless the task cancelled itself.
    Then the cancellation is still pending, and Python 3.11 and 3.12 cannot remove it.

    A repeated cancellation cuts a handler's cleaning up short, so it is logged once. The timeout logs its own repeats.
    """

    slot: Slot
    _was_stopped = _was_cut = False

    def cancel(self, msg: Any | None = None) -> bool:
        slot = self.slot
        if msg in (CANCELLED, DRAIN, HANDOVER):
            if self.cancelling():
                self._tell_of_cut(msg)
            self._was_stopped = True
        elif self._was_stopped and slot.expired:
            self._tell_of_cut("its timeout is over")
        slot.spoiled = True
        slot.for_good = slot.for_good or asyncio.current_task(self.get_loop()) is self
        return super().cancel(msg)

    def _tell_of_cut(self, why: str) -> None:
        if self.slot.messages and not (self._was_cut or self.slot.in_thread or self.done()):
            self._was_cut = True
            logger.warning(
                "%s: the handler of message %s has not ended after its cancellation, and is cancelled again, because "
                "%s. This interrupts a `finally` block or a provider that still cleans up",
                one_line(self.slot.messages[0].name),
                self.slot.shown_ids(3),
                why,
                extra={"message_ids": self.slot.message_ids},
            )

    def uncancel(self) -> int:
        left = super().uncancel()
        if not left and not self.slot.for_good:
            self.slot.spoiled = False
        return left


SLOT: ContextVar[Slot] = ContextVar("streamfw_slot")
"""The worker that this code runs for. Set once per worker, in the context of its task."""

TURN: ContextVar[list[None]] = ContextVar("streamfw_turn")
"""Tells one call of a handler from the next. Before each call, the worker puts a new empty list into `Slot.turn`, and
may share it through this variable. Tasks and threads inherit the variable. They belong to the current message only if
they have the very list that the slot has, which is never true after their handler has ended.

Sharing costs a call. So a worker shares only its first turn, those of batches, and those in which streamfw itself
starts a thread or task for the handler. Once another task or thread has asked for its messages, it shares every turn.

All empty lists are equal, so the worker's check that a handler has left its context unchanged does not see the change.
"""


def options_of_call() -> CallOptions:
    """Return the options that the call of this code's worker has chosen."""
    slot = SLOT.get(None)
    return {} if slot is None else slot.options


@contextmanager
def untimed() -> Iterator[None]:
    """Keep a wait for the store from counting towards the handler's timeout, so that an outage uses no attempt."""
    slot = SLOT.get(None)
    if slot is None:
        yield
        return
    began = slot.clock()
    slot.awaits_store = True
    try:
        yield
    finally:
        slot.awaits_store = False
        slot.started += slot.clock() - began

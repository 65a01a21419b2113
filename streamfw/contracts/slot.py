"""The state of a worker that other code may see, and how code inside a handler finds it."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Coroutine, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import Context, ContextVar
from typing import Any, Final, Literal, Protocol, TypeAlias

from streamfw.message import MessageBatch
from streamfw.message.delivery import Delivery
from streamfw.outcome import NotYet, Outcome
from streamfw.outcome.policy import CallOptions, Policy
from streamfw.util.clock import wall_time
from streamfw.util.printable import one_line

__all__ = [
    "CANCELLED",
    "DRAIN",
    "HANDOVER",
    "SLOT",
    "TURN",
    "LeftThread",
    "Pool",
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


Phase: TypeAlias = Literal["idle", "preparing", "handling", "refused", "committing"]
"""A message is ``"preparing"`` in its middleware and its providers, before its handler. For ``"refused"``, see
`second_look`."""
Stop: TypeAlias = Literal["cancelled", "spoiled", "timeout", "stubborn", "drain"]
"""A reason to stop a worker's task, which is then replaced after its call.

- ``"cancelled"``: the handler may still take that back, as `asyncio.timeout` does. ``"spoiled"``: it cannot.
- ``"timeout"``: the handler is overdue. ``"stubborn"``: it has also ignored its cancellation.
- ``"drain"``: the app stops, or another process gets the message's key.
"""
_NO_OPTIONS: Final[CallOptions] = {}


class Pool(Protocol):
    """The pool of a worker. For the ownership of its messages, see `second_look`."""

    policy: Policy
    shelf: list[Delivery] | None  # None unless the pump is held
    unchecked_until: float  # by the clock; `must_check` is false for a first call until then

    def must_check(self, slot: Slot) -> bool:
        """Return whether `check` is needed before this worker calls its handler. Thread-safe."""

    def check(self, slot: Slot) -> None:
        """Let the source mark its lost deliveries."""

    def is_sure(self, slot: Slot) -> bool:
        """Return whether this worker's messages belong to this process. Thread-safe."""

    def reserve(self, slot: Slot) -> Delivery | None:
        """Take the next message of a worker that is about to finish one."""

    def rearm(self) -> None:
        """Look at the time limits again."""


class LeftThread(Protocol):
    """A handler's thread that its worker no longer waits for. It runs until the process ends, which is soon."""

    @property
    def note(self) -> str:
        """Where the thread is, for the traceback of its failure."""

    def outcome(self, message: Delivery, usual: Outcome) -> Outcome:
        """Return the outcome that replaces the usual one."""


class Slot:
    """The visible state of a worker. Others read its fields, and only its own methods change them.

    `holds` are the messages that the worker will begin next. The pool takes them back when it is held or ends.
    """

    task: Worker

    def __init__(self, pool: Pool, clock: Callable[[], float], subscriber: str = "") -> None:
        self.pool = pool
        self.clock = clock
        self.subscriber = subscriber
        self.phase: Phase = "idle"
        self.stops: dict[Stop, float] = {}  # with the last time of each
        self.holds: list[Delivery] = []
        # The current call:
        self.message: object = None
        self.handled: Delivery | None = None  # of the messages that share a commit, the one whose handler runs
        self.uncalled: Sequence[Delivery] = ()
        self.options = _NO_OPTIONS
        self._case: tuple[object, str] | None = None  # a message, and the case that its switch has chosen
        self.in_thread = False
        self.left: LeftThread | None = None
        self._turn = 0  # see `TURN`
        self._turns_to_share = 1.0
        self._has_shared_turn = False
        # Its time:
        self.started = 0.0  # infinite while the clock is stopped
        self.deadline = 0.0  # when its first message expires, or 0; see `expiry`
        self.awaits_store = False  # see `untimed`
        self.unanswered: Exception | None = None  # the error of a publish that has used up the timeout

    def start(self, work: Coroutine[object, None, None], context: Context) -> None:
        """Start the worker's task."""
        context.run(SLOT.set, self)
        context.run(TURN.set, 0)
        self.task = Worker(work, context=context)
        self.task.slot = self

    # -- phases

    def begin_call(self, message: object, now: float, handled: Delivery | None = None) -> None:
        """Begin the call for a message or a batch, or for the message `handled` of a shared transaction."""
        self._turn += 1
        if self._turns_to_share and (handled is not None or isinstance(message, Delivery)):
            self._turns_to_share -= 1
            self.share_turn()
        self.message = message
        self.handled = handled
        self.started = now
        self.phase = "handling"

    def prepare(self) -> None:
        """Note that the handler is not running yet."""
        if self.phase == "handling":
            self.phase = "preparing"

    def handle(self) -> None:
        """Undo `prepare`."""
        if self.phase == "preparing":
            self.phase = "handling"

    def refuse(self) -> None:
        """Let the call count for nothing, whatever its middleware returns."""
        self.phase = "refused"

    def commit(self) -> None:
        """Note that the handler has succeeded, and its transaction ends."""
        self.phase = "committing"

    def end_call(self) -> None:
        """Forget the call."""
        self.phase = "idle"
        self.message = None
        self.handled = None
        self._case = None
        self.options = _NO_OPTIONS
        self.deadline = 0.0
        if self._has_shared_turn:
            self._unshare_turn()

    def end_shared_call(self) -> None:
        """Forget the call of one handler in a shared transaction, which goes on."""
        self._turn += 1
        self.handled = None
        if self._has_shared_turn:
            self._unshare_turn()

    def _unshare_turn(self) -> None:
        """Otherwise the context would count as changed by the handler."""
        self._has_shared_turn = False
        TURN.set(0)

    def choose(self, options: CallOptions) -> None:
        """Give the current call its own options. Its time limit counts from `started`. Thread-safe."""
        self.options = options
        if "timeout" in options:
            self.task.get_loop().call_soon_threadsafe(self.pool.rearm)

    def enter_case(self, name: str) -> None:
        """Note which case of a switch gets the current message."""
        self._case = (self.handled or self.message, name)

    def case_of(self, message: object) -> str | None:
        """Return that case, if it was chosen for `message`. Thread-safe."""
        chosen_for, name = self._case or (None, None)
        return name if chosen_for is message else None

    # -- reasons to stop

    def note_stop(self, reason: Stop) -> None:
        """Note a reason to stop, without cancelling the task."""
        self.stops[reason] = self.clock()

    def cancel(self, reason: Stop, why: str | None = None) -> None:
        """Cancel the handler for good. The attempt of a drained one does not count."""
        self.note_stop("spoiled")
        self.note_stop(reason)
        if reason == "drain":
            for message in self.messages:
                message.interrupted = True
        self.task.cancel(why)

    def uncancel(self) -> None:
        """Note that the handler has taken its own cancellations back."""
        self.stops.pop("cancelled", None)

    def leave_thread(self, thread: LeftThread) -> None:
        """Stop waiting for the handler's thread."""
        self.left = thread
        self.task.cancel()

    @property
    def expired(self) -> bool:
        return "timeout" in self.stops

    @property
    def drained(self) -> bool:
        return "drain" in self.stops

    @property
    def stubborn(self) -> bool:
        return "stubborn" in self.stops

    # -- messages

    def hold(self, messages: list[Delivery]) -> None:
        """Show the messages that the worker will begin next. `give_up_holds` empties this very list."""
        self.holds = messages

    def take_holds(self) -> list[Delivery]:
        """Return the held messages to the worker."""
        held = self.holds
        self.holds = []
        return held

    def give_up_holds(self) -> list[Delivery]:
        """Take the held messages away from the worker."""
        held = list(self.holds)
        self.holds.clear()
        return held

    def note_uncalled(self, messages: Sequence[Delivery]) -> None:
        """Show the messages that are settled with the running batch although its handler does not get them."""
        self.uncalled = messages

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
        self._turns_to_share = math.inf
        # The turn is read last, because the worker changes it before it changes the messages.
        return messages if TURN.get(0) == self._turn else ()

    def share_turn(self) -> None:
        """Let the task or thread that the worker starts next know that it belongs to the current message."""
        if self._is_current_task():
            self._has_shared_turn = True
            TURN.set(self._turn)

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

    # -- time

    def expire_at(self, deadline: float) -> None:
        """Note when a message of the next call expires."""
        self.deadline = min(self.deadline or math.inf, deadline)

    def wait(self) -> None:
        """Stop the clock while the handler waits for a thread or a process."""
        self.started = math.inf

    def waited_too_long(self) -> bool:
        """Return whether a message has expired since its worker took it. Check `deadline` first, to save the call."""
        return 0 < self.deadline < wall_time()

    def end_waiting(self) -> None:
        """Raise `NotYet` if it has waited too long. Only the first call counts, because later ones may clean up."""
        too_long = self.waited_too_long()
        self.deadline = 0.0
        if too_long:
            raise NotYet(0.0)

    def restart(self) -> None:
        """Give the next piece of work the whole timeout, because it belongs to another message."""
        self.started = self.clock()
        self.unanswered = None
        self.stops.pop("timeout", None)

    def mostly_waited(self, seconds: float) -> bool:
        """Return whether the handler has timed out, and its last `seconds` are more than half of its time."""
        return self.expired and 2 * seconds > self.clock() - self.started

    def begin(self, in_thread: bool) -> None:
        """Start the clock. May be called from the handler's thread."""
        self.started = self.clock()
        self.in_thread = in_thread

    def end_thread(self) -> None:
        """Note that the handler's thread has ended. Called from that thread."""
        self.in_thread = False

    def blame(self, unanswered: Exception) -> None:
        """Let the error of a publish replace the handler's timeout."""
        self.unanswered = unanswered

    @contextmanager
    def untimed(self) -> Iterator[None]:
        """See the function `untimed`."""
        began = self.clock()
        self.awaits_store = True
        try:
            yield
        finally:
            self.awaits_store = False
            self.started += self.clock() - began


class Worker(asyncio.Task[None]):
    """The task of a worker. It notes its cancellation, so no check per message is needed.

    If a handler cancels its own task and returns, the next message would be cancelled instead. So the task is replaced.
    After `uncancel` (by a timeout or a task group in the handler) it can be reused, unless the task cancelled itself.
    Then the cancellation is still pending, and Python 3.11 and 3.12 cannot remove it.

    A repeated cancellation cuts a handler's cleaning up short, so it is logged once. The timeout logs its own repeats.
    """

    slot: Slot
    _was_stopped = False
    _was_cut = False

    def cancel(self, msg: Any | None = None) -> bool:
        slot = self.slot
        if msg in (CANCELLED, DRAIN, HANDOVER):
            if self.cancelling():
                self._tell_of_cut(msg)
            self._was_stopped = True
        elif self._was_stopped and slot.expired:
            self._tell_of_cut("its timeout is over")
        slot.note_stop("spoiled" if asyncio.current_task(self.get_loop()) is self else "cancelled")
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
        if not left:
            self.slot.uncancel()
        return left


SLOT: ContextVar[Slot] = ContextVar("streamfw_slot")
"""The worker that this code runs for. Set once per worker, in the context of its task."""

TURN: ContextVar[int] = ContextVar("streamfw_turn")
"""The number of a worker's call. Tasks and threads inherit it, and belong to the current message only if they have the
current number.

Sharing costs a call. So a worker shares only its first turn, those of batches, and those in which streamfw itself
starts a thread or task for the handler. Once another task or thread has asked for its messages, it shares every turn.
"""


def options_of_call() -> CallOptions:
    """Return the options that the call of this code's worker has chosen."""
    slot = SLOT.get(None)
    return {} if slot is None else slot.options


def untimed() -> AbstractContextManager[None]:
    """Keep a wait for the store from counting towards the handler's timeout, so that an outage uses no attempt."""
    slot = SLOT.get(None)
    return nullcontext() if slot is None else slot.untimed()

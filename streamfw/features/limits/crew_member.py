"""One subscription's use of the workers and the room of its template.

Theory of operation
    Three parts of a subscription can need its turn in the `Crew`, and it stands in the line while any of them does:

    - The *pool* takes a ready message only at its turn. So waiting messages stay ready, and can go back to the broker.
    - The *limiter* uses the turn. It waits with a message only after a limit, or behind an earlier one of its key.
    - After a crash, the *source* waits for the turn before it records that a message begins.

    A call that does not suspend keeps its worker from nobody. So after such a call, the next one passes the line if a
    worker is free. Otherwise each message would cost a turn of the event loop and a settlement of its own.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable
from typing import Final, Literal, Protocol, TypeAlias

from streamfw.broker import Delivery
from streamfw.contracts.slot import Slot

from .crew import Crew

Need: TypeAlias = Literal["pool", "limiter", "source"]

_RESERVED: Final = 1.0  # seconds for which a source keeps its place without asking again
_ANSWER: Final = 0.5  # seconds after which a fetch has found no backlog, and waits for new messages


class Pool(Protocol):
    """The worker tasks of one subscription."""

    ready: deque[Delivery]
    slots: set[Slot]

    def use_turn(self) -> bool:
        """Wake a task if it is the subscription's turn. Return whether a ready message waits for a free task."""


class CrewMember:
    """It lasts as long as its limiter, and has a `pool` while a pump runs.

    `must_keep_ready`: some ready messages could not go back to the broker, as behind a running one of their key.
    """

    def __init__(self, crew: Crew, wake_limiter: Callable[[], None]) -> None:
        self.crew = crew
        self.pool: Pool | None = None
        self.must_keep_ready = False
        self.last_begin = -math.inf
        self._per_call = 1
        self._wake_limiter = wake_limiter
        self._wake_fetcher: Callable[[], object] = lambda: None
        self._wake_source: Callable[[], object] = lambda: None
        self._needs: set[Need] = set()
        self._review: asyncio.Handle | None = None
        self._reservation: asyncio.TimerHandle | None = None
        self._has_just_begun = False  # a call, in this turn of the event loop
        self._is_quick = False  # Its last call has not suspended.
        self._has_fetched = False
        self._is_called = False
        self._worker_freed_at = -math.inf
        self._is_owed_worker = False

    def open(self, pool: Pool, per_call: int, wake_fetcher: Callable[[], object]) -> None:
        """Begin with a new pump. `per_call`: the most messages in one call of the handler."""
        self.pool = pool
        self._per_call = per_call
        self._wake_fetcher = wake_fetcher
        self._has_fetched = False
        self._is_called = False
        self._review = None  # It may belong to the event loop of an earlier run.

    def close(self) -> None:
        """Leave both lines."""
        self.pool = None
        self._end_reservation()
        self.withdraw("pool")
        self.crew.fetches.leave(self)

    # -- workers

    @property
    def running(self) -> int:
        """The number of its running handlers."""
        return self.crew.running_of(self)

    @property
    def is_waiting(self) -> bool:
        """Whether it would begin or fetch a message if its template had a free worker. Thread-safe."""
        return not self.crew.free and (bool(self._needs) or self in self.crew.fetches)

    def slots(self) -> list[Slot]:
        """Return its worker tasks. Thread-safe."""
        pool = self.pool
        return [] if pool is None else list(pool.slots)

    def ask(self, need: Need) -> bool:
        """Join the line for a worker, and return whether it is this subscription's turn."""
        if self._is_quick and self.crew.free and need != "source":
            return True
        self._needs.add(need)
        return self.crew.ask(self)

    def withdraw(self, need: Need) -> None:
        """Undo `ask`."""
        self._needs.discard(need)
        if not self._needs:
            self.crew.withdraw(self)

    def begin(self) -> None:
        """Use the turn for one handler."""
        self._is_owed_worker = False
        self.last_begin = time.monotonic()
        self.crew.begin(self)
        was_quick = self._is_quick
        self._is_quick = False
        self._has_just_begun = True
        if not was_quick and self.pool is not None and self.pool.ready:
            self.ask("pool")  # at once, so that these messages never cease to use room
        self.review_soon()

    def end(self, seconds: float) -> None:
        """Note that a handler has ended after this time."""
        self._is_quick = self._has_just_begun and self.running == 1
        self._has_just_begun = False
        self.crew.note_duration(seconds)
        self.crew.end(self)
        self.crew.fetches.note_end(is_slow=not self.crew.ahead)

    def offer_turn(self) -> None:
        """Wake the parts that wait for the turn."""
        self._wake_limiter()
        if "source" in self._needs:
            self._wake_source()
        self.review_soon()

    def review_soon(self) -> None:
        """Let the pool use its turn or give it up, because an unused turn would keep a worker from the others."""
        if self._review is None and self.pool is not None:
            self._review = asyncio.get_running_loop().call_soon(self._review_turn)

    def _review_turn(self) -> None:
        self._review = None
        self._has_just_begun = False
        if self.pool is not None and not self.pool.use_turn():
            self.withdraw("pool")
        self.crew.fetches.move_on()

    def reserve(self, wake: Callable[[], object]) -> bool:
        """Return whether a worker is kept for the next fetched message. Otherwise `wake` is called at the turn."""
        if self.pool is None or self.pool.ready:
            return False
        if self._reservation is not None:
            self._reservation.cancel()
        self._reservation = asyncio.get_running_loop().call_later(_RESERVED, self._end_reservation)
        self._wake_source = wake
        return self.ask("source")

    def _end_reservation(self) -> None:
        if self._reservation is not None:
            self._reservation.cancel()
            self._reservation = None
            self.withdraw("source")

    # -- room

    @property
    def waiting_calls(self) -> int:
        """The room that its ready messages use. Due retries and others that must stay use none, or they could keep
        the other subscriptions out for long."""
        if self.pool is None or not self.pool.ready or self.pool.ready[0].has_turn or self.must_keep_ready:
            return 0
        return math.ceil(len(self.pool.ready) / self._per_call)

    def may_fetch(self) -> int:
        """Return the most messages for the next fetch. After 0, the fetcher is woken when that changes."""
        fetches = self.crew.fetches
        if not self._is_called and not fetches.ask(self, is_first=not self._has_fetched):
            return 0
        workers = 1 if fetches.has_waiters else max(1, self.crew.free)
        return (workers + self.crew.ahead) * self._per_call

    def call(self, for_free_worker: bool) -> None:
        """See `fetch_line.Waiter.call`."""
        self._is_called = True
        if for_free_worker:
            self._worker_freed_at = asyncio.get_running_loop().time()
        self._wake_fetcher()

    def note_fetched(self) -> None:
        """Note that the pool has got the messages of a fetch."""
        self._has_fetched = True
        self._is_called = False
        self._is_owed_worker = asyncio.get_running_loop().time() < self._worker_freed_at + _ANSWER
        self._worker_freed_at = -math.inf
        self._end_reservation()

    def excess(self, surplus: int) -> int:
        """Return how many of the ready messages go back, if a plain subscriber would give back `surplus`.

        Retries and the later messages of a key need no fetch, and may take each worker that was meant for this
        subscription. So it keeps the messages that it has fetched for such a worker.
        """
        if self.crew.free and not any(slot.busy for slot in self.slots()):
            return 0  # They wait only for the event loop.
        if "pool" not in self._needs or not self.waiting_calls:
            return surplus
        assert self.pool is not None
        kept = self._per_call if self._is_owed_worker else 0
        beyond_room = -self.crew.room(at_least=-self.waiting_calls) * self._per_call
        return max(0, min(surplus, beyond_room, len(self.pool.ready) - kept))

"""Lets the guests of concurrent tasks or threads run their transactions one after another.

Theory of operation
    Guests share a connection, so the database does not isolate them: ``for update`` excludes none of them, and one's
    rollback would undo another's writes. So a guest *reserves* the connection from its first write or lock until its
    commit or rollback. The code that it calls meanwhile, and the tasks that it starts, make nested reservations.

    A holder may itself be waiting for the task that wants the connection. So after a while with the same holder, that
    task *passes* it, with a nested reservation. If another task changes a table that the holder relies on, the holder
    is *overtaken*. It may still commit, but a further write could lose an update, and fails the attempt.

    A task that passes can read the holder's uncommitted writes. So the clock can decide what is stored, and the
    holder's guest warns of that.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator, Set
from typing import Final

from sqlalchemy import util

PATIENCE = 1.0  # seconds
PATIENCE_WITH_LOCKS = 10.0
EVERYTHING: Final = "*"
"""Stands for the tables of a statement whose reach is unknown, such as a setting."""
_LOOK: Final = 0.001  # seconds between the event loop's tries at a lock of threads


class Mutex:
    """A lock for SQLAlchemy's blocking API, which runs in a thread, or in a greenlet for an async engine."""

    def __init__(self, blocking: bool) -> None:
        self._lock = threading.Lock() if blocking else asyncio.Lock()
        self.release = self._lock.release
        self.locked = self._lock.locked

    def acquire(self, timeout: float | None = None) -> bool:
        """Return False after `timeout` seconds."""
        if not isinstance(self._lock, asyncio.Lock):
            return self._lock.acquire(timeout=timeout or -1)
        return util.await_only(self._acquire_within(timeout) if timeout else self._lock.acquire())

    async def acquire_in_loop(self) -> None:
        """Acquire it from async code."""
        if isinstance(self._lock, asyncio.Lock):
            await self._lock.acquire()
            return
        while not self._lock.acquire(blocking=False):  # noqa: ASYNC110 - a thread cannot set an event of the loop
            await asyncio.sleep(_LOOK)

    async def _acquire_within(self, timeout: float) -> bool:
        try:
            async with asyncio.timeout(timeout):
                await self.acquire_in_loop()
        except TimeoutError:
            return False
        return True


class Reservation:
    """The right to use the connection, nested in `outer`. The outermost reservation is the handler's.

    - `owner`: the task or thread of its guest. `tables`: those on which the guest relies.
    - `is_exclusive`: it has locks or settings, so a writer waits longer. `excludes_readers`: a reader does too.
    - `overtaken_on`: the tables that another task has changed since.
    - `on_pass`: called when a task that has passed it gets the connection.
    """

    def __init__(self, blocking: bool, outer: Reservation | None = None) -> None:
        self._blocking = blocking
        self._outer = outer
        self._line = Mutex(blocking)
        self._holder: Reservation | None = None
        self._thread = threading.get_ident()
        self._task = None if blocking else asyncio.current_task()
        self._is_over = False
        self._waited = 0.0  # the longest time for which another task has waited
        self.owner: object = None
        self.tables: set[str] = set()
        self.overtaken_on: set[str] = set()
        self.is_exclusive = False
        self.excludes_readers = False
        self.was_passed = False
        self.on_pass: Callable[[], None] | None = None

    def take(self, only_reads: bool) -> Reservation:
        """Wait for a reservation within this one."""
        waited = 0.0
        while True:
            if self._outer is not None and self._outer._holder is not self:  # it has been given on
                return self._outer.take(only_reads)
            holder = self._holder
            if holder is not None and holder._lets_in(only_reads):
                return holder.take(only_reads)
            if self._line.acquire(PATIENCE):
                if self._outer is None or self._outer._holder is self:
                    self._holder = Reservation(self._blocking, self)
                    return self._holder
                self._line.release()
            elif holder is not None and holder is self._holder:
                waited += PATIENCE
                holder._waited = max(holder._waited, waited)
            else:
                waited = 0.0

    def tell_passed(self) -> None:
        """Call `on_pass` of the other tasks' reservations that this one has passed."""
        for holder in self._overlapping():
            if holder.was_passed and holder.on_pass is not None and holder.owner != self.owner:
                holder.on_pass()

    def note_change(self, tables: Set[str]) -> None:
        """Overtake the other tasks' reservations around and within this one, if they rely on these tables."""
        for holder in self._overlapping():
            if holder.owner == self.owner or not holder.tables:
                continue
            is_concurrent = holder.was_passed or self.was_passed  # otherwise one has started the other
            if is_concurrent and EVERYTHING in {*tables, *holder.tables}:
                holder.overtaken_on |= tables
            else:
                holder.overtaken_on |= (holder.tables & tables) - {EVERYTHING}

    def is_overtaken(self, only_reads: bool) -> bool:
        """Return whether the owner must not go on. It may lock with one session, and write with another."""
        own = [self, *(held for held in self._overlapping() if held.owner == self.owner and not held._is_over)]
        return any(EVERYTHING in held.overtaken_on if only_reads else held.overtaken_on for held in own)

    def _overlapping(self) -> Iterator[Reservation]:
        outer = self._outer
        while outer is not None:
            yield outer
            outer = outer._outer
        inner = self._holder
        while inner is not None:
            yield inner
            inner = inner._holder

    def end(self) -> None:
        """Give the connection to the next in line, as soon as the reservation within it has ended too."""
        self._is_over = True
        self.on_pass = None
        outer = self._outer
        if outer is None or self._holder is not None or outer._holder is not self:
            return
        outer._holder = None
        outer._line.release()
        if outer._is_over:
            outer.end()

    def _lets_in(self, only_reads: bool) -> bool:
        if self._is_of_caller():  # it has taken the reservation in a copy of its context
            return True
        # Before Python 3.12, `wait_for` runs a statement in a task of its own.
        task_has_ended = self._task is not None and self._task.done()
        is_disturbed = self.is_exclusive and not only_reads
        if task_has_ended and not is_disturbed:
            return True
        may_pass = self._waited >= (PATIENCE_WITH_LOCKS if is_disturbed or self.excludes_readers else PATIENCE)
        self.was_passed |= may_pass
        return may_pass

    def _is_of_caller(self) -> bool:
        if self._blocking:
            return self._thread == threading.get_ident()
        return self._task is asyncio.current_task()

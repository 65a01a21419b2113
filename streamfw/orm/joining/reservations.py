"""Makes the sessions of concurrent tasks or threads in one handler run their transactions one after another.

With ``Sessions(join=True)``, the connections of all sessions (the *guests*) share one real connection. So the database
does not isolate them: ``for update`` excludes none of them, and the rollback of one would undo the writes of another.
So a guest *reserves* the connection from its first write or lock until its commit or rollback.

Reservations form a chain. The outermost belongs to the handler, and each has at most one *holder* nested inside it. The
code that a holder calls, and the tasks that it starts, make nested reservations. Other tasks wait.

Waiting could deadlock, because a holder may itself be awaiting the task that wants the connection. So after a while
with the same holder, that task *passes* it: it makes a nested reservation and goes on. Passing has two risks:

- The task may change a table that the holder relies on, because the holder has locked or written it. The holder is then
  *overtaken*. It may still commit, but a further write could lose an update, and fails the attempt.
- The task can read the holder's uncommitted writes. So timing can decide what is stored, and the holder's guest warns
  of that.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator, Set
from typing import Final

from sqlalchemy import util

PASS_AFTER_SECONDS = 1.0  # how long a task waits for the same holder before it passes
PASS_LOCKS_AFTER_SECONDS = 10.0  # the same, if the holder's locks or protected reads exclude that task
ALL_TABLES: Final = "*"
"""Stands for the tables of a statement whose reach is unknown, such as a setting."""
_POLL_SECONDS: Final = 0.001  # between the event loop's tries to get a `threading.Lock`


class Mutex:
    """A lock for SQLAlchemy's blocking API, which runs in a thread, or in a greenlet for an async engine."""

    def __init__(self, blocking: bool) -> None:
        self._lock = threading.Lock() if blocking else asyncio.Lock()
        self.release = self._lock.release
        self.locked = self._lock.locked

    def acquire(self, timeout: float | None = None) -> bool:
        """Acquire the lock from blocking code or a greenlet. Return False after `timeout` seconds."""
        if not isinstance(self._lock, asyncio.Lock):
            return self._lock.acquire(timeout=timeout or -1)
        return util.await_only(self._acquire_within(timeout) if timeout else self._lock.acquire())

    async def acquire_in_loop(self) -> None:
        """Acquire it from async code."""
        if isinstance(self._lock, asyncio.Lock):
            await self._lock.acquire()
            return
        while not self._lock.acquire(blocking=False):  # noqa: ASYNC110 - a thread cannot set an event of the loop
            await asyncio.sleep(_POLL_SECONDS)

    async def _acquire_within(self, timeout: float) -> bool:
        try:
            async with asyncio.timeout(timeout):
                await self.acquire_in_loop()
        except TimeoutError:
            return False
        return True


class Reservation:
    """The right to use the connection, nested in `outer`. The outermost reservation is the handler's."""

    def __init__(self, blocking: bool, outer: Reservation | None = None) -> None:
        self._blocking = blocking
        self._outer = outer
        self._inner_lock = Mutex(blocking)  # locked while `_holder` is set
        self._holder: Reservation | None = None  # the reservation within this one that has the connection
        self._thread = threading.get_ident()
        self._task = None if blocking else asyncio.current_task()
        self._is_over = False  # whether `end` has been called
        self._longest_wait = 0.0  # the most seconds for which another task has waited for it
        self.owner: object = None  # the task or thread of its guest
        self.tables: set[str] = set()  # the tables on which the guest relies
        self.overtaken_tables: set[str] = set()  # the tables that another task has changed since
        self.is_exclusive = False  # it has locks or settings, so a writer waits longer
        self.excludes_readers = False  # a reader waits longer too
        self.was_passed = False  # another task has stopped waiting for it
        self.on_pass: Callable[[], None] | None = None  # called when a task that has passed it gets the connection

    def reserve_nested(self, only_reads: bool) -> Reservation:
        """Return a new reservation within this one, once the current holder has ended or may be passed."""
        waited = 0.0
        while True:
            # This reservation has ended, so reserve one level further out.
            if self._outer is not None and self._outer._holder is not self:
                return self._outer.reserve_nested(only_reads)
            holder = self._holder
            if holder is not None and holder._allows_nested(only_reads):
                return holder.reserve_nested(only_reads)
            # Wait for the holder to end, in slices of `PASS_AFTER_SECONDS`.
            if self._inner_lock.acquire(PASS_AFTER_SECONDS):
                if self._outer is None or self._outer._holder is self:
                    self._holder = Reservation(self._blocking, self)
                    return self._holder
                self._inner_lock.release()  # this reservation has ended during the wait
            # Timed out with the same holder. `_allows_nested` uses this time to decide on passing.
            elif holder is not None and holder is self._holder:
                waited += PASS_AFTER_SECONDS
                holder._longest_wait = max(holder._longest_wait, waited)
            else:
                waited = 0.0  # the holder has changed, so there is progress

    def notify_passed(self) -> None:
        """Call `on_pass` of the other tasks' reservations that this one has passed."""
        for holder in self._overlapping():
            if holder.was_passed and holder.on_pass is not None and holder.owner != self.owner:
                holder.on_pass()

    def record_change(self, tables: Set[str]) -> None:
        """Record that this reservation's guest changes `tables`.

        Each enclosing or nested reservation of another task is overtaken, if it relies on one of these tables.
        """
        for holder in self._overlapping():
            if holder.owner == self.owner or not holder.tables:
                continue
            is_concurrent = holder.was_passed or self.was_passed  # otherwise one has started the other
            # `ALL_TABLES` conflicts with everything, but only between tasks that really run concurrently.
            if is_concurrent and ALL_TABLES in {*tables, *holder.tables}:
                holder.overtaken_tables |= tables
            else:
                holder.overtaken_tables |= (holder.tables & tables) - {ALL_TABLES}

    def is_overtaken(self, only_reads: bool) -> bool:
        """Return whether the owner must not go on, because a table that it relies on has changed.

        All of the owner's reservations count, because it may lock with one session, and write with another.
        """
        of_owner = [self, *(other for other in self._overlapping() if other.owner == self.owner and not other._is_over)]
        # A read is refused only after a change of unknown reach. A write is refused after any change.
        return any(
            ALL_TABLES in reservation.overtaken_tables if only_reads else reservation.overtaken_tables
            for reservation in of_owner
        )

    def _overlapping(self) -> Iterator[Reservation]:
        """Yield the reservations around this one, and those within it."""
        outer = self._outer
        while outer is not None:
            yield outer
            outer = outer._outer
        inner = self._holder
        while inner is not None:
            yield inner
            inner = inner._holder

    def end(self) -> None:
        """Give the connection to the next waiting task, as soon as the reservation within it has ended too."""
        self._is_over = True
        self.on_pass = None
        outer = self._outer
        if outer is None or self._holder is not None or outer._holder is not self:
            return
        outer._holder = None
        outer._inner_lock.release()
        if outer._is_over:  # its own end was waiting for this one
            outer.end()

    def _allows_nested(self, only_reads: bool) -> bool:
        """Return whether the caller may reserve within this reservation now. Set `was_passed` if it only passes it."""
        if self._is_of_caller():  # The same task or thread holds it. It took the reservation in a copy of its context.
            return True
        # The holder's task may have ended while its session goes on: before Python 3.12, `wait_for` runs a statement in
        # a task of its own.
        task_has_ended = self._task is not None and self._task.done()
        conflicts_with_locks = self.is_exclusive and not only_reads
        if task_has_ended and not conflicts_with_locks:
            return True
        may_pass = self._longest_wait >= (
            PASS_LOCKS_AFTER_SECONDS if conflicts_with_locks or self.excludes_readers else PASS_AFTER_SECONDS
        )
        self.was_passed |= may_pass
        return may_pass

    def _is_of_caller(self) -> bool:
        if self._blocking:
            return self._thread == threading.get_ident()
        return self._task is asyncio.current_task()

"""Locks on message ids, which keep the copies of a message from running at the same time in one process.

The *holder* of a lock is one call or transaction; see `open_verdict`. Middleware further out may pass a message to the
inbox several times, and may roll back a savepoint in between. So a lock is reentrant, and remembers the earlier calls.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Sequence
from contextlib import asynccontextmanager, suppress

import msgspec

from streamfw.message import Message, MessageBatch
from streamfw.outcome.asking import messages_of
from streamfw.unit_of_work import current_unit

from .after_verdict import Succeeded, open_verdict


class _Admission(msgspec.Struct):
    """The last call for a message. `stands` is false if a rollback to a savepoint has undone it, with its mark."""

    message: Message
    stands: Callable[[], bool]
    succeeded: bool = False


class IdLocks:
    """The locks of one inbox. A key is a consumer and a message id."""

    def __init__(self) -> None:
        self.by_key: dict[tuple[str, str], IdLock] = {}
        self.by_holder: dict[object, IdLock] = {}

    async def acquire(self, keys: set[tuple[str, str]], patience: float) -> IdLock | None:
        """Lock keys for the current call or transaction. Return None if others hold some after `patience` seconds."""
        holder = open_verdict() or object()
        while busy := [lock for lock in map(self.by_key.get, keys) if lock and lock.holder is not holder]:
            began = time.monotonic()
            if not await is_set_within(patience, busy[0].ended):
                return None
            patience -= time.monotonic() - began
        return self.enter(keys, holder)

    def enter(self, keys: set[tuple[str, str]], holder: object) -> IdLock:
        """Add free keys to the lock of `holder`. Each entry needs its `release`."""
        lock = self.by_holder.get(holder)
        if lock is None:
            lock = IdLock(holder)
            self.by_holder[holder] = lock
        lock.entries += 1
        lock.keys |= keys
        self.by_key.update(dict.fromkeys(keys, lock))
        return lock

    async def release(self, lock: IdLock, last_step: Callable[[], Awaitable[None]] | None = None) -> None:
        """End one entry. After the last one, run `last_step`, and then free the keys."""
        lock.entries -= 1
        if lock.entries:
            return
        del self.by_holder[lock.holder]
        lock.holder = None
        try:
            if last_step is not None:
                await last_step()
        finally:
            for key in lock.keys:
                del self.by_key[key]
            lock.ended.set()


class IdLock:
    """The ids of one holder. `early`: the messages whose marks its transaction has written with ``BEGIN``. `claimed`:
    the ids that it has claimed in the store."""

    def __init__(self, holder: object) -> None:
        self.holder = holder
        self.entries = 0
        self.early: Sequence[Message] = ()
        self.keys: set[tuple[str, str]] = set()
        self.claimed: set[str] = set()
        self.ended = asyncio.Event()
        self._admitted: dict[str, _Admission] = {}
        self._running: dict[tuple[str, str], asyncio.Event] = {}

    @asynccontextmanager
    async def one_at_a_time(self, keys: set[tuple[str, str]]) -> AsyncGenerator[bool, None]:
        """Wait for the calls that middleware runs at the same time for these keys. Yield whether there were any."""
        overlaps = False
        while busy := keys & self._running.keys():
            overlaps = True
            await self._running[busy.pop()].wait()
        ended = asyncio.Event()
        self._running.update(dict.fromkeys(keys, ended))
        try:
            yield overlaps
        finally:
            for key in keys:
                del self._running[key]
            ended.set()

    def sort(
        self, given: Message | MessageBatch, ids: Sequence[str | None], overlaps: bool, marks_first: bool
    ) -> tuple[set[str], list[str]]:
        """Return the ids whose call is repeated, and those to ask the store about. The others are duplicates.
        `marks_first`: an admitted message has its mark in the transaction, even if middleware swallowed its error."""
        repeated: set[str] = set()
        unknown: dict[str, None] = {}
        for message, identity in zip(messages_of(given), ids, strict=True):
            if identity is None:
                continue
            earlier = self._admitted.get(identity)
            if earlier is None or not earlier.stands():
                unknown[identity] = None
            elif marks_first and message is not earlier.message and not overlaps:
                continue
            elif not _has_had_effect(earlier, message, given, overlaps):
                repeated.add(identity)
        return repeated, list(unknown)

    def admit(
        self, given: Message | MessageBatch, ids: Sequence[str | None], duplicates: Collection[int]
    ) -> Callable[[Message], None]:
        """Note the messages that go to the handler. Return the function that notes the success of one."""
        unit = current_unit()
        stands = unit.watch.point() if unit is not None and unit.watch is not None else lambda: True
        admitted: dict[int, _Admission] = {}
        for place, (message, identity) in enumerate(zip(messages_of(given), ids, strict=True)):
            if identity is not None and place not in duplicates:
                admitted[id(message)] = self._admitted[identity] = _Admission(message, stands)

        def note_success(message: Message) -> None:
            if id(message) in admitted:
                admitted[id(message)].succeeded = True

        return note_success

    def done(self, succeeded: Succeeded) -> list[str]:
        """Return the ids to mark. If middleware has swallowed a failure, it may mean to publish the message again."""
        return [
            identity
            for identity, last in self._admitted.items()
            if last.succeeded and last.stands() and succeeded(last.message)
        ]


def _has_had_effect(earlier: _Admission, message: Message, given: Message | MessageBatch, overlaps: bool) -> bool:
    """Without a transaction, middleware may repeat a success because its own commit has failed."""
    is_copy = isinstance(given, MessageBatch) and message is not earlier.message
    return earlier.succeeded and (is_copy or overlaps or current_unit() is not None)


async def is_set_within(seconds: float, event: asyncio.Event) -> bool:
    """Wait at most `seconds` for an event, and return whether it is set."""
    with suppress(TimeoutError):
        async with asyncio.timeout(seconds):
            await event.wait()
    return event.is_set()

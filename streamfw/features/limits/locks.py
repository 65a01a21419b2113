"""Gives a subscriber with busy workers its turn at a lock.

Theory of operation
    Subscribers take turns at a lock as long as they keep asking for it; see `reservations`. One with a backlog asks
    only at the moment when a worker is free, and another subscriber may have the lock at each of these moments.

    So a refused lock is also asked for in the background. If its permit then goes back unused, and the next request is
    refused again, the subscriber has missed a turn, and is *owed* one. One worker then takes the message and waits for
    the lock, instead of beginning a later message. That goes on while further messages of the lock follow.

    No lock is kept for a busy worker, and no worker waits for a lock that one handler has had all the time.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

import msgspec

from streamfw.broker import Delivery
from streamfw.brokerkit.leases.waiters import ASK_AGAIN
from streamfw.contracts.limits import Limit, LimitKind
from streamfw.contracts.slot import Slot
from streamfw.contracts.supervisor import DONE, Pause, Supervisor

from .limiter import Limiter, _is_lock
from .reservations import MOST, Reservations

_TICK: Final = 0.05  # seconds between two looks; the gate decides when the store is asked again
_PATIENCE: Final = 10.0  # seconds for which a worker waits for a turn; the holder may need that worker


def limiter_of(limits: Sequence[Limit], reservations: Reservations, in_store: Collection[LimitKind]) -> Limiter:
    """Return the limiter for the limits of one subscriber."""
    kind = _LockLimiter if limits and all(map(_is_lock, limits)) else Limiter
    return kind(limits, reservations, in_store)


class _Wait(msgspec.Struct):
    """The wait for one lock. Times are those of the event loop.

    `asked_at`: the last refusal of a claim or a worker. `is_offered`: the last request was granted. `ended_at`: the end
    of the handler that has had the owed turn.
    """

    asked_at: float = 0.0
    is_offered: bool = False
    is_owed: bool = False
    ended_at: float = math.inf


class _LockLimiter(Limiter):
    """The limiter of a subscriber whose limits are all locks."""

    def __init__(
        self, limits: Sequence[Limit], reservations: Reservations | None = None, in_store: Collection[LimitKind] = ()
    ) -> None:
        super().__init__(limits, reservations, in_store)
        self._waits: dict[str, _Wait] = {}
        self._has_waiting_worker = False
        self._asking = Supervisor()

    def open(
        self,
        resume: Callable[[Delivery], bool],
        upcoming: Callable[[], Iterable[Delivery]] = tuple,
        owner: Supervisor | None = None,
    ) -> None:
        """See `Limiter.open`."""
        super().open(resume, upcoming, owner)
        self._asking = Supervisor(owner)

    async def close(self) -> None:
        """See `Limiter.close`."""
        await self._asking.close()
        await super().close()

    def interrupt(self, close: bool = False) -> None:
        """See `Limiter.interrupt`."""
        super().interrupt(close)
        self._waits.clear()

    @property
    def in_line(self) -> int:
        """See `Limiter.in_line`."""
        return super().in_line + self._has_waiting_worker

    async def reserve(self, keys: Collection[str]) -> set[str]:
        """See `Locks.reserve`. A key that is owed a turn passes without a permit."""
        granted = await self._ask(keys)
        owed = [key for key in keys if key not in granted and self._may_wait_for(key)]
        return granted.union(owed[:1])

    def note_front(self, keys: Collection[str]) -> None:
        """See `Locks.note_front`. No turn is owed for a message that was cancelled, or has run in another process."""
        self._waits = {key: wait for key, wait in self._waits.items() if key in keys}

    async def enter(self, message: Delivery | None = None, slot: Slot | None = None) -> bool:
        """See `Limiter.enter`."""
        if await super().enter(message, slot):
            return True
        if message is None or message.key is None:
            return False
        self._note_refusal(message.key)
        if not self._may_wait_for(message.key):
            return False
        return await self._wait_for_turn(message.key) and await super().enter(message, slot)

    def leave(self, message: Delivery | None = None) -> None:
        """See `Limiter.leave`."""
        super().leave(message)
        if message is None or message.key is None or (wait := self._waits.get(message.key)) is None:
            return
        if wait.is_owed:
            wait.ended_at = asyncio.get_running_loop().time()
        else:
            del self._waits[message.key]

    def _may_wait_for(self, key: str) -> bool:
        is_owed = key in self._waits and self._waits[key].is_owed
        return is_owed and not self._has_waiting_worker and not self._runs_here(key)

    def _runs_here(self, key: str) -> bool:
        now = asyncio.get_running_loop().time()
        return any(gate.used(now) for gate in self._key_named(key).gates)

    async def _wait_for_turn(self, key: str) -> bool:
        clock = asyncio.get_running_loop().time
        until = clock() + _PATIENCE
        self._has_waiting_worker = True
        try:
            while self._open and key in self._waits and self._waits[key].is_owed and clock() < until:
                if await self._ask([key]):
                    return True
                await asyncio.sleep(_TICK)
        finally:
            self._has_waiting_worker = False
        self._waits.pop(key, None)
        return False

    async def _ask(self, keys: Collection[str], in_background: bool = False) -> set[str]:
        granted = await super().reserve(keys)
        for key in keys:
            if key not in granted:
                self._note_refusal(key, in_background)
            elif (wait := self._waits.get(key)) is not None:
                wait.is_offered = True
        return granted

    def _note_refusal(self, key: str, in_background: bool = False) -> None:
        if not self._open or not self.keeps_jobs_at_source or self._runs_here(key):
            return
        if in_background and key not in self._waits:  # it was forgotten during the request
            return
        now = asyncio.get_running_loop().time()
        wait = self._waits.setdefault(key, _Wait())
        if wait.is_offered:
            wait = _Wait(is_owed=now < wait.ended_at + _PATIENCE)
            self._waits[key] = wait
        if not in_background:
            wait.asked_at = now
        if len(self._waits) > MOST:
            del self._waits[next(iter(self._waits))]
        self._asking.repeat("asking for locks", self._ask_for_busy_workers, _TICK)

    async def _ask_for_busy_workers(self) -> Pause:
        """Ask for the refused locks for which no claim and no worker keeps asking."""
        before = asyncio.get_running_loop().time() - 1.5 * ASK_AGAIN
        keys = [key for key, wait in self._waits.items() if not wait.is_offered and wait.asked_at < before]
        await self._ask(keys, in_background=True)
        return DONE if all(wait.is_offered for wait in self._waits.values()) else None

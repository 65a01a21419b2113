"""Combines concurrent calls, so that many workers share a statement or a round trip."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Generic, TypeVar

from streamfw.errors import BrokerClosed, BrokerRefused

__all__ = ["Combined"]

logger = logging.getLogger("streamfw")
T = TypeVar("T")
R = TypeVar("R")
_MOST: Final = 1000  # items of one call, unless a single caller has more
_TURNS: Final = 3  # of the event loop for gathering, because a worker may yield before its next message


class _Waiting(Generic[T, R]):
    """The items of one caller."""

    __slots__ = ("done", "items", "loop")

    def __init__(self, items: Sequence[T]) -> None:
        self.items = items
        self.loop = asyncio.get_running_loop()
        self.done: asyncio.Future[Sequence[R]] = self.loop.create_future()


class Combined(Generic[T, R]):
    """Calls `call` with the items of all callers that wait, and gives each caller its answers. `call` returns one
    answer per item.

    One call runs at a time. Callers that arrive meanwhile share the next one, so an idle caller never waits for others.
    If the items are refused, each caller's are tried alone, because one of them may be the reason.

    `gathers`: callers that were just answered get a moment to join the next call. Otherwise busy
    callers form two groups that alternate, which takes twice as many calls.
    """

    def __init__(self, call: Callable[[Sequence[T]], Awaitable[Sequence[R]]], gathers: bool = False) -> None:
        self._call = call
        self._turns = _TURNS if gathers else 0
        self._waiting: list[_Waiting[T, R]] = []
        self._task: asyncio.Task[None] | None = None
        self._loop: asyncio.AbstractEventLoop | None = asyncio._get_running_loop()
        self._has_warned = False

    async def __call__(self, items: Sequence[T]) -> Sequence[R]:
        """Return the answers for `items`. Raises what `call` raises."""
        waiting: _Waiting[T, R] = _Waiting(items)
        if waiting.loop is not self._loop:
            self._note_other_loop(waiting.loop)
        self._waiting.append(waiting)
        if self._task is None:
            self._task = asyncio.create_task(self._run(), name="streamfw combined calls")
        return await waiting.done

    def _note_other_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Warn if two event loops make calls. That works until their calls overlap, so it is not refused."""
        if self._loop is None or not self._loop.is_running():
            self._loop = loop
        elif not self._has_warned:
            self._has_warned = True
            logger.warning(
                "the app is used from a second event loop, as by asyncio.run(app.publish(..)) in a thread, which can "
                'hang (logged once). A `def` handler takes a parameter `out: Annotated[SyncPublisher[T], "a name"]`. '
                "Other threads use asyncio.run_coroutine_threadsafe with the loop of the app, or a SyncApp"
            )

    async def _run(self) -> None:
        group: list[_Waiting[T, R]] = []
        try:
            while self._waiting:
                group = self._next_group()
                if group:
                    await self._answer(group)
                for _ in range(self._turns):
                    await asyncio.sleep(0)
        finally:
            # Only after a cancellation is anybody left.
            for waiting in (*group, *self._waiting):
                if not waiting.done.done():
                    waiting.done.set_exception(BrokerClosed("the connection was closed meanwhile"))
            self._waiting.clear()
            self._task = None

    def _next_group(self) -> list[_Waiting[T, R]]:
        """Take callers until there are enough items. Those that have given up are left out."""
        waiting = [one for one in self._waiting if not one.done.cancelled()]
        count = 0
        taken = 0
        for one in waiting:
            count += len(one.items)
            if taken and count > _MOST:
                break
            taken += 1
        self._waiting = waiting[taken:]
        return waiting[:taken]

    async def _answer(self, group: Sequence[_Waiting[T, R]]) -> None:
        try:
            answers = await self._call([item for waiting in group for item in waiting.items])
        except Exception as error:
            if len(group) > 1 and isinstance(error, BrokerRefused):
                for waiting in group:
                    await self._answer([waiting])
                return
            for waiting in group:
                if not waiting.done.done():
                    waiting.done.set_exception(error)
            return
        first = 0
        for waiting in group:
            if not waiting.done.done():
                waiting.done.set_result(answers[first : first + len(waiting.items)])
            first += len(waiting.items)

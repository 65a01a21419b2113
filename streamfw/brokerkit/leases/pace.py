"""Keeps a silent server from outlasting the time that a lease has for reconnecting.

Theory of operation
    A user's timeouts say when a server counts as dead. They may be longer than a lease, and an attempt to connect that
    began during an outage may never be answered, even after its end. So the connections that renew leases follow the
    shortest term among those leases instead; `term` has the times.

    A statement without an answer is given up after `silence`, which leaves most of the term for a new connection.
    An attempt to connect is not given up early, because the server may only be slow. Further attempts begin beside it,
    and the first to succeed is used. So a server that is back is reached within `reconnect_pause`.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, TypeVar

from .term import longest_silence, reconnect_pause

T = TypeVar("T")
_MOST: Final = 4  # attempts at a time: the first, and the latest ones


class Pace:
    """The times of some connections. `failing`: the last statement or attempt to connect had no answer."""

    def __init__(self) -> None:
        self.term = math.inf
        self.silence = math.inf
        self.failing = False

    def serve(self, term: float) -> None:
        """Note that these connections renew leases with this term."""
        self.term = min(self.term, term)
        self.silence = longest_silence(self.term)

    async def connect(self, attempt: Callable[[], Awaitable[T]], close: Callable[[T], None]) -> T:
        """Return the first connection that an attempt opens, and `close` others. Raises the first attempt's error."""
        if self.term == math.inf:
            return await attempt()
        pause = reconnect_pause(self.term) if self.failing else self.silence
        first = asyncio.ensure_future(attempt())
        attempts = [first]
        self.failing = True
        try:
            while True:
                await asyncio.wait(attempts, timeout=pause, return_when=asyncio.FIRST_COMPLETED)
                done = [one for one in attempts if one.done()]
                for one in done:
                    attempts.remove(one)
                    if one.exception() is None:
                        self.failing = False
                        return one.result()
                if first in done:
                    return first.result()
                if not done:
                    if len(attempts) == _MOST:
                        _give_up(attempts.pop(1), close)
                    attempts.append(asyncio.ensure_future(attempt()))
                pause = reconnect_pause(self.term)
        finally:
            for one in attempts:
                _give_up(one, close)


def _give_up(attempt: asyncio.Future[T], close: Callable[[T], None]) -> None:
    attempt.cancel()
    attempt.add_done_callback(partial(_close_if_open, close))


def _close_if_open(close: Callable[[T], None], attempt: asyncio.Future[T]) -> None:
    if not attempt.cancelled() and attempt.exception() is None:
        close(attempt.result())

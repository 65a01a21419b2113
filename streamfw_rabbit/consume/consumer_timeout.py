"""Watches unsettled deliveries, because the server closes a channel if one of them takes too long.

https://www.rabbitmq.com/docs/consumers#acknowledgement-timeout (``consumer_timeout``, 30 minutes by default). The time
starts when a message is delivered to the channel, even if no handler has begun. From 4.3 on, the server ends the
consumer instead of the channel, and only for quorum queues. The source then opens a new channel in both cases.

A consumer that cannot give single messages back, as with an order, keeps the timeout from applying:

- Before 4.3, it parks them (see `parking`). That fails in the rare case that the server checks at the very moment of an
  acknowledgement.
- From 4.3 on, it *lifts* the timeout with an argument of its own. Otherwise the queue would take back only the overdue
  messages, and give them to a standby while their keys still run here.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections import deque
from collections.abc import Callable
from typing import Final

from streamfw_rabbit.errors import Closed, PreconditionFailed

log = logging.getLogger("streamfw.rabbit")

LOOKS = 32
"""The number of checks during the server's timeout."""

LIFTED_TIMEOUT: Final = {"x-consumer-timeout": 10 * 365 * 86_400_000}
"""The consumer's argument that overrides all other timeouts: ten years in milliseconds. No value means never."""

_TOO_LONG = 0.5 - 2 / LOOKS  # share of the timeout; at the next check it would still be less than a half
_PRECONDITION_FAILED = 406
_TOLD = re.compile(r"timed out\. Timeout value used: (\d+) ms")


def timeout_in(closed: Closed) -> float | None:
    """Return the server's timeout in seconds, if that is why it has closed a channel."""
    told = _TOLD.search(closed.text) if closed.code == _PRECONDITION_FAILED else None
    return None if told is None else int(told[1]) / 1000


def refuses_lifting(error: PreconditionFailed) -> bool:
    """Return whether the server has refused `LIFTED_TIMEOUT`, because the queue is no quorum queue."""
    return "invalid arg 'x-consumer-timeout'" in str(error)


class TimeoutClock:
    """Calls `look` with the loop's time, `LOOKS` times per timeout. It outlasts the channels of its source.

    `seconds` is the configured timeout, or the server's, once that has told a shorter one.
    """

    def __init__(self, where: str, seconds: float, look: Callable[[float], None]) -> None:
        self.seconds = seconds
        self._where = where
        self._look = look
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        """Look now, and again until `stop`."""
        self._set_timer()
        self._look(asyncio.get_running_loop().time())

    def _set_timer(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(self.seconds / LOOKS, self.start)

    def learn(self, told: float) -> None:
        """Follow the timeout that the server has named, if it is shorter and the clock has started."""
        if told >= self.seconds or self._timer is None:
            return
        text = "%s: the server's consumer_timeout is %g s; set the broker's option of that name, which is %g s"
        log.warning(text, self._where, told, self.seconds)
        self.seconds = told
        self._timer.cancel()
        self._set_timer()

    def stop(self) -> None:
        """Stop looking."""
        if self._timer is not None:
            self._timer.cancel()


class ConsumerTimeout:
    """Warns if a delivery is unsettled for half of `limit` seconds, once for all that have arrived by then. `where`:
    the subscriber, for the log. `stays`: the server will not take it back. `ordered`: the subscriber has an order."""

    def __init__(self, where: str, limit: float, stays: bool, ordered: bool = False) -> None:
        self._where = where
        self._limit = limit
        self._stays = stays
        self._ordered = ordered
        self._arrived: deque[tuple[float, int]] = deque()  # times of checks, and the last tag at each
        self._warned = 0

    def look(self, now: float, oldest: int, last: int) -> None:
        """Check the deliveries. `oldest`: the first unsettled tag. `last`: the last received tag. `now`: seconds."""
        arrived = self._arrived
        while arrived and arrived[0][1] < oldest:
            arrived.popleft()
        if arrived and now - arrived[0][0] >= self._limit / 2 and oldest > self._warned:
            self._warned = last
            text = "%s: a message has been here for %.0f s and is not settled; %s"
            log.warning(text, self._where, now - arrived[0][0], self._consequence())
        if last >= oldest and (not arrived or last > arrived[-1][1]):
            arrived.append((now, last))

    def _consequence(self) -> str:
        timeout = f"consumer_timeout, {self._limit:.0f} s"
        if self._stays:
            purpose = " to keep the order," if self._ordered else ""
            return f"it stays here beyond {timeout},{purpose} and later messages may wait for it"
        text = f"RabbitMQ takes back what is here when it takes longer than {timeout}, for others"
        if self._ordered:
            text += ". On a quorum queue, that breaks the order: lower prefetch=, or raise that timeout"
        return text

    def waiting(self, now: float) -> int:
        """Return the last tag that will soon have waited for half of the timeout. A handler may need the other half, so
        it must not start later than that."""
        last = 0
        for when, tag in self._arrived:
            if now - when < self._limit * _TOO_LONG:
                break
            last = tag
        return last

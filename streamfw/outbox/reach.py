"""Makes a relay that cannot reach its broker leave its keys to a relay that can.

Theory of operation
    Each relay that has no sign of an outage renews a *beat* in the store: a turn whose token all of them share. A relay
    that is cut off ends that beat. If it finds the beat again at a later look, another relay has renewed it. Then this
    relay *stands back*: its calls end, and its subscribers close their sources, which releases their keys.

    It returns when its broker answers a check, or when the beat is gone. So a single relay never stands back, and
    neither do relays that are all cut off. A broker may pass the check and still take no messages from this process.
    Then the relay rests first, twice as long each time.

    The subscriber of the write-ahead log goes on, because the server would keep its log if no relay read it. That
    subscriber moves its rows into a table meanwhile.

A publish that hangs when its relay stands back may arrive twice, and after later messages. A relay that reaches some
servers of a cluster is not cut off, and keeps all its keys.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final, Protocol

from streamfw.broker import Connection
from streamfw.contracts.store.relays import HeldRows
from streamfw.errors import BrokerError, OutcomeUnknown, PublishError, Unavailable
from streamfw.message import Outgoing

from .sharing import Sharing

logger = logging.getLogger("streamfw")
_BEAT: Final = 2  # the token; those of real turns are odd
_ASKING: Final = 4  # a token that only finds out whether there is a beat
_LOOKS: Final = 3  # for which a beat or a failed call counts
_MOST_DOUBLINGS: Final = 5
_Answers = Sequence[PublishError | None]


class Subscribers(Protocol):
    """The subscribers of a running app, by their handlers. An operator's pause of one stays as it is."""

    async def set_aside(self, handler: Callable[..., object]) -> None: ...

    async def bring_back(self, handler: Callable[..., object]) -> None: ...

    def is_paused(self, handler: Callable[..., object]) -> bool: ...

    def note_reached(self, broker: str) -> None: ...


def is_outage(answer: object) -> bool:
    """Return whether an answer may mean that the broker was not reached."""
    return isinstance(answer, Unavailable | OutcomeUnknown)


class Reach:
    """Watches the calls of one relay. `every`: the seconds between two looks.

    `reason`: why the relay stands back, or None.
    """

    def __init__(self, task: str, connection: Callable[[], Connection], every: float) -> None:
        self._task = task
        self._connection = connection
        self._every = every
        self._calls: dict[asyncio.Timeout, float] = {}  # with their beginnings
        self._answered_at = 0.0
        self._failed_at = 0.0
        self._rests_until = 0.0
        self._error = ""
        self._relapses = 0
        self._beats = False
        self.reason: str | None = None

    async def call(self, messages: Sequence[Outgoing], send: Callable[[], Awaitable[_Answers]]) -> _Answers:
        """Return the answers of `send`, unless the relay stands back."""
        if self.reason is not None:
            return [Unavailable(self._error, name=one.name, message_id=one.message_id) for one in messages]
        bound = asyncio.timeout(None)
        try:
            async with bound:
                self._calls[bound] = time.monotonic()
                answers = await send()
        except TimeoutError:
            if not bound.expired():
                raise
            return [OutcomeUnknown(self._error, name=one.name, message_id=one.message_id) for one in messages]
        finally:
            self._calls.pop(bound, None)
        if all(map(is_outage, answers)):
            self._failed_at = time.monotonic()
            self._error = str(answers[0])
        else:
            self._answered_at = time.monotonic()
            self._failed_at = 0.0
            self._relapses = 0
        return answers

    async def look(self, sharing: Sharing, turns: HeldRows, is_paused: bool) -> None:
        """Renew or end the beat, and set `reason`. Raises `BrokerError` if the store fails."""
        if self.reason is not None:
            await self._consider_return(sharing, turns)
        elif not is_paused and not await self._is_cut_off():
            self._beats = True
            await turns.take_turn(_beat_of(sharing.queue), _BEAT, _LOOKS * self._every)
        elif self._beats:
            await turns.take_turn(_beat_of(sharing.queue), _BEAT, 0.0)
            self._beats = False
        elif not is_paused and (able := await _able(sharing, turns)):
            await sharing.leave_to(able[0])
            self._stand_back()

    async def _is_cut_off(self) -> bool:
        """A call may also be long because it has many rows of one key, so only the check tells that it hangs."""
        now = time.monotonic()
        if self._failed_at and now < self._failed_at + _LOOKS * self._every:
            return True
        silent_since = max(self._answered_at, min(self._calls.values(), default=now))
        if not self._failed_at and now < silent_since + self._every / 2:
            return False
        if await self._answers():
            self._failed_at = 0.0
            return False
        return self._answered_at < now

    async def _answers(self) -> bool:
        """Return whether the broker passes its check."""
        try:
            async with asyncio.timeout(self._every / 2):
                health = await self._connection().check()
        except (BrokerError, TimeoutError) as error:
            self._error = str(error) or "the broker does not answer"
            return False
        if not health.ok:
            self._error = health.detail
        return health.ok

    def _stand_back(self) -> None:
        self._relapses = min(self._relapses + 1, _MOST_DOUBLINGS)
        self._rests_until = time.monotonic() + self._every * 2**self._relapses
        self.reason = f"{self._task} failed: {self._error}; this process leaves the messages to other relays"
        logger.warning("%s until it reaches the broker", self.reason)
        for bound in self._calls:
            with suppress(RuntimeError):  # it is ending already
                bound.reschedule(0)

    async def _consider_return(self, sharing: Sharing, turns: HeldRows) -> None:
        if not (answers := await self._answers()):
            self._rests_until = 0.0  # the check sees this fault
        if answers and time.monotonic() >= self._rests_until:
            self._failed_at = 0.0
            self.reason = None
            sharing.stand_in = None
            logger.info("%s: the broker answers, so this process takes part again", self._task)
        elif able := await _able(sharing, turns):
            await sharing.leave_to(able[0])
        else:
            self._failed_at = time.monotonic()
            self.reason = None
            sharing.stand_in = None
            logger.info("%s: no other relay reaches the broker, so this process takes part again", self._task)

    @property
    def has_failed(self) -> bool:
        """Whether the broker has not answered since a call failed."""
        return bool(self._failed_at)


def _beat_of(queue: str) -> str:
    return f"{queue} beat"


async def _able(sharing: Sharing, turns: HeldRows) -> list[str]:
    """Return the queues of the targets whose relays have a beat, and send the messages of this relay."""
    return [queue for queue in sharing.stand_ins() if not await turns.take_turn(_beat_of(queue), _ASKING, 0.0)]

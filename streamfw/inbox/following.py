"""Saves the work of a process whose messages other processes handle.

Theory of operation
    If every process gets every message, all of them would ask the store about each one at the same moment, and all but
    one in vain. So a process that has lost several messages in a row *follows*: its source reads later and more at a
    time, and one statement asks which of the waiting messages are handled or claimed. The others are claimed as usual,
    so a follower takes what a busy or dead process leaves. Whoever wins a message stops following.

    Processes that work on a backlog together would all try the same next messages, and advance no faster than one. So a
    follower that loses a claim pauses for a random time, which grows with the load of the store, and asks anew.

    Only a stored mark lets a message pass unhandled. So a wrong guess costs time, and never a message.

    A dead letter or a dropped message gets a mark too, or each other process would try it again. The source asks for
    that mark after the dead letter is stored. Later messages of its lane wait for it, so that no process handles it
    after them.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Final, TypeAlias

from streamfw.broker import Subscription
from streamfw.contracts.following import Followable
from streamfw.contracts.store.marks import MarkId
from streamfw.errors import BrokerError
from streamfw.message import Message
from streamfw.message.delivery import Delivery

__all__ = ["Followable", "Follower"]

_FOLLOWS: Final = 4  # messages that a process loses in a row until it follows
# Messages that one statement asks about, if so many wait.
_FEWEST = 64
_MOST = 1_000
_PAUSE: Final = 8  # times the duration of a lost claim, at most
_LONGEST_PAUSE: Final = 0.25  # seconds
_HANDLED: Final = 2.0  # seconds that the answer "handled" is used, because marks are removed some day
_UNHANDLED: Final = 0.09  # seconds that other answers are used
_Key: TypeAlias = tuple[str, int | None]
Ask: TypeAlias = Callable[[Sequence[str]], Awaitable[Mapping[str, float]]]


class Follower:
    """One subscriber of an inbox. `identify`: returns the id of a message's mark. `patience`: seconds that a worker may
    pause."""

    def __init__(self, subscription: Subscription, identify: Callable[[Message], str | None], patience: float) -> None:
        self._subscription = subscription
        self._identify = identify
        self._patience = min(patience, _LONGEST_PAUSE)
        # The latter: by the last statement.
        self._lost = 0
        self._found = 0
        self._seen: object = None
        self._source: Followable | None = None
        self._answers: dict[_Key, tuple[float | None, float]] = {}  # see `Marks.taken`, and until when that is used
        self._asking = asyncio.Lock()
        self._not_before = 0.0
        self.unmarked: dict[str, Delivery] = {}
        """Messages that have ended without a success, until they have their mark."""

    def _followable(self) -> Followable | None:
        """Return the source if it can follow. An app that runs again has a new one."""
        source = self._subscription.pump.source
        if source is not self._seen:
            self._seen = source
            self._source = source if isinstance(source, Followable) else None
            self._lost = 0
            self._answers = {}
            self._asking = asyncio.Lock()
            self.unmarked.clear()
        return self._source

    def note(self, won: int, lost: int) -> None:
        """Count the messages that this process may handle, and those that others have."""
        if (source := self._followable()) is not None:
            followed = self._lost >= _FOLLOWS
            self._lost = 0 if won else self._lost + lost
            if followed != (self._lost >= _FOLLOWS):
                source.follow(not followed)

    def ended(self, message: Message, write: Callable[[str], Awaitable[bool]]) -> None:
        """Note a dead letter or a dropped message, of any subscriber. `write`: marks it, unless another process is at
        work on it."""
        source = self._followable()
        if source is None or not isinstance(message, Delivery):
            return

        async def mark() -> bool:
            identity = None
            with suppress(Exception):  # of `key`, which has made it a dead letter
                identity = self._identify(message)
            if identity and not await write(identity):
                return False
            self.unmarked.pop(message.message_id, None)
            return True

        if source.before_settling(message, mark) and message.lane is not None:
            self.unmarked[message.message_id] = message

    def holds_back(self, messages: Iterable[Message]) -> bool:
        """Return whether an earlier message in the lane of one of these waits for its mark."""
        self.unmarked = {name: one for name, one in self.unmarked.items() if not one.lost}
        lanes = {one.lane for one in self.unmarked.values()}
        return any(isinstance(one, Delivery) and one.lane in lanes for one in messages)

    def collided(self, seconds: float) -> None:
        """Note that another process was faster, although no answer said so. The claim took `seconds`."""
        if (now := time.monotonic()) > self._not_before:
            self._not_before = now + min(self._patience, random.uniform(0, _PAUSE * seconds))
            self._answers = {key: answer for key, answer in self._answers.items() if answer[0] is not None}

    async def taken(self, ask: Ask, ids: Sequence[str], message: Message) -> dict[str, float]:
        """Return what is known of `Marks.taken` for `ids`. `message`: the first of them."""
        source = self._followable()
        if source is None or (self._lost < _FOLLOWS and not self._answers):
            return {}
        if self._lost >= _FOLLOWS and not all(map(self._has_answer, ids)):
            async with self._asking:
                if not all(map(self._has_answer, ids)):
                    if (pause := self._not_before - time.monotonic()) > 0:
                        await asyncio.sleep(pause)
                    await self._ask(ask, ids, source.waiting_from(message))
        now = time.monotonic()
        answers = [(one, *self._answers.pop(_key(one), (None, 0.0))) for one in ids]
        return {one: seconds for one, seconds, until in answers if seconds is not None and until > now}

    def _has_answer(self, one: str) -> bool:
        answer = self._answers.get(_key(one))
        return answer is not None and answer[1] > time.monotonic()

    async def _ask(self, ask: Ask, ids: Sequence[str], waiting: Iterable[Message]) -> None:
        now = time.monotonic()
        wanted = {_key(one): one for one in ids}
        self._answers = {key: answer for key, answer in self._answers.items() if answer[1] > now}
        answers = self._answers
        for message in islice(waiting, min(_FEWEST + 2 * self._found, _MOST)):
            with suppress(Exception):  # of `key`, which fails again where that counts
                if (one := self._identify(message)) and (key := _key(one)) not in answers:
                    wanted[key] = one
        found: dict[_Key, float] = {}
        with suppress(BrokerError):  # the same, because the id of a later message may be the reason
            found = {_key(one): seconds for one, seconds in (await ask(list(wanted.values()))).items()}
        now = time.monotonic()
        self._found = len(found)
        for key in wanted:
            seconds = found.get(key)
            self._answers[key] = seconds, now + (_HANDLED if seconds == 0 else _UNHANDLED)


def _key(one: str) -> _Key:
    """Return all that decides whether a message is handled."""
    return one, one.copy_of if isinstance(one, MarkId) else None

"""Lets the handlers of one subscriber run alone in the process, so that a crash can be blamed on their messages."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Protocol


class Member(Protocol):
    """A pump, as the other pumps of its app see it."""

    def stand_aside(self) -> None:
        """Begin and fetch nothing until `come_back`. The source cannot undo this with `PumpControl.release`."""

    def keep_waiting(self) -> None:
        """Let the deliveries that now wait for a retry or a limit go on waiting until `come_back`."""

    def come_back(self) -> None:
        """Continue, unless the source holds the pump."""

    async def quiesce(self, seconds: float) -> bool:
        """See `PumpControl.quiesce`."""

    def at_work(self) -> Sequence[object]:
        """See `PumpControl.at_work`."""

    async def commit_finished(self) -> None:
        """See `Source.commit_finished`."""


class Alone(Protocol):
    """Suspects that are being handled alone. `needs_others` is set when one of them waits for a reply."""

    needs_others: asyncio.Event


class Solo:
    """One per run of an app, over all its brokers. Reply queues are no members, because a suspect may need them.

    The source that has entered sets `alone` to learn of requests. `reason`: why it has entered, for the diagnosis.
    """

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._free = asyncio.Event()
        self._members: list[Member] = []
        self.owner: object | None = None
        self.alone: Alone | None = None
        self.reason = ""
        self._long_runners: dict[int, object] = {}  # deliveries by their `id`

    def join(self, member: Member) -> None:
        """Add a pump whose source is open."""
        self._members.append(member)
        if self.holds(member):
            member.stand_aside()

    def quit(self, member: Member) -> None:
        """Remove a pump whose handlers have ended."""
        self._members = [one for one in self._members if one is not member]

    async def enter(self, pump: object, patience: float | Callable[[], float], reason: str = "") -> bool:
        """Stop the handlers of all other pumps, until `leave`. Return False if some still run after `patience` seconds.
        A function is asked for these when it is this pump's turn.

        The entering pump's own waiting retries do not begin either. One pump enters at a time. Finished work is made
        durable, so that a crash does not repeat it.
        """
        await self._lock.acquire()
        self._free.clear()
        self.owner = pump
        self.reason = reason or "a message that may have killed its process runs apart"
        try:
            others = [member for member in self._members if member is not pump]
            self.keep_retries_waiting()
            for member in others:
                member.stand_aside()
            seconds = patience() if callable(patience) else patience
            quiet = all(await asyncio.gather(*(member.quiesce(seconds) for member in others)))
            await asyncio.gather(*(member.commit_finished() for member in self._members))
        except BaseException:
            self.leave()
            raise
        return quiet

    def keep_retries_waiting(self) -> None:
        """Keep the retries that wait in the entered pump from beginning, until `leave`."""
        for member in self._members:
            if member is self.owner:
                member.keep_waiting()

    def note_long_runners(self) -> None:
        """Note that the handlers that run now have outlasted a wait."""
        self._long_runners = {id(one): one for member in self._members for one in member.at_work()}

    @property
    def has_long_runner(self) -> bool:
        """Whether one of the handlers of `note_long_runners` still runs."""
        at_work = {id(one) for member in self._members for one in member.at_work()}
        self._long_runners = {key: one for key, one in self._long_runners.items() if key in at_work}
        return bool(self._long_runners)

    def holds(self, pump: object) -> bool:
        """Return whether this pump is stopped for the suspects of another one."""
        return self.owner is not None and self.owner is not pump

    async def wait_free(self, seconds: float) -> None:
        """Wait at most `seconds` for the next `leave`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                await self._free.wait()

    def note_request(self) -> None:
        """Note that the app waits for a reply, which may need the handler of another subscriber."""
        if self.alone is not None:
            self.alone.needs_others.set()

    def leave(self) -> None:
        """Let all handlers run again."""
        self.owner = None
        self.alone = None
        self._free.set()
        for member in self._members:
            member.come_back()
        self._lock.release()

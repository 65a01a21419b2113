"""Lets the handlers of one subscriber run alone in the process, so that a crash can be blamed on their messages."""

from __future__ import annotations

import asyncio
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

    async def commit_finished(self) -> None:
        """See `Source.commit_finished`."""


class Alone(Protocol):
    """Suspects that are being handled alone. `needs_others` is set when one of them waits for a reply."""

    needs_others: asyncio.Event


class Solo:
    """One per run of an app, over all its brokers. Reply inboxes are no members, because a suspect may need them.

    The source that has entered sets `alone` to learn of requests.
    """

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._members: list[Member] = []
        self.owner: object | None = None
        self.alone: Alone | None = None

    def join(self, member: Member) -> None:
        """Add a pump whose source is open."""
        self._members.append(member)
        if self.holds(member):
            member.stand_aside()

    def quit(self, member: Member) -> None:
        """Remove a pump whose handlers have ended."""
        self._members = [one for one in self._members if one is not member]

    async def enter(self, pump: object, patience: float) -> bool:
        """Stop the handlers of all other pumps, until `leave`. Return False if some still run after `patience` seconds.

        The entering pump's own waiting retries do not begin either. One pump enters at a time. Finished work is made
        durable, so that a crash does not repeat it.
        """
        await self._lock.acquire()
        self.owner = pump
        try:
            others = [member for member in self._members if member is not pump]
            for member in self._members:
                if member is pump:
                    member.keep_waiting()
                else:
                    member.stand_aside()
            quiet = all(await asyncio.gather(*(member.quiesce(patience) for member in others)))
            await asyncio.gather(*(member.commit_finished() for member in self._members))
        except BaseException:
            self.leave()
            raise
        return quiet

    def holds(self, pump: object) -> bool:
        """Return whether this pump is stopped for the suspects of another one."""
        return self.owner is not None and self.owner is not pump

    def note_request(self) -> None:
        """Note that the app waits for a reply, which may need the handler of another subscriber."""
        if self.alone is not None:
            self.alone.needs_others.set()

    def leave(self) -> None:
        """Let all handlers run again."""
        self.owner = self.alone = None
        for member in self._members:
            member.come_back()
        self._lock.release()

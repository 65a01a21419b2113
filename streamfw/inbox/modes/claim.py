"""The mode "claim": claims the id before the handler, and turns the claim into a mark when the success is final.

So no two processes work on one message at the same time. `Inbox` renews the claims, which expire if the process dies.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial

from streamfw.broker import UnitOfWork
from streamfw.contracts.store.marks import owner_name
from streamfw.errors import BrokerError, BrokerRefused
from streamfw.inbox.after_verdict import Succeeded
from streamfw.inbox.locks import IdLock
from streamfw.message import Message
from streamfw.outcome import Retry

from .base import Mode


class ClaimMode(Mode):
    """The store answers with the ids that are *taken*: 0 for a mark, or the seconds left of another process's claim."""

    guarantee = "one process at a time handles a message, and again only if it dies before its mark"

    async def find_new(self, lock: IdLock, ids: Sequence[str], first: Message, unit: UnitOfWork | None) -> set[str]:
        """Claim the ids. If another process works on one, retry the call later without using an attempt."""
        state = self.state
        taken = await self.follower.taken(partial(state.marks.taken, self.consumer, state.owner), ids, first)
        if not any(taken.values()) and (wanted := [identity for identity in ids if identity not in taken]):
            taken.update(await self._claim(wanted))
            lock.claimed |= set(wanted).difference(taken)

        if claims_of_others := [seconds for seconds in taken.values() if seconds]:
            self.follower.note(won=0, lost=len(claims_of_others))
            left = min(claims_of_others)
            age = state.term - left  # a young claim is probably finished soon
            raise Retry(after=min(left + 0.05, max(state.retry_after, age)), counted=False)
        return lock.claimed.intersection(ids)

    async def _claim(self, ids: Sequence[str]) -> Mapping[str, float]:
        state = self.state
        began = time.monotonic()
        try:
            taken = await state.watched(state.marks.claim(self.consumer, ids, state.owner, state.term))
        except BrokerRefused as error:
            if not owner_name(state.owner):
                raise
            # A newer process has our name. It gets the messages, so this one ends, and no attempt is counted.
            state.replaced = error
            state.ending.set()
            raise Retry(after=state.lease, counted=False) from error
        if taken:
            self.follower.collided(time.monotonic() - began)
        return taken

    async def finish(self, lock: IdLock, succeeded: Succeeded) -> None:
        """Mark the messages that have succeeded, and give up the claims of the others."""
        state = self.state
        if done := lock.done(succeeded):
            await state.written(partial(state.marks.finish, self.consumer, done, state.owner))
        if failed := sorted(lock.claimed.difference(done)):
            with suppress(BrokerError):  # the claims expire, and the handler's own outcome counts
                await state.watched(state.marks.release(self.consumer, failed, state.owner))

    async def mark_failed(self, identity: str) -> bool:
        """See `Mode.mark_failed`."""
        state = self.state
        if taken := await state.marks.claim(self.consumer, [identity], state.owner, state.term):
            return taken[identity] == 0
        await state.marks.finish(self.consumer, [identity], state.owner)
        return True

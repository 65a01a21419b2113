"""The steps that all modes share: lock the ids, ask which are new, and call the handler without the duplicates."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from functools import partial
from typing import Final

from streamfw.broker import UnitOfWork
from streamfw.component import Component, UsingSubscriber
from streamfw.contracts.slot import untimed
from streamfw.contracts.store.marks import MarkId
from streamfw.contracts.store.transactions import LOCK_WAIT
from streamfw.errors import BrokerError
from streamfw.inbox.after_verdict import Succeeded, after_verdict, call_noting_successes
from streamfw.inbox.following import Follower
from streamfw.inbox.identifier import Identifier
from streamfw.inbox.locks import IdLock
from streamfw.inbox.state import InboxState
from streamfw.message import Message, MessageBatch
from streamfw.message.delivery import Delivery
from streamfw.outcome import ACK, Retry
from streamfw.outcome.asking import messages_of
from streamfw.unit_of_work import add_step
from streamfw.vocabulary.middleware import Next

_HELD_BACK: Final = 0.1  # seconds until the next try, while an earlier message of the lane waits for its mark


class Mode(ABC):
    """An inbox for one subscriber. `inner` is the middleware between the inbox and the handler."""

    guarantee: str
    marks_first = False
    """Whether `find_new` already writes the marks."""

    def __init__(
        self, state: InboxState, subscriber: UsingSubscriber, ids: Identifier, inner: Sequence[object]
    ) -> None:
        self.state = state
        self.consumer = ids.consumer
        self.identify = ids.identify
        self._inner = [layer for layer in inner if isinstance(layer, Component)]
        self._patience = min(state.retry_after, (subscriber.subscription.timeout or math.inf) / 10)
        self.follower = Follower(subscriber.subscription, ids.identify, self._patience)

    @abstractmethod
    async def find_new(self, lock: IdLock, ids: Sequence[str], first: Message, unit: UnitOfWork | None) -> set[str]:
        """Ask the store, and return the ids to handle. `first` is the first message of the call."""

    @abstractmethod
    async def finish(self, lock: IdLock, succeeded: Succeeded) -> None:
        """Store the final verdict. It is called once, just before the ids are unlocked."""

    async def mark_failed(self, identity: str) -> bool:
        """Mark a dead letter or a dropped message; see `Follower`. Return False if another process works on it."""
        await self.state.marks.add(self.consumer, [identity])
        return True

    async def call(self, given: Delivery | MessageBatch, call_next: Next) -> object:
        """The middleware. While a message is locked or the store is away, it is retried without using an attempt."""
        messages = messages_of(given)
        ids = [self.identify(message) for message in messages]
        keys = {(self.consumer, MarkId.of(identity).message_id) for identity in ids if identity is not None}
        if not keys:
            return await call_next(given)
        if self.follower.unmarked and self.follower.holds_back(messages):
            raise Retry(after=_HELD_BACK, counted=False)

        is_shared = given.unit is not None and given.unit.terms.shared
        lock = await self.state.locks.acquire(keys, LOCK_WAIT if is_shared else self._patience)
        if lock is None:
            raise Retry(after=self.state.retry_after, counted=False)
        try:
            async with lock.one_at_a_time(keys) as overlaps:
                duplicates = await self._find_duplicates(lock, given, messages, ids, overlaps)
                note_success = lock.admit(given, ids, set(duplicates))
                call = partial(self._call_without, duplicates, given, call_next)
                return await call_noting_successes(given, call, note_success, is_final=False)
        finally:
            if lock.early:  # The transaction holds the lock too. A further step would prevent a chained commit.
                await self.state.locks.release(lock)
            else:
                await after_verdict(partial(self._release, lock), if_detached=True)

    async def _release(self, lock: IdLock, succeeded: Succeeded) -> None:
        await self.state.locks.release(lock, partial(self.finish, lock, succeeded))

    async def _find_duplicates(
        self,
        lock: IdLock,
        given: Delivery | MessageBatch,
        messages: Sequence[Message],
        ids: list[str | None],
        overlaps: bool,
    ) -> list[int]:
        """Return the places of the duplicates, and let the inner components hear of them."""
        new, unknown = lock.sort(given, ids, overlaps, self.marks_first)
        if unknown:
            try:
                with untimed():
                    found = await self.find_new(lock, unknown, messages[0], given.unit)
            except BrokerError as error:
                if not error.transient:
                    raise
                raise Retry(after=self.state.retry_after, counted=False) from error
            self.follower.note(won=len(found), lost=len(unknown) - len(found))
            new |= found

        duplicates = _repeated(ids, new)
        for place in duplicates if self._inner else ():
            if ids.index(ids[place]) == place:  # not a second copy in this batch, whose first one may still fail
                await add_step(partial(self._tell_inner, messages[place]))
        return duplicates

    def _tell_inner(self, duplicate: Message) -> None:
        for component in self._inner:
            component.message_ended(duplicate, ACK)

    async def _call_without(self, duplicates: Sequence[int], given: Delivery | MessageBatch, call_next: Next) -> object:
        self.state.duplicates += len(duplicates)
        if not duplicates:
            return await call_next(given)
        if isinstance(given, MessageBatch) and len(duplicates) < len(given.messages):
            return await call_next(given.without(duplicates))
        return None


def _repeated(ids: Sequence[str | None], new: set[str]) -> list[int]:
    """Return the places of messages that are not in `new`, or that are twice in this batch."""
    found = []
    left = set(new)
    for place, one in enumerate(ids):
        if one is not None:
            if one not in left:
                found.append(place)
            left.discard(one)
    return found

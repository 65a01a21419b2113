"""Marks of publishes, which stop the copies that streamfw's own senders make.

Theory of operation
    The relay of an outbox and `Tracked` send a message again if they do not know that it has arrived. The message id
    cannot identify such a copy, because a publisher may give one id to several messages. So each publish gets a random
    *stamp* when it is stored, and all its copies have that stamp in a header. Each *send* of it also gets a random
    label, in another header. The marks are rows of the inbox's table.

    Only a message with the stamp of a marked publish and *another* label is a copy. The same label means that something
    else has repeated the headers: a handler that passes them on, or a service that resets or copies a row of its table.

    A handler whose transaction also settles its message marks the stamp in that transaction; see `once_per_publish`.
    A message without a stamp costs no statement.

    These subscribers have not asked for an inbox. If the database refuses the marks, for lack of the table or of a
    right, a subscriber therefore warns and goes on without marks.
"""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from typing import Final, NamedTuple

from streamfw.broker import Subscription
from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.component import Component, UsingSubscriber
from streamfw.contracts.slot import untimed
from streamfw.contracts.store.marks import MarkId, Marks
from streamfw.errors import ArgumentError, BrokerError
from streamfw.message import NO_HEADERS, SEND, STAMP, Message, MessageBatch
from streamfw.message.delivery import Delivery
from streamfw.outcome import ACK, Retry
from streamfw.unit_of_work import CURRENT_UNIT, add_step
from streamfw.vocabulary.middleware import Call

logger = logging.getLogger("streamfw")
_KEEP: Final = 7 * 24 * 3600.0  # seconds, as in an inbox; a relay that was killed may be away for days
_AWAY: Final = 1.0  # seconds until a message is tried again whose mark met an outage or a lock
_REFUSED_FOR: Final = 600.0  # seconds without marks after a refusal
_PRUNE: Final = 5.0  # seconds between two removals of old marks
_STEP: Final = 2_000  # marks that one removal takes at most
_MARKED: Final = 1  # the tag that every mark has
_IN_COLUMN: Final = STAMP.encode()
_REFUSED: Final = (
    "%s: a message that an outbox or Tracked sends twice can be handled twice, because the database refuses the marks "
    "of the inbox: %s"
)


def new_stamp() -> str:
    """Return the stamp for one publish, or the label for one send."""
    return os.urandom(8).hex()


class Send(NamedTuple):
    """One send of a publish. The publish has one mark, with a tag that every mark has and the tags of some sends."""

    publish: str
    label: bytes

    def any_mark(self, keep: float | None = None) -> MarkId:
        """Return an id that counts as marked if any send of the publish is. Adding that id marks this send."""
        return self._mark(_MARKED, self._tag(), keep)

    def own_mark(self, keep: float | None = None) -> MarkId:
        """Return an id that counts as marked only if this send is. Adding that id marks this send."""
        return self._mark(self._tag(), _MARKED, keep)

    def _tag(self) -> int:
        return int.from_bytes(blake2b(self.label, digest_size=8).digest(), signed=True)

    def _mark(self, asked: int, added: int, keep: float | None) -> MarkId:
        mark = MarkId(f"{self.publish}#{asked}")
        mark.message_id = self.publish
        mark.tag = asked
        mark.content = added
        mark.keep = keep
        return mark


def send_of(message: Message) -> Send | None:
    """Return the send that has brought a message, or None if the message has no stamp.

    The message id is a part of the publish's name, because a new message may have all headers of another.
    """
    try:
        stamp = message.headers.raw(STAMP)
    except ArgumentError:  # the handler gets this error if it reads the headers
        return None
    if not stamp:
        return None
    identity = b""
    if not (isinstance(message, Delivery) and message.local_id):
        identity = message.message_id.encode("utf-8", "surrogatepass")
    publish = blake2b(stamp + b" " + identity, digest_size=12).hexdigest()
    return Send(f"publish {publish}", message.headers.raw(SEND) or b"")


class PublishMarks:
    """The marks of publishes in one database. `where` names their user in the log."""

    def __init__(self, where: str, marks: Callable[[], Marks]) -> None:
        self.marks = marks
        self._where = where
        self._refused_until = 0.0
        self._prune_at = 0.0

    @property
    def refused(self) -> bool:
        """Whether the database has lately refused the marks."""
        return time.monotonic() < self._refused_until

    def note_refusal(self, error: BrokerError) -> None:
        """Warn, and do without marks for some minutes."""
        if not self.refused:
            logger.warning(_REFUSED, self._where, error)
        self._refused_until = time.monotonic() + _REFUSED_FOR

    @property
    def should_prune(self) -> bool:
        """Whether `prune` is due. Callers ask after they have marked, so an idle subscriber sends no statement."""
        return time.monotonic() >= self._prune_at

    async def prune(self) -> None:
        """Remove some old marks. A failure only leaves them for the next time."""
        if not self.should_prune:
            return
        self._prune_at = time.monotonic() + _PRUNE
        with suppress(BrokerError):
            if await self.marks().expire((), _KEEP, _STEP) >= _STEP:
                self._prune_at = 0.0


def once_per_publish(call: Call, subscriber: UsingSubscriber, marks: Callable[[], Marks]) -> Call:
    """Return `call` without the copies of publishes that have had their effect. It must run in a transaction of the
    database that has the `marks`."""
    stamped = _StampedCall(call, subscriber, PublishMarks(subscriber.where, marks))

    def call_once(message: Message | MessageBatch) -> Awaitable[object]:
        if isinstance(message, MessageBatch):
            if any(_may_have_stamp(one) for one in message.messages):
                return stamped.call(message, message.messages)
        elif message.raw_headers is not None and _may_have_stamp(message):
            return stamped.call(message, [message])
        return call(message)

    return call_once


def consumer_of_stamps(subscription: Subscription) -> str:
    """Return the name under which a subscriber marks publishes."""
    if isinstance(subscription.source, QueueTable):
        return f"/{subscription.name}"  # all groups share the rows of such a table
    return f"{subscription.group}/{subscription.name}"


def _may_have_stamp(message: Message) -> bool:
    """Return False for most messages without a stamp. Their headers are not decoded."""
    raw = message.raw_headers
    if type(raw) is bytes:
        return _IN_COLUMN in raw
    return raw is not None and raw is not NO_HEADERS


class _StampedCall:
    """Calls the handler of one subscriber for messages that may have a stamp."""

    def __init__(self, call: Call, subscriber: UsingSubscriber, store: PublishMarks) -> None:
        self._call = call
        self._store = store
        self._components = [one for one in subscriber.middleware if isinstance(one, Component)]
        self._consumer = consumer_of_stamps(subscriber.subscription)

    async def call(self, given: Message | MessageBatch, messages: Sequence[Message]) -> object:
        """Mark the publishes of `messages`, and call the handler without the copies."""
        if self._store.refused:
            return await self._call(given)
        try:
            with untimed():
                copies = await self._mark(messages)
        except BrokerError as error:
            if error.transient:
                raise Retry(after=_AWAY, counted=False) from error
            self._store.note_refusal(error)
            raise Retry(after=0.0, counted=False) from error  # the failed statement may have ended the transaction
        if not copies:
            return await self._call(given)
        await add_step(partial(self._tell_components, [messages[place] for place in copies]))
        if isinstance(given, MessageBatch) and len(copies) < len(messages):
            return await self._call(given.without(copies))
        return None

    async def _mark(self, messages: Sequence[Message]) -> list[int]:
        """Return the places of the copies."""
        sends = {place: send for place, one in enumerate(messages) if (send := send_of(one)) is not None}
        if not sends:
            return []
        first: dict[str, Send] = {}
        for send in sends.values():
            first.setdefault(send.publish, send)
        marks = self._store.marks()
        unit = CURRENT_UNIT.get()
        assert unit is not None
        added = await marks.add(self._consumer, [send.any_mark(_KEEP) for send in first.values()], unit)
        new = {send for send in first.values() if send.any_mark() in added}
        if self._store.should_prune:
            await add_step(self._store.prune)
        later = {place: send for place, send in sends.items() if send not in new}
        if not later:
            return []
        # Unlike `known`, `add` also sees the marks of this transaction.
        others = await marks.add(self._consumer, [send.own_mark(_KEEP) for send in later.values()], unit)
        return [place for place, send in later.items() if send.own_mark() in others]

    def _tell_components(self, copies: Sequence[Message]) -> None:
        for component in self._components:
            for copy in copies:
                component.message_ended(copy, ACK)

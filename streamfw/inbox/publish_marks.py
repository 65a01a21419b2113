"""Lets a subscriber without an inbox skip the duplicates that streamfw's own senders make.

The relay of an outbox and `Tracked` send a message again if they do not know that it has arrived. The message id cannot
identify such a copy, because a publisher may give one id to several messages. So these senders add two random headers:

- The *stamp* identifies one *publish*. It is made when the message is stored, so all copies have the same stamp.
- The *label* identifies one *send*. Each try to send the message gets a new label.

A handler whose transaction also settles its message writes a *mark* for the stamp and the label in that transaction;
see `once_per_publish`. The marks are rows of the inbox's table. A message without a stamp costs no statement.

A message is skipped only if its stamp is marked and its label is not. The same label means that something else has
repeated the headers: a handler that passes them on, or a service that resets or copies a row of its table. Such a
message is handled.

If the database refuses the marks, for lack of the table or of a right, a message with a stamp waits.

A user's table without a column for headers cannot store a stamp. There the transaction that inserts the row writes the
mark, so that a copy inserts nothing; see `mark_of_insert`.
"""

from __future__ import annotations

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
from streamfw.contracts.store.marks import MarkId, Marks
from streamfw.contracts.worker_state import untimed
from streamfw.errors import ArgumentError, BrokerError
from streamfw.message import NO_HEADERS, SEND_HEADER, STAMP_HEADER, Message, MessageBatch, Outgoing
from streamfw.message.delivery import Delivery
from streamfw.outcome import ACK, Alone, Retry
from streamfw.unit_of_work import CURRENT_UNIT, add_step
from streamfw.vocabulary.middleware import Call

from .waiting import describe_refusal, wait_for_remedy

_KEEP_SECONDS: Final = 7 * 24 * 3600.0  # as in an inbox; a relay that was killed may be down for days
_RETRY_SECONDS: Final = 1.0  # until a message is tried again whose mark met an outage or a lock
_PRUNE_SECONDS: Final = 5.0  # between two removals of old marks
_PRUNE_BATCH_SIZE: Final = 2_000  # marks that one removal takes at most
_COMMON_TAG: Final = 1  # the tag that every mark has
_STAMP_BYTES: Final = STAMP_HEADER.encode()  # the header's name, as it occurs in undecoded headers


def new_stamp() -> str:
    """Return the stamp for one publish, or the label for one send."""
    return os.urandom(8).hex()


class PublishSend(NamedTuple):
    """One send of a publish.

    The store has one mark for the publish, with a set of integer *tags*: `_COMMON_TAG`, and a hash of the label of each
    send that was seen. A `MarkId` searches for its `tag`, and adding it stores both its `tag` and its `content`.
    """

    publish: str
    label: bytes

    def any_mark(self, keep: float | None = None) -> MarkId:
        """Return an id that counts as marked if any send of the publish is. Adding that id marks this send."""
        return self._mark(_COMMON_TAG, self._tag(), keep)

    def own_mark(self, keep: float | None = None) -> MarkId:
        """Return an id that counts as marked only if this send is. Adding that id marks this send."""
        return self._mark(self._tag(), _COMMON_TAG, keep)

    def _tag(self) -> int:
        return int.from_bytes(blake2b(self.label, digest_size=8).digest(), signed=True)

    def _mark(self, searched_tag: int, extra_tag: int, keep: float | None) -> MarkId:
        mark = MarkId(f"{self.publish}#{searched_tag}")
        mark.message_id = self.publish
        mark.tag = searched_tag
        mark.content = extra_tag
        mark.keep = keep
        return mark


def send_of(message: Message) -> PublishSend | None:
    """Return the send that has brought a message, or None if the message has no stamp.

    The message id is a part of the publish's name, because a new message may have all headers of another.
    """
    try:
        stamp = message.headers.raw(STAMP_HEADER)
    except ArgumentError:  # the handler gets this error if it reads the headers
        return None
    if not stamp:
        return None
    # An id that this process has made up (`local_id`) differs for each copy, so it is left out.
    identity = b""
    if not (isinstance(message, Delivery) and message.local_id):
        identity = message.message_id.encode("utf-8", "surrogatepass")
    return _send(stamp, identity, message.headers.raw(SEND_HEADER))


def _send(stamp: bytes, identity: bytes, label: bytes | None) -> PublishSend:
    publish = blake2b(stamp + b" " + identity, digest_size=12).hexdigest()
    return PublishSend(f"publish {publish}", label or b"")


def mark_of_insert(table: QueueTable, message: Outgoing) -> tuple[str, MarkId] | None:
    """Return the consumer and the mark to write with the row of a message, or None if the row needs no mark.

    The message is a copy if that mark exists without its `MarkId.tag`.
    """
    if table.headers is not None or not (stamp := message.headers.raw(STAMP_HEADER)):
        return None
    send = _send(stamp, message.message_id.encode("utf-8", "surrogatepass"), message.headers.raw(SEND_HEADER))
    return f"/{message.name}", send.own_mark(_KEEP_SECONDS)


class PublishMarks:
    """The marks of publishes in one database."""

    def __init__(self, marks: Callable[[], Marks]) -> None:
        self.marks = marks
        self._prune_at = 0.0

    @property
    def should_prune(self) -> bool:
        """Whether `prune` is due.

        Callers check this after they have marked, so an idle subscriber sends no statement.
        """
        return time.monotonic() >= self._prune_at

    async def prune(self) -> None:
        """Remove some old marks. A failure only leaves them for the next time."""
        if not self.should_prune:
            return
        self._prune_at = time.monotonic() + _PRUNE_SECONDS
        with suppress(BrokerError):
            if await self.marks().expire((), _KEEP_SECONDS, _PRUNE_BATCH_SIZE) >= _PRUNE_BATCH_SIZE:
                self._prune_at = 0.0  # more may be left


def once_per_publish(call: Call, subscriber: UsingSubscriber, marks: Callable[[], Marks]) -> Call:
    """Wrap `call`, so that it skips the copies of publishes that have had their effect.

    It must run in a transaction of the database that has the `marks`.
    """
    stamped = _StampedCall(call, subscriber, PublishMarks(marks))

    def call_once(message: Message | MessageBatch) -> Awaitable[object]:
        if isinstance(message, MessageBatch):
            if any(_may_have_stamp(member) for member in message.messages):
                return stamped.call(message, message.messages)
        elif message.raw_headers is not None and _may_have_stamp(message):  # The first test saves a call.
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
        return _STAMP_BYTES in raw
    return raw is not None and raw is not NO_HEADERS


class _StampedCall:
    """Calls the handler of one subscriber for messages that may have a stamp."""

    def __init__(self, call: Call, subscriber: UsingSubscriber, store: PublishMarks) -> None:
        self._call = call
        self._store = store
        self._subscription = subscriber.subscription
        self._components = [layer for layer in subscriber.middleware if isinstance(layer, Component)]
        self._consumer = consumer_of_stamps(subscriber.subscription)

    async def call(self, message_or_batch: Message | MessageBatch, messages: Sequence[Message]) -> object:
        """Mark the publishes of `messages`, and call the handler without the copies."""
        try:
            with untimed():  # The wait does not count towards the handler's timeout.
                copies = await self._mark_publishes(messages)
        except BrokerError as error:
            if error.transient:
                raise Retry(after=_RETRY_SECONDS, counted=False) from error
            has_others = any(send_of(message) is None for message in messages)
            if has_others:  # A transaction has one outcome, and the messages without a stamp need not wait.
                raise Alone() from error
            raise wait_for_remedy(self._subscription, describe_refusal(error)) from error
        if not copies:
            return await self._call(message_or_batch)
        # `add_step` runs a function after the commit.
        await add_step(partial(self._notify_components, [messages[index] for index in copies]))
        if isinstance(message_or_batch, MessageBatch) and len(copies) < len(messages):
            return await self._call(message_or_batch.without(copies))
        return None

    async def _mark_publishes(self, messages: Sequence[Message]) -> list[int]:
        """Mark the publishes of these messages in the current transaction, and return the indexes of the copies."""
        sends = {index: send for index, message in enumerate(messages) if (send := send_of(message)) is not None}
        if not sends:
            return []
        # Step 1: mark each publish. `add` returns the marks that are new, and the first send of such a publish is no
        # copy.
        first_sends: dict[str, PublishSend] = {}
        for send in sends.values():
            first_sends.setdefault(send.publish, send)
        marks = self._store.marks()
        unit = CURRENT_UNIT.get()
        assert unit is not None
        added = await marks.add(self._consumer, [send.any_mark(_KEEP_SECONDS) for send in first_sends.values()], unit)
        new_sends = {send for send in first_sends.values() if send.any_mark() in added}
        if self._store.should_prune:
            await add_step(self._store.prune)
        later_sends = {index: send for index, send in sends.items() if send not in new_sends}
        if not later_sends:
            return []
        # Step 2: a send of a marked publish is a copy if its label is new. `add` is used for this test, because unlike
        # `known` it also sees the marks of this transaction.
        other_labels = await marks.add(
            self._consumer, [send.own_mark(_KEEP_SECONDS) for send in later_sends.values()], unit
        )
        return [index for index, send in later_sends.items() if send.own_mark() in other_labels]

    def _notify_components(self, copies: Sequence[Message]) -> None:
        """Report the skipped copies to the subscriber's components as acknowledged."""
        for component in self._components:
            for copy in copies:
                component.message_ended(copy, ACK)

"""Tells messages apart that have the same id.

An id that a broker makes from a position returns when the topic or stream is created again. Such a message is known by
its id, time and content. A copy of it, such as a requeued dead letter, has the id and the content but another time.

A position in a database's log returns after a restore. Such a message is known by its id and time. Its mark also has
the plain tag, which is all that an earlier release writes and reads.

A pattern or a binding brings messages of several names to one subscriber. Such a message is known by its id and name.
Its mark also has the tag without the name, which is all that 0.6 writes and reads. A mark with only that tag counts for
every name.

0.7 knows a message that has made a detour by the name under which it returned. That name gives the `former` tag.

The tags are stored, so their recipe must never change.
"""

from __future__ import annotations

import re
from hashlib import blake2b

from streamfw.contracts.store.marks import MarkId
from streamfw.message import ORIGIN, ORIGIN_OFFSET, ORIGIN_PARTITION, Message
from streamfw.message.delivery import Delivery


class Scope:
    """The marks of one app for the messages of one of its brokers. They are kept for `keep` seconds."""

    def __init__(self, app: str, broker: str, keep: float) -> None:
        self._tag = _tag(app, broker)
        self._keep = keep

    def mark_id(self, identity: str, message: Message, name: str | None = None, latest: str | None = None) -> MarkId:
        """Return the id under which `message` is marked. `name`, `latest`: see `Names`."""
        mark = self._nameless(identity, message)
        if name is None:
            return mark
        if identity == message.message_id and isinstance(message, Delivery):
            if message.timed_id:
                mark.content = _tag(self._tag, name)  # the tag of its requeued dead letter
                return mark
            if message.id_is_position():
                return mark
            if _is_position_in(name, identity):
                return _maybe_requeued(mark, name)
        return _with_name(mark, name, latest)

    def _nameless(self, identity: str, message: Message) -> MarkId:
        mark = MarkId(identity)
        mark.tag = self._tag
        is_id = identity == message.message_id
        if is_id and isinstance(message, Delivery) and message.timed_id:
            mark.content = self._tag
            mark.copy_of = mark.content
            mark.tag ^= round(message.timestamp * 10**6) * 2 + 1
        elif is_id and identity.rpartition("-")[2].isdigit() and isinstance(message.body, bytes):
            content = _tag(self._tag, message.key, body=message.body)
            if (isinstance(message, Delivery) and message.id_is_position()) or _id_is_origin(message):
                tag = content if _id_is_origin(message) else _tag(content, float(message.timestamp))
                mark = MarkId(f"{identity}#{tag}")
                mark.tag = tag
                mark.content = content
                mark.published = message.timestamp
            else:
                mark.copy_of = content
        mark.message_id = str(identity)
        mark.keep = self._keep
        return mark


def failure_mark(mark: MarkId) -> MarkId:
    """Return an id that counts as marked if a fan-out has written `mark` for a dead letter or a dropped message."""
    failure = MarkId(f"{mark}#failed")
    failure.message_id = mark.message_id
    failure.tag = _tag(mark.tag, "failed")
    return failure


def _with_name(nameless: MarkId, name: str, latest: str | None) -> MarkId:
    tag = _tag(nameless.tag, name)
    mark = MarkId(f"{nameless.message_id}#{tag}")
    mark.message_id = nameless.message_id
    mark.tag = tag
    mark.content = nameless.tag
    mark.copy_of = nameless.tag
    if latest not in (None, name):
        mark.former = _tag(nameless.tag, latest)
    mark.published = nameless.published
    mark.keep = nameless.keep
    return mark


def _maybe_requeued(nameless: MarkId, name: str) -> MarkId:
    """Return the mark for an id that only looks like a position. The record at that position covers it by its content,
    because the message may be its requeued dead letter."""
    if nameless.content is not None:  # it is known by its content already
        return nameless
    mark = _with_name(nameless, name, None)
    mark.former = nameless.copy_of
    return mark


def _is_position_in(name: str, identity: str) -> bool:
    """Return True for ``name-partition-offset``, which a requeued dead letter keeps as its id."""
    return identity.startswith(name) and re.fullmatch(r"-\d+-\d+", identity.removeprefix(name)) is not None


def _id_is_origin(message: Message) -> bool:
    """Return True for the dead letter of a message whose id was its position."""
    parts = map(message.headers.get, (ORIGIN, ORIGIN_PARTITION, ORIGIN_OFFSET))
    return message.message_id == "-".join(filter(None, parts))


def _tag(*parts: object, body: bytes = b"") -> int:
    digest = blake2b(ascii(parts).encode(), digest_size=8)
    digest.update(body)
    return int.from_bytes(digest.digest(), signed=True)

"""Detects whether a stream was deleted and recreated, by comparing one of its messages with a remembered one.

Theory of operation
    A recreated stream has the same name and starts at offset 0 again. A reader that continued at its old offset would
    miss the new messages before it. So a reader first reads a message again that it has seen, and compares id, time and
    a hash of the body.

    Only one message is remembered: the last one of each group that arrived together. It is hashed when the offset is
    stored, a few times a second. Its body is not kept any longer.

    The remembered message must lie before the stored offset, because the next reader gets all later messages again. So
    the last message at one check is stored when a later check finds that the position has passed it.

    Messages that are equal in all three values cannot be distinguished. Neither can a stream whose remembered message
    the server has deleted.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import Final, NamedTuple

_SIZE: Final = 16  # bytes of the hash


class StreamIdentity(NamedTuple):
    """The offset and hash of a message."""

    offset: int
    digest: str

    def text(self) -> str:
        """Return it as the text that is stored with an offset."""
        return f"{self.offset}:{self.digest}"

    @classmethod
    def of(cls, text: str | None, below: int, at_most: int) -> StreamIdentity | None:
        """Return the message from a stored text, if it helps a reader that continues at `below`: it has to be before
        that, and at most `at_most` messages, because they are all read again."""
        offset, _, digest = (text or "").partition(":")
        if not (offset.isascii() and offset.isdigit() and below - at_most <= int(offset) < below):
            return None
        return cls(int(offset), digest)


class Seen(NamedTuple):
    """The values that identify a message."""

    offset: int
    message_id: str
    timestamp: float
    body: bytes

    def witness(self) -> StreamIdentity:
        """Return the message's offset and hash."""
        digest = blake2b(f"{float(self.timestamp)!r} {self.message_id!r} ".encode(), digest_size=_SIZE)
        digest.update(self.body)
        return StreamIdentity(self.offset, digest.hexdigest())


class Trail:
    """The messages that identify a stream, for one reading. `stored`: the text to store with the offset."""

    __slots__ = ("_last", "_next", "stored")

    def __init__(self, begin: StreamIdentity | None = None) -> None:
        self._last: Seen | StreamIdentity | None = begin
        self._next: StreamIdentity | None = None
        self.stored = begin

    def saw(self, seen: Seen) -> None:
        """Note a message that was read behind all others."""
        self._last = seen

    @property
    def last(self) -> StreamIdentity | None:
        """The last message that was read."""
        if isinstance(self._last, Seen):
            self._last = self._last.witness()
        return self._last

    def forget(self) -> None:
        """Forget all messages."""
        self._last = None
        self._next = None
        self.stored = None

    def look(self, position: int) -> None:
        """Note the current position."""
        last = self.last
        if last is not None and last.offset < position:
            self.stored = last
            self._next = None
        elif self._next is None:
            self._next = last
        elif self._next.offset < position:
            self.stored = self._next
            self._next = last

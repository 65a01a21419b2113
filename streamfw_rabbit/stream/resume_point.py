"""Decides how a reader continues in a stream: whether it is still the same stream, and which messages are missing.

The reader requests the remembered message (see `identity`), or for the next one if none is remembered. There are these
cases:

- The expected message arrives: continue.
- Another message has its offset, or a later one arrives although the server has deleted nothing: another stream.
- A later message arrives, and the server has deleted the expected one: it cannot be decided, so continue with the next
  one.
- Nothing arrives, and the stream ends earlier: another stream, or it has lost its end. But the server that replied may
  be a replica that lags behind, so this is not decided at once, nor while the leader has enough entries.

Does no I/O.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

from .identity import SeenMessage, StreamIdentity

# "open": not decided yet. "well": the same stream. "another": a recreated one. "no telling": it cannot be decided,
# because the remembered message was deleted.
StreamVerdict: TypeAlias = Literal["open", "well", "another", "no telling"]


class ResumePoint:
    """Where one reader continues, and what is known so far about whether the stream is still the same.

    `identity` is the remembered message. `is_verified`: it is certainly the same stream.
    """

    def __init__(self, next_offset: int, identity: StreamIdentity | None = None, is_verified: bool = False) -> None:
        self._identity = None if is_verified else identity
        self.next_offset = next_offset  # the offset to continue at
        self.is_verified = is_verified
        # Where the reader starts: at the remembered message, if any.
        self.requested_offset = next_offset if self._identity is None else self._identity.offset
        self.awaits_first_message = True
        self.is_blocked = False  # messages must not be accepted, because they may belong to another stream
        self.missing_range: tuple[int, int] | None = None  # the first and the last missing offset
        self.reason = ""  # why it seems to be another stream
        self._first_offset: int | None = None  # of the first message that has arrived
        self._short_since: float | None = None  # since when the stream ends too early

    @property
    def is_short(self) -> bool:
        """Whether the stream ended before our position at the last check."""
        return self._short_since is not None and not self.is_verified

    def accept_first(self, first: SeenMessage) -> bool:
        """Check the first message, and return whether to accept it. Without a remembered message any is accepted,
        because offsets have gaps."""
        self.awaits_first_message = False
        self._first_offset = first.offset
        if first.offset == self.requested_offset:
            self.is_verified = self._identity is None or first.identity() == self._identity
        self.is_blocked = self._identity is not None and not self.is_verified
        return not self.is_blocked

    def check_bounds(
        self, first: int | None, end: int | None, now: float, timeout: float, count: int = 0
    ) -> StreamVerdict:
        """Compare the stream's bounds with our position, and return what they show.

        - `first`, `end`: where the stream begins and ends. None: it is empty.
        - `now`, `timeout`: in seconds. A stream that ends too early for `timeout` counts as another one.
        - `count`: the number of entries that the leader has.
        """
        if first is None or end is None:
            self.is_verified = self.is_verified or self.next_offset == 0
        elif not self.is_verified:
            requested_offset = self.requested_offset
            # The stream ends before our position, or does not reach the remembered message.
            if end < self.next_offset if self._identity is None else end <= requested_offset:
                if first + count >= self.next_offset:  # only this replica is short
                    self._short_since = now
                return self._judge_short_stream(end, now, timeout)
            self._short_since = None
            if self._identity is None:
                self._check_for_gap(first)
            elif self.is_blocked and first > requested_offset:
                return "no telling"
            elif self.is_blocked:
                self.reason = f"offset {requested_offset} is not the message that was read there"
                return "another"
        return "well" if self.is_verified else "open"

    def _judge_short_stream(self, end: int, now: float, timeout: float) -> StreamVerdict:
        self.reason = f"it ends at {end}, before {self.next_offset}"
        self._short_since = now if self._short_since is None else self._short_since
        return "another" if now - self._short_since >= timeout else "open"

    def _check_for_gap(self, first: int) -> None:
        """Set `missing_range` if the stream begins after our position.

        The missing messages lie before the one that has arrived, whatever the stream contains by now.
        """
        if first > self.next_offset and self._first_offset is not None:
            self.missing_range = self.next_offset, self._first_offset - 1
        self.is_verified = first <= self.next_offset or self._first_offset is not None

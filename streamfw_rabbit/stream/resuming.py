"""Decides how a reader continues in a stream: whether it is still the same stream, and which messages are missing.

The reader asks for the remembered message (see `identity`), or for the next one if none is remembered. There are these
cases:

- The expected message arrives: continue.
- Another message has its offset, or a later one arrives although the server has deleted nothing: another stream.
- A later message arrives, and the server has deleted the expected one: it cannot be decided, so continue with the next
  one.
- Nothing arrives, and the stream ends earlier: another stream, or it has lost its end. But the server that answered may
  be a replica that lags behind, so this is not decided at once, nor while the leader has enough entries.

Does no I/O.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

from .identity import Seen, StreamIdentity

Verdict: TypeAlias = Literal["open", "well", "another", "no telling"]


class ResumePoint:
    """The state of one reader. `sure`: it is certainly the same stream.

    - `next`: the offset to continue at. `asked_for`: the offset that the reader starts at for this.
    - `untried`: nothing has arrived yet. `blocked`: messages must not be accepted, because they may belong to another
      stream.
    - `gone`: the first missing offset, and the one behind the last. `why`: why it is another stream.
    """

    def __init__(self, following: int, witness: StreamIdentity | None = None, sure: bool = False) -> None:
        self._witness = None if sure else witness
        self.next = following
        self.sure = sure
        self.asked_for = following if self._witness is None else self._witness.offset
        self.untried = True
        self.blocked = False
        self.gone: tuple[int, int] | None = None
        self.why = ""
        self._came: int | None = None
        self._short: float | None = None  # since when the stream ends too early

    @property
    def is_short(self) -> bool:
        """Whether the stream ended before our position at the last check."""
        return self._short is not None and not self.sure

    def came(self, first: Seen) -> bool:
        """Check the first message, and return whether to accept it. Without a remembered message any is accepted,
        because offsets have gaps."""
        self.untried = False
        self._came = first.offset
        if first.offset == self.asked_for:
            self.sure = self._witness is None or first.witness() == self._witness
        self.blocked = self._witness is not None and not self.sure
        return not self.blocked

    def look(self, first: int | None, end: int | None, now: float, patience: float, count: int = 0) -> Verdict:
        """Check where the stream begins and ends (None: it is empty). `now` and `patience` are in seconds. `count`: the
        number of entries that the leader has."""
        if first is None or end is None:
            self.sure = self.sure or self.next == 0
        elif not self.sure:
            asked_for = self.asked_for
            if end < self.next if self._witness is None else end <= asked_for:
                if first + count >= self.next:  # only this replica is short
                    self._short = now
                return self._look_at_the_end(end, now, patience)
            self._short = None
            if self._witness is None:
                self._look_for_a_gap(first)
            elif self.blocked and first > asked_for:
                return "no telling"
            elif self.blocked:
                self.why = f"offset {asked_for} is not the message that was read there"
                return "another"
        return "well" if self.sure else "open"

    def _look_at_the_end(self, end: int, now: float, patience: float) -> Verdict:
        self.why = f"it ends at {end}, before {self.next}"
        self._short = now if self._short is None else self._short
        return "another" if now - self._short >= patience else "open"

    def _look_for_a_gap(self, first: int) -> None:
        """Missing messages lie before the one that has arrived, whatever the stream contains by now."""
        if first > self.next and self._came is not None:
            self.gone = self.next, self._came - 1
        self.sure = first <= self.next or self._came is not None

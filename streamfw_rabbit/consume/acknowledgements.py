"""Computes which acknowledgements to send for a channel's settled delivery tags. Does no I/O.

Theory of operation
    The server numbers the deliveries of a channel 1, 2, 3 and so on. ``ack(n, multiple)`` acknowledges all open
    deliveries up to `n` in one frame. It may pass over tags that were acknowledged singly before. But a tag that is
    acknowledged twice closes the channel (406), even if it is the one that the multiple names.

        1 .......... acknowledged | ....... ready | ..................
             some of it `open`      all settled     some settled: `done`

    `frames` acknowledges everything up to `ready` with one multiple. The unsettled tag behind `ready` is a *gap*. It
    holds back later settled tags. If it does so for too long, the caller has it stepped over: the later tags are
    acknowledged singly, and the gap becomes one of the `open` tags. While there are open tags, no multiple may be sent,
    because it would include them. When the last of them is settled, multiples begin again.

    The sets are small, because the prefetch limits the number of unsettled deliveries.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeAlias

Frames: TypeAlias = "list[tuple[int, bool]]"
"""Tags to acknowledge, in order. True: including all tags before it."""


class DeliveryTags:
    """The delivery tags of one channel."""

    __slots__ = ("_closed", "_done", "_open", "_ready", "_told")

    def __init__(self) -> None:
        self._told = 0
        self._ready = 0
        self._done: set[int] = set()  # settled tags behind the gap
        self._open: set[int] = set()  # unsettled tags before the acknowledged position
        self._closed: list[int] = []  # formerly open tags that are settled but not yet acknowledged

    @property
    def gap(self) -> int | None:
        """The unsettled tag that holds back settled ones, or None."""
        return self._ready + 1 if self._done else None

    def untold(self, first: int, last: int) -> int:
        """Return how many delivered tags from `first` to `last` are not acknowledged."""
        late = sum(tag >= first for tags in (self._open, self._closed) for tag in tags)
        return late + max(0, last - max(first - 1, self._told))

    def is_out(self, tag: int) -> bool:
        """Return whether a delivered tag is unsettled."""
        if tag > self._ready:
            return tag not in self._done
        return tag in self._open

    def settle(self, tag: int) -> bool:
        """Settle a delivered tag. Return False if it was settled before."""
        if tag == self._ready + 1:
            self._ready = tag
            if self._done:
                self._absorb()
            return True
        if tag > self._ready:
            if tag in self._done:
                return False
            self._done.add(tag)
            return True
        if tag not in self._open:
            return False
        self._open.remove(tag)
        self._closed.append(tag)
        return True

    def _absorb(self) -> None:
        done = self._done
        tag = self._ready + 1
        while tag in done:
            done.remove(tag)
            tag += 1
        self._ready = tag - 1

    def give_back(self, tags: Iterable[int], last: int) -> list[int]:
        """Return those of `tags` that are not settled, and count them as acknowledged, because the caller rejects them
        singly. `last`: the last delivered tag. Call this only after ``frames(True)``."""
        self._open.update(range(self._told + 1, last + 1))
        self._told = max(last, self._told)
        self._ready = self._told
        given = [tag for tag in tags if tag in self._open]
        self._open.difference_update(given)
        return given

    def oldest(self) -> int:
        """The first unsettled tag. It may not be delivered yet."""
        return min(self._open) if self._open else self._ready + 1

    def frames(self, step_over: bool = False) -> Frames:
        """Return what to acknowledge now. `step_over`: include tags behind the gap."""
        closed = self._closed
        self._closed = []
        run = range(self._told + 1, self._ready + 1)
        self._told = self._ready
        if run and not self._open:
            told: Frames = [(run[-1], True)]  # includes the closed gaps
        else:
            told = [(tag, False) for tag in (*closed, *run)]
        if step_over and self._done:
            told += self._step_over()
        return told

    def _step_over(self) -> Frames:
        told = sorted(self._done)
        last = told[-1]
        self._open.update(tag for tag in range(self._ready + 1, last) if tag not in self._done)
        self._told = last
        self._ready = last
        self._done.clear()
        return [(tag, False) for tag in told]

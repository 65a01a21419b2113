"""Partitions with records that cannot be read, because they are damaged on the server's disk or on the way.

aiokafka checks a batch when it reads it, and raises an error from ``getmany``. That call also loses the records that it
had already taken, from this partition and others. If the source simply tried again, nothing would ever arrive. So a
damaged partition is read alone, a few records at a time, up to the damage. There it stops and is retried after growing
pauses, because the damage may have been on the way, or another leader may have a good copy. The other partitions are
read on. Damaged records are never skipped automatically: a person decides that, with a seek.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping

from aiokafka import TopicPartition
from aiokafka.errors import UnsupportedCodecError

from streamfw.broker import Subscription

from .partition import OwnedPartition

log = logging.getLogger("streamfw.kafka")

_PAUSE = (0.5, 60.0)  # seconds between two attempts: the first pause and the longest
_FEWER = 8  # after an error, requests are for this many times fewer records


class _Found:
    """A damaged partition. `limit` is how many records are requested at a time. Once it is one, the damage is `at` this
    offset, and the next attempt is `due`."""

    __slots__ = ("at", "due", "limit", "part", "pause", "why")

    def __init__(self, part: OwnedPartition, limit: int, why: str) -> None:
        self.part = part
        self.limit = limit
        self.why = why
        self.at: int | None = None
        self.due = 0.0
        self.pause = 0.0


class DamagedPartitions:
    """The damaged partitions of one source. `most` is the normal number of records per request. `limits` are the limits
    at which a partition is full. Times are in seconds of one clock."""

    def __init__(self, subscription: Subscription, most: int, limits: tuple[int, int]) -> None:
        self._subscription = subscription
        self._most = most
        self._limits = limits
        self._found: dict[TopicPartition, _Found] = {}

    def __bool__(self) -> bool:
        return bool(self._found)

    def met(self, part: OwnedPartition, error: BaseException, now: float) -> None:
        """Note that reading this partition raised an error, at its position or behind it."""
        found = self._found.get(part.tp)
        why = " ".join(map(str, error.args)) or type(error).__name__
        if found is None or found.part is not part:
            found = _Found(part, self._most, why)
            self._found[part.tp] = found
        found.why = why
        if found.limit > 1:
            found.limit = max(1, found.limit // _FEWER)
            return
        at = part.mark.end
        if found.at != at:
            found.at = at
            found.pause = 0.0
            if isinstance(error, UnsupportedCodecError):  # the records are intact, so nobody has to skip them
                text = "%r: %s-%d cannot be read from offset %d on: %s; pip install cramjam, and start again"
                log.error(text, self._subscription, *part.tp, at, why)
            else:
                self._tell(part.tp, at, why)
        found.pause = min(max(_PAUSE[0], found.pause * 2), _PAUSE[1])
        found.due = now + found.pause

    def _tell(self, tp: TopicPartition, at: int, why: str) -> None:
        log.error(
            "%r: %s-%d cannot be read from offset %d on (%s): its copy on the server is damaged, or what comes of "
            "it. It is tried again; other partitions are read on. To step over what is damaged: seek",
            self._subscription, *tp, at, why,
        )  # fmt: skip

    def next(self, parts: Mapping[TopicPartition, OwnedPartition], now: float) -> tuple[TopicPartition, int] | None:
        """Return a damaged partition that is due, and how many records to request. Forgets partitions that moved or
        were seeked."""
        for tp, found in list(self._found.items()):
            if parts.get(tp) is not found.part:
                del self._found[tp]
            elif found.due <= now and not found.part.full(*self._limits):
                self._found[tp] = self._found.pop(tp)  # the others come first next time
                return tp, found.limit
        return None

    def read(self, tp: TopicPartition) -> None:
        """Note that records of this partition could be read."""
        found = self._found.get(tp)
        if found is None:
            return
        found.limit = min(found.limit * 2, self._most)
        passed = found.at is not None and found.part.mark.end > found.at
        if passed or found.limit == self._most:
            del self._found[tp]
            log.info("%r: %s-%d is read on", self._subscription, *tp)

    def without(self, partitions: Collection[TopicPartition]) -> list[TopicPartition]:
        """Return the partitions that are not damaged."""
        return [tp for tp in partitions if tp not in self._found]

    def stands(self, part: OwnedPartition) -> bool:
        """Return whether the partition stands at damaged records."""
        found = self._found.get(part.tp)
        return found is not None and found.part is part and found.at is not None

    def problem(self, parts: Mapping[TopicPartition, OwnedPartition]) -> str:
        """Describe the damaged partitions in one line, or return an empty string."""
        return "; ".join(
            f"{tp.topic}-{tp.partition} cannot be read from offset {found.at} on: {found.why}"
            for tp, found in self._found.items()
            if found.at is not None and parts.get(tp) is found.part
        )

"""Proves that a pattern's topic was created after the group began, so that ``start="latest"`` must not skip it.

Kafka does not tell the age of a topic. So each commit has a word with the time at which its process began to read
(milliseconds since 1970), the number of topics that match its pattern, and the pattern:

    pattern=1764496800000:12:orders%5C..%2B

A topic without a position is new if one such word meets three conditions:

- Its pattern matches the topic. Otherwise the pattern was widened.
- The group still has positions in that many topics. Otherwise it may have lost the position in this one.
- The topic's first records are later. Otherwise access rules may have hidden an old topic.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from hashlib import sha256
from typing import Final
from urllib.parse import quote, unquote

from aiokafka import TopicPartition

from streamfw_kafka.admin.cluster import Cluster

_WORD: Final = re.compile(r"\bpattern=([0-9]{1,15}):([0-9]{1,9}):(\S+)")
_LONGEST: Final = 200  # characters; of a longer pattern, only a hash is stored


def pattern_word(pattern: str, began: float, topics: int) -> str:
    """Return the word to commit, after a space. `began`: in seconds since 1970."""
    return f" pattern={int(began * 1000)}:{topics}:{_stored(pattern)}"


def _stored(pattern: str) -> str:
    quoted = quote(pattern)
    return quoted if len(quoted) <= _LONGEST else sha256(quoted.encode()).hexdigest()


class EarlierReaders:
    """The words in all `commits` of a group that now reads `pattern`."""

    def __init__(self, pattern: str, commits: Mapping[TopicPartition, tuple[int, str]]) -> None:
        self._pattern = pattern
        self._topics = {tp.topic for tp in commits}
        self._words = {word for _, text in commits.values() for word in _WORD.findall(text)}

    async def doubt(self, cluster: Cluster, filled: list[TopicPartition]) -> str | None:
        """Return why a topic may be old, or None if it is new. `filled`: its partitions that have had records."""
        if not self._words:
            return "the group's commits name no earlier pattern, as after an upgrade, a seek or a change of the source"
        matching = [
            (began, count, stored) for began, count, stored in self._words if self._has(stored, filled[0].topic)
        ]
        if not matching:
            return "the pattern has changed, and the earlier one is not known to match"
        times = [int(began) for began, count, stored in matching if self._count(stored) >= int(count)]
        if not times:
            return "the group has no position in a topic that it knew, as after that was deleted or forgotten"
        first_later = await cluster.at(filled, min(times) / 1000)
        if any(offset != 0 for offset in first_later.values()):
            return "the first records are deleted, or dated before the group's last start"
        return None

    def _count(self, stored: str) -> int:
        return sum(self._has(stored, topic) for topic in self._topics)

    def _has(self, stored: str, topic: str) -> bool:
        pattern = self._pattern if stored == _stored(self._pattern) else unquote(stored)
        try:
            return re.fullmatch(pattern, topic) is not None
        except re.error:  # not written by us
            return False

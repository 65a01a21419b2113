"""Mirrors: the copy of a shared group's position that Kafka stores, so that the group is known without its store. A
shared group (`Shared`) is no consumer group, and keeps its progress in a journal in that store.

A mirror is committed for the group ``<group>.streamfw-shared``, which has no members. (The group's own name may have
members for other topics, and Kafka then refuses commits from outside.) The text beside each offset looks like this:

    shared=81:-77 at=1764500370000000 readers=2 until=1764500400 took=100 done=5090:eJxjYGBg+A8AAQQBAA==

``shared`` is the topic's id. ``at`` is the time of the journal's last row, because row numbers of two stores cannot be
compared. The ``readers`` count until the given time. ``took`` is the commit of the consumer group of the same name that
the journal includes. `finished_word` writes ``done``.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Final

import msgspec
from aiokafka import TopicPartition

from streamfw.contracts.logs import Progress
from streamfw.errors import BrokerRefused
from streamfw_kafka.protocol.finished_offsets import finished_in, finished_word

from .cluster import Cluster

MIRROR_SUFFIX: Final = ".streamfw-shared"
FORGOTTEN_AT: Final = 10**17
"""The time of a forgotten group, which is ahead of every journal."""
_NUMBER_FIELDS: Final = ("at", "readers", "until", "took")


class Mirror(msgspec.Struct, frozen=True):
    """One partition of a shared group.

    `progress` counts in offsets. The other fields are words of the commit's text.
    """

    progress: Progress
    topic_id: str
    at: int = 0
    readers: int = 0
    until: int = 0
    took: int = -1

    @property
    def running_readers(self) -> int:
        """The number of subscribers that read now."""
        return self.readers if time.time() < self.until else 0

    def to_commit(self) -> tuple[int, str]:
        """Return the offset and the text that store this mirror."""
        words = [f"shared={self.topic_id}", *(f"{name}={getattr(self, name)}" for name in _NUMBER_FIELDS)]
        return self.progress.first, " ".join([*words, finished_word(*self.progress)])


def progress_of_commit(offset: int, text: str) -> Progress:
    """Return the progress that a commit shows, of a consumer group or of a mirror."""
    return Progress(offset, finished_in(text, offset))


async def read_mirrors(cluster: Cluster, group: str, topic: str | None = None) -> dict[TopicPartition, Mirror]:
    """Return the positions of a shared group, in one topic or in all.

    If the user may not query them, there are none, because the same user cannot have written any. Commands may run as
    another user, so they call `read_mirrors_or_warn`.
    """
    return await _visible_mirrors(cluster, group, topic) or {}


async def read_mirrors_or_warn(cluster: Cluster, group: str, topic: str) -> dict[TopicPartition, Mirror]:
    """Return the same as `read_mirrors`, but warn if the user may not query them."""
    mirrors = await _visible_mirrors(cluster, group, topic)
    if mirrors is None:
        cluster.access.warn_once(
            f"this user cannot see whether {group!r} is a shared group, so it is taken for a consumer group; grant "
            f"Describe on the group {group + MIRROR_SUFFIX!r}"
        )
    return mirrors or {}


async def _visible_mirrors(cluster: Cluster, group: str, topic: str | None) -> dict[TopicPartition, Mirror] | None:
    """Return the mirrors of a group, or None if the server refuses the query."""
    try:
        commits = await cluster.committed_with_text(group + MIRROR_SUFFIX)
    except BrokerRefused as error:
        if error.transient:
            raise
        return None
    mirrors = {}
    for tp, (offset, text) in commits.items():
        words = dict(word.partition("=")[::2] for word in text.split())
        with suppress(KeyError, ValueError):  # written by another tool
            if topic in (None, tp.topic):
                mirrors[tp] = Mirror(
                    progress_of_commit(offset, text), words["shared"], *[int(words[field]) for field in _NUMBER_FIELDS]
                )
    return mirrors


def mirrors_in_use(mirrors: Mapping[TopicPartition, Mirror]) -> bool:
    """Return whether these are the positions of a group that is not forgotten."""
    return any(mirror.at != FORGOTTEN_AT for mirror in mirrors.values())


async def write_mirrors(cluster: Cluster, group: str, mirrors: Mapping[TopicPartition, Mirror]) -> None:
    """Store the positions of a shared group."""
    await cluster.commit(group + MIRROR_SUFFIX, {tp: mirror.to_commit() for tp, mirror in mirrors.items()})


async def retire_mirrors(cluster: Cluster, group: str, partitions: Iterable[TopicPartition]) -> None:
    """Remove positions. The offset -1 means none, and needs no right to delete."""
    if commits := dict.fromkeys(partitions, (-1, "")):
        await cluster.commit(group + MIRROR_SUFFIX, commits)

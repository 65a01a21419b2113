"""Finds the records that a later record of their key follows. Putting one back into a compacted topic would undo the
later one."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from typing import Final, NamedTuple

from aiokafka import TopicPartition

from streamfw_kafka.protocol.log_reader import reading
from streamfw_kafka.protocol.records import message_id_of

from .cluster import Cluster

SEARCHED: Final = 100_000
"""The number of offsets at the end of a partition that are read."""


class Original(NamedTuple):
    """The record that a dead letter came from. -1: the letter does not name its place."""

    partition: int
    offset: int
    key: bytes
    message_id: str


async def maybe_outdated(cluster: Cluster, topic: str, originals: Collection[Original]) -> set[Original]:
    """Return the originals that are not known to be the latest record of their key. Raises `BrokerError`."""
    ends = {tp.partition: end for tp, end in (await cluster.ends(topic)).items()}
    found: set[Original] = set()
    searched: defaultdict[tuple[int, bytes], list[Original]] = defaultdict(list)
    starts: dict[int, int] = {}
    for one in originals:
        end = ends.get(one.partition, 0)
        if max(0, end - SEARCHED) <= one.offset < end:
            searched[one.partition, one.key].append(one)
            starts[one.partition] = min(one.offset, starts.get(one.partition, end))
        else:
            found.add(one)
    if not starts:
        return found
    spans = {TopicPartition(topic, number): (start, ends[number]) for number, start in starts.items()}
    async with reading(cluster.nodes, spans) as reader:
        while records := await reader.some():
            for record in records:
                for one in searched.get((record.partition, record.key), ()):
                    if record.offset > one.offset and message_id_of(record) != one.message_id:
                        found.add(one)
    return found

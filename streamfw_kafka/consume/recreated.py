"""Notices a topic that was created again and has already grown to the group's position.

aiokafka fetches by a topic's name, so only a question for its id tells. Commits keep the id for the next owner.
"""

from __future__ import annotations

import asyncio
import logging

from streamfw_kafka.admin.cluster import Cluster
from streamfw_kafka.admin.topic_id import full_id, is_recreated
from streamfw_kafka.protocol.log_reader import record_at
from streamfw_kafka.protocol.nodes import by_topic

from .membership import Membership
from .partition import OwnedPartition

log = logging.getLogger("streamfw.kafka")

_PACE = 0.1  # seconds between two questions, because a pattern may have thousands of topics


async def restart_recreated(membership: Membership, cluster: Cluster, from_beginning: bool) -> float:
    """Look at each topic once. Return the seconds until the next round."""
    for topic, parts in by_topic(membership.parts.items()):
        current = await full_id(cluster, topic)
        for part in parts:
            may_have_skipped = from_beginning and is_recreated(part.topic_id, current)
            if not may_have_skipped or await _has_skipped_nothing(cluster, part):
                part.topic_id = current or part.topic_id
                continue
            while part.bound or part.asked:  # noqa: ASYNC110 - a late commit would undo ours
                await asyncio.sleep(0.01)
            if part.live and membership.gate:
                log.error("%s-%d was created again; reading it from its beginning", *part.tp)
                membership.restart(part.tp, 0)
                membership.parts[part.tp].topic_id = current
        await asyncio.sleep(_PACE)
    return cluster.nodes.settings.metadata_age


async def _has_skipped_nothing(cluster: Cluster, part: OwnedPartition) -> bool:
    """Return True if the former partition was empty, so that reading has begun with the first record of the new one."""
    if part.first_time is None:
        return part.mark.end == 0
    if not (await cluster.latest([part.tp]))[part.tp]:
        return False
    record = await record_at(cluster.nodes, part.tp, 0)
    return record is not None and record.timestamp == part.first_time

"""Starts a rebalance if partitions have no owner.

Usually the group's leader notices new partitions. But a static member that restarts gets its former partitions back
without a rebalance, even if it now reads other topics. And a leader that restarts is told that it is a follower,
because aiokafka lacks version 9 of JoinGroup (KIP-814). Then no member watches the topics.

So each member compares the partitions of its topics with those that the group holds, after its start and after each
change. To rebalance, it joins again. The server rebalances for a follower only if its request differs from the last
one. It does, because the sticky assignor sends the partitions and generation that the last request has led to.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Final

from aiokafka import TopicPartition

from streamfw.broker import Subscription
from streamfw.errors import BrokerError
from streamfw_kafka.admin.cluster import Cluster

from .membership import Membership

log = logging.getLogger("streamfw.kafka")

_EVERY: Final = 1.0  # seconds between the looks of a static member
_LONGEST: Final = 600.0  # seconds between rebalances that do not help


async def keep_assigned(membership: Membership, subscription: Subscription, cluster: Cluster) -> None:
    """Watch the partitions of this member's topics, until cancelled."""
    consumer = membership.consumer
    settings = cluster.nodes.settings
    leader_knows = 2 * settings.metadata_age  # a leader that watches has noticed a change by then
    # A member that is not static lets its leader act first, which saves a rebalance.
    every = leader_knows if settings.static_member is None else min(_EVERY, settings.metadata_age)
    seen: set[TopicPartition] = set()
    assigned: set[TopicPartition] = set()
    pause = 0.0
    rejoin_at = 0.0
    while True:
        await asyncio.sleep(every)
        before = seen
        seen = consumer.subscribed_partitions()
        if seen <= assigned:
            membership.unassigned = None
            continue
        if seen != before or not membership.gate:
            continue
        generation = consumer.generation
        try:
            held = await _held(membership, subscription, cluster, seen)
        except BrokerError as error:  # the monitor reports an outage
            log.debug("%r: asking for the group's partitions: %s", subscription, error)
            await asyncio.sleep(leader_knows)
            continue
        if held is None or not membership.gate or consumer.generation != generation:
            continue
        if seen <= held:
            assigned = seen
            pause = 0.0
            rejoin_at = 0.0
            membership.unassigned = None
            continue
        names = ", ".join(f"{tp.topic}-{tp.partition}" for tp in sorted(seen - held)[:10])
        if pause:
            question = "may the user of every member describe that topic?"
            membership.unassigned = f"no member reads {names} even after a rebalance; {question}"
        if time.monotonic() >= rejoin_at:
            if pause:
                log.warning("%r: %s", subscription, membership.unassigned)
            else:
                log.info("%r: no member reads %s, so the group rebalances", subscription, names)
            consumer.rejoin()
            pause = min(max(2 * pause, leader_knows), _LONGEST)
            rejoin_at = time.monotonic() + pause
        await asyncio.sleep(leader_knows)


async def _held(
    membership: Membership, subscription: Subscription, cluster: Cluster, wanted: set[TopicPartition]
) -> set[TopicPartition] | None:
    """Return the partitions that have an owner, or None during a rebalance."""
    if wanted.issubset(membership.parts):
        return wanted
    group = await cluster.group(subscription.group)
    if group.state == "Unknown":  # the new protocol, in which the server assigns the partitions
        return wanted
    if group.state != "Stable":
        return None
    return {tp for member in group.members for tp in member.partitions}

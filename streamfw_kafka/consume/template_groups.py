"""Lets a subscription of a template go on where an ordinary subscriber has stopped.

Such a subscription has a consumer group of its own, such as ``shop.orders.acme``. If the group ``shop`` has read the
topic before, the new group would read it again from its beginning. An inbox would not notice, because it keeps its
marks by group.
"""

from __future__ import annotations

import logging

from aiokafka.errors import GroupAuthorizationFailedError, RebalanceInProgressError, UnknownMemberIdError

from streamfw.broker import Subscription
from streamfw.errors import BrokerError, BrokerRefused
from streamfw_kafka.admin.cluster import Cluster
from streamfw_kafka.admin.group_status import has_members_reading
from streamfw_kafka.admin.groups import partitions_of

log = logging.getLogger("streamfw.kafka")


async def continue_declared_group(cluster: Cluster, subscription: Subscription) -> None:
    """Copy the commits of the subscription's declared group to its own group, if that has none yet.

    Raises `BrokerRefused` while members of the declared group read the topic.
    """
    declared_group = subscription.declared_group
    if declared_group == subscription.group:
        return
    partitions = await partitions_of(cluster, subscription.name)
    if await cluster.committed_offsets(subscription.group, partitions):
        return
    try:
        # Ask for the members first, because they commit when they leave.
        is_still_read = await has_members_reading(cluster, declared_group, subscription.name)
        commits = await cluster.committed_with_text(declared_group, partitions)
    except BrokerRefused as error:
        if isinstance(error.__cause__, GroupAuthorizationFailedError):
            return  # This login cannot have read the topic in that group.
        raise
    if is_still_read:
        raise BrokerRefused(
            f"{subscription!r}: members of the consumer group {declared_group!r} read this topic, and would handle the "
            "same messages. Stop them first, and this subscription goes on at their position. If both are meant to get "
            "every message, give the template another group="
        )
    if not commits:
        return
    try:
        await cluster.commit(subscription.group, commits)
    except BrokerError as error:
        if isinstance(error.__cause__, UnknownMemberIdError | RebalanceInProgressError):
            return  # Another process has copied them, and has joined the group since.
        raise
    log.info("%r: goes on at the position of the group %r", subscription, declared_group)

"""Checks how long a subscriber's retry topic and dead letter topic keep their records.

Kafka deletes records after a topic's retention, even a retry that is still waiting or a dead letter that nobody has
seen.
"""

from __future__ import annotations

import logging
import math
from typing import Final

from streamfw.broker import Subscription
from streamfw.errors import BrokerError
from streamfw_kafka.admin.cluster import Cluster

log = logging.getLogger("streamfw.kafka")

ASSUMED_RETENTION_SECONDS: Final = 3600.0
"""The retention in seconds if the server does not reveal it. Kafka's default is a week, but a topic may have less."""
_CLEANUP_POLICY = "cleanup.policy"
_RETENTION_MS = "retention.ms"
_RETENTION_BYTES = "retention.bytes"


async def check_retention(cluster: Cluster, subscription: Subscription, topic: str, contents: str) -> float | None:
    """Return for how many seconds a topic keeps records, or None if that is unknown.

    Warns if compaction or a size limit may delete records sooner. `contents` names the records in log lines, such as
    "retries".
    """
    try:
        config = await cluster.topic_configs(topic, [_CLEANUP_POLICY, _RETENTION_MS, _RETENTION_BYTES])
    except BrokerError as error:
        log.info("%r: it is unknown how long %r keeps %s: %s", subscription, topic, contents, error)
        return None
    policy = config.get(_CLEANUP_POLICY) or "delete"
    milliseconds = config.get(_RETENTION_MS)
    if "compact" in policy:
        text = "%r: %r is compacted, so it keeps only the last of the %s of each key; set cleanup.policy=delete"
        log.warning(text, subscription, topic, contents)
    if "delete" not in policy:
        return math.inf
    if (size := config.get(_RETENTION_BYTES) or "").isdecimal():
        text = "%r: %r drops its oldest %s above retention.bytes=%s per partition; set it to -1"
        log.warning(text, subscription, topic, contents, size)
    if milliseconds is None:
        return None
    if not milliseconds.isdecimal():  # -1 means for ever
        return math.inf
    log.info(
        "%r: %r keeps %s for %g hours (retention.ms)", subscription, topic, contents, int(milliseconds) / 3_600_000
    )
    return int(milliseconds) / 1000

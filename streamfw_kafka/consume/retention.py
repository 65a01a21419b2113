"""How long a subscriber's retry topic and dead letter topic keep their records."""

from __future__ import annotations

import logging
import math
from typing import Final

from streamfw.broker import Subscription
from streamfw.errors import BrokerError
from streamfw_kafka.admin.cluster import Cluster

log = logging.getLogger("streamfw.kafka")

ASSUMED: Final = 3600.0
"""The retention in seconds if the server does not tell it. Kafka's default is a week, but a topic may have less."""
_POLICY = "cleanup.policy"
_TIME = "retention.ms"
_BYTES = "retention.bytes"


async def check_retention(cluster: Cluster, subscription: Subscription, topic: str, what: str) -> float | None:
    """Return for how many seconds a topic keeps records, or None if that is unknown. Warns if records may go sooner.
    `what` names the records."""
    try:
        config = await cluster.configs(topic, [_POLICY, _TIME, _BYTES])
    except BrokerError as error:
        log.info("%r: it is unknown how long %r keeps %s: %s", subscription, topic, what, error)
        return None
    policy = config.get(_POLICY) or "delete"
    milliseconds = config.get(_TIME)
    if "compact" in policy:
        text = "%r: %r is compacted, so it keeps only the last of the %s of each key; set cleanup.policy=delete"
        log.warning(text, subscription, topic, what)
    if "delete" not in policy:
        return math.inf
    if (size := config.get(_BYTES) or "").isdecimal():
        text = "%r: %r drops its oldest %s above retention.bytes=%s per partition; set it to -1"
        log.warning(text, subscription, topic, what, size)
    if milliseconds is None:
        return None
    if not milliseconds.isdecimal():  # -1
        return math.inf
    log.info("%r: %r keeps %s for %g hours (retention.ms)", subscription, topic, what, int(milliseconds) / 3_600_000)
    return int(milliseconds) / 1000

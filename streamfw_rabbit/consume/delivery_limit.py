"""Warns that messages are near the delivery limit of their quorum queue.

A quorum queue counts how often a message comes back unsettled, such as by a crash or a restart. Beyond the limit, the
queue dead-letters the message. `RabbitSource` warns before that, at most once per channel.
"""

from __future__ import annotations

import logging
import shlex

from streamfw.broker import Subscription
from streamfw.util.printable import one_line
from streamfw_rabbit.topology.declarations import TopologyPlan

from .delivery import RabbitDelivery, return_count

log = logging.getLogger("streamfw.rabbit")


def warn_near_delivery_limit(plan: TopologyPlan, subscription: Subscription, oldest: RabbitDelivery) -> None:
    """Log a warning that names the message that has returned most often (`oldest`), and the remedies."""
    # The limit of a queue that others declare is unknown.
    limit = plan.arguments.get("x-delivery-limit") if plan.declare == "declare" else "20 by default"
    remedy = "Let it finish before more restarts"
    if oldest.message_id:
        words = ["streamfw", "discard", subscription.name, oldest.message_id, "--group", subscription.group]
        remedy += f", or stop the group and run `{one_line(shlex.join(words))} --dead-letter --app MODULE:APP`"
    log.warning(
        "%s: message %r (key %r) has returned to queue %r %d times, by restarts, crashes or timeouts. Beyond the "
        "delivery limit (%s), it and the fetched messages that wait behind it become dead letters, or are deleted if "
        "the queue has no dead letter exchange. %s. To prevent this, set attempts=, or move to a new queue with a "
        "higher delivery_limit=",
        plan.where, oldest.message_id, oldest.key, plan.queue, return_count(oldest.raw), limit, remedy,
    )  # fmt: skip

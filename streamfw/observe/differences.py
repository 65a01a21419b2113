"""The ways in which the servers differ beyond the promises, for plain names and default options.

A broker states its own in `Broker.differences_of`. ``streamfw check --broker`` and ``docs/brokers/features.md`` show
them.
"""

from __future__ import annotations

from typing import Final

from streamfw.broker import Broker, Subscription
from streamfw.contracts.administration import Administration, Retrying
from streamfw.contracts.broadcasts import seen_from

from .promises import standing_of

USUAL: Final = {
    "setup": "none",
    "names": "any text",
    "accepted messages": "stay until every group has handled them",
    "processes": "any number, on any machine",
    "new messages": "reach a waiting process at once",
    "a killed process": "keeps its messages until their lease ends",
    "long handlers": "may run for any time",
    "long pauses": "may take any time",
    "waiting retries": "can be started early in the dashboard",
    "dlq requeue": "reaches the group that failed",
    "order of a key": "holds, with the exceptions in the manual's guarantees",
    "a batch": "has any messages",
}
"""The behaviour for each subject that a broker leaves out of its statement."""


def differences(broker: Broker, subscription: Subscription) -> dict[str, str]:
    """Return the phrases for a subscriber by their subjects. A source object has none, and neither has a broker that
    states nothing or whose guarantees are unknown."""
    if subscription.source is not None or standing_of(broker, subscription).unknown:
        return {}
    stated = seen_from(subscription.name, broker).differences_of(subscription)
    if stated is None:
        return {}
    found = dict(USUAL)
    if not broker.offers(Retrying):
        found["waiting retries"] = "cannot be started early"
    if not broker.offers(Administration):
        found["dlq requeue"] = "is not available"
    found.update(stated)
    if subscription.ordered_by is None:
        del found["order of a key"]
    if subscription.batch is None:
        del found["a batch"]
    return found

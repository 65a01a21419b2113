"""The name under which a database keeps the pause of a group."""

from __future__ import annotations

from streamfw.broker import Broker, Subscription
from streamfw.contracts.administration import Pausing
from streamfw.contracts.store.pauses import GroupPause, PauseStore


def pause_of(subscription: Subscription, broker_name: str, broker: Broker) -> GroupPause:
    """Return the pause of a group, as its keeper has it."""
    if broker.offers(PauseStore) or broker.offers(Pausing):
        return GroupPause(subscription.name, subscription.group)
    return GroupPause(subscription.name, subscription.group, broker_name, broker.address())

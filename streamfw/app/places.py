"""Copies what an app declares into its `Place` objects, for the command line and the dashboard.

A `Place` is one broker of the app, with what a status view needs to know to read and explain its queues.
"""

from __future__ import annotations

from collections.abc import Sequence

from streamfw.contracts.limits import limits_of
from streamfw.engine.assembly.built_app import Built
from streamfw.observe.depths import Place
from streamfw.util.addresses import same_broker


def set_store(places: Sequence[Place], built: Built) -> None:
    """Set `Place.store` of all places of an app."""
    store = next((place for place in places if place.broker_name == built.store), None)
    for place in places:
        place.store = None if place is store else store


def set_declarations(places: Sequence[Place], app_name: str, built: Built) -> None:
    """Set `Place.groups`, `Place.declared` and `Place.limits` of all places of an app."""
    set_store(places, built)
    groups = {app_name}
    groups.update(subscriber.subscription.group for subscriber in built.subscribers if not subscriber.internal)
    groups.update(subscriber.subscription.group for subscriber in built.left_out)
    for place in places:
        address = place.broker.address()
        same_server = [other for other in places if same_broker(other.broker.address(), address)]
        place.groups = frozenset(groups)
        place.declared = [
            subscription for other in same_server for subscription in (*other.subscriptions, *other.left_out)
        ]
        place.limits = {
            (subscriber.subscription.name, subscriber.subscription.group): "; ".join(
                map(str, limits_of(subscriber.declaration.limit))
            )
            for subscriber in built.subscribers
            if subscriber.broker == place.broker_name
        }

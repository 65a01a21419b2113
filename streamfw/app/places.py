"""Tells the views of an app's queues what the app declares about them."""

from __future__ import annotations

from collections.abc import Sequence

from streamfw.contracts.limits import limits_of
from streamfw.engine.assembly.built import Built
from streamfw.observe.depths import Place
from streamfw.util.addresses import same_broker


def note_store(places: Sequence[Place], built: Built) -> None:
    """Set `Place.store` of all places of an app."""
    store = next((one for one in places if one.broker_name == built.store), None)
    for place in places:
        place.store = None if place is store else store


def note_declarations(places: Sequence[Place], app_name: str, built: Built) -> None:
    """Set `Place.groups`, `Place.declared` and `Place.limits` of all places of an app."""
    note_store(places, built)
    groups = {app_name}
    groups.update(one.subscription.group for one in built.subscribers if not one.internal)
    groups.update(one.subscription.group for one in built.left_out)
    for place in places:
        address = place.broker.address()
        alike = [one for one in places if same_broker(one.broker.address(), address)]
        place.groups = frozenset(groups)
        place.declared = [each for one in alike for each in (*one.subscriptions, *one.left_out)]
        place.limits = {
            (one.subscription.name, one.subscription.group): "; ".join(map(str, limits_of(one.declaration.limit)))
            for one in built.subscribers
            if one.broker == place.broker_name
        }

"""Refuses an app without a name, if one of its subscribers would store the default name as its group.

Two such apps would be one group, and each would get only a part of the messages.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

from streamfw.broker import Broker, NamesQueue
from streamfw.config.settings import Settings
from streamfw.contracts.broadcasts import is_broadcast
from streamfw.engine.assembly.built_app import BuiltSubscriber


def missing_name_refusals(
    settings: Settings, subscribers: Sequence[BuiltSubscriber], brokers: Mapping[str, Broker]
) -> Iterator[str]:
    """Yield the refusal, if the app needs a name and has none."""
    if settings.has_name:
        return
    in_default_group = [
        subscriber.declaration.where
        for subscriber in subscribers
        if subscriber.declaration.group is None and _stores_its_group(subscriber, brokers[subscriber.broker])
    ]
    if in_default_group:
        yield (
            f"the app has no name, so {in_default_group[0]} would share its messages with every other unnamed app. If "
            'this app has run before, write App(.., name="default") or set STREAMFW_NAME=default, which keeps its '
            "stored messages, positions and inbox marks. Give a new app a name of its own, as in "
            'App(.., name="shop")'
        )


def _stores_its_group(subscriber: BuiltSubscriber, broker: Broker) -> bool:
    """Return whether the name of a subscriber's group decides which messages it gets, beyond this process."""
    subscription = subscriber.subscription
    capabilities = subscriber.capabilities
    if broker.process_local or capabilities.at_most_once or is_broadcast(subscription.name):
        return False
    if subscriber.letters_of is not None:  # It follows its main subscriber.
        return False
    source = subscription.source
    if isinstance(source, NamesQueue):  # A source such as an own table has one queue for all groups.
        return source.queue_of("one") != source.queue_of("another")
    return True

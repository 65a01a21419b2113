"""Finds the name that a message was published to: its topic, its subject, or its exchange and routing key.

A subscription may read several names, by a pattern or by bindings. Two events under different names may then have the
same id, so the inbox adds the name to its record of a handled message. The name is a part of stored hashes, so its form
must never change.

Retries and requeued dead letters keep their name. So does a message that makes a *detour*: a retry loop through the
dead letter exchange of a RabbitMQ queue, from which it returns under another route.

This package does not import the back ends. So it recognizes their source objects and messages by their attributes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

from streamfw.broker import Routed, Subscription
from streamfw.message import ORIGIN, Message

Names: TypeAlias = tuple[str | None, str | None]
"""The name of a message, and the name under which it has returned from a detour.

Without a detour, the two are equal. None stands for the only name of a subscription.
"""


def name_finder(subscription: Subscription) -> Callable[[Message], Names] | None:
    """Return the function that finds the names of a message, or None if the source can have only one name.

    For ``on_dead_letter=``, a dead letter has the names of its original.
    """
    reads_dead_letters = subscription.letters_of is not None
    subscription = subscription.letters_of or subscription
    source = subscription.source
    if not isinstance(source, Routed):  # Only a `Routed` source can get messages under other names.
        return None
    has_routing_keys = hasattr(source, "bind")  # a queue or stream of RabbitMQ
    has_rules = any(getattr(source, option, None) for option in ("pattern", "exchange", "bind"))

    def name_of(message: Message, exchange: str, routing_key: str) -> str | None:
        if exchange and has_routing_keys:
            return f"{exchange}\0{routing_key}"
        name = exchange or message.name  # `TestApp` also puts a topic or subject into `exchange`
        if reads_dead_letters:
            name = message.headers.get(ORIGIN, name)
        if name == subscription.name and not has_rules:
            return None
        return name

    def names_of(message: Message) -> Names:
        latest_name = name_of(message, getattr(message, "exchange", ""), getattr(message, "routing_key", ""))
        if route := getattr(message, "route_before_detour", None):
            return name_of(message, *route), latest_name
        return latest_name, latest_name

    return names_of


def reads_several_names(subscription: Subscription) -> bool:
    """Return whether the options of a subscription admit several names. A server may have further bindings."""
    source = subscription.source
    if not isinstance(source, Routed):
        return False
    if hasattr(source, "bind"):
        return _has_several_routes(source)
    # A subject of NATS that differs from the subscription's name counts as a wildcard.
    has_wildcard = getattr(source, "subject", subscription.name) != subscription.name
    return has_wildcard or getattr(source, "pattern", None) is not None


def _has_several_routes(source: object) -> bool:
    """Return whether the bindings of a RabbitMQ queue can bring messages by more than one route."""
    queue = getattr(source, "queue", lambda: source)()  # a stream has its bindings in a queue
    # A source without the method `bindings` has none: `list()` is empty.
    match getattr(queue, "bindings", list)():
        case []:
            # Others declare this queue, and may have bound it.
            return getattr(queue, "declare", None) in ("passive", "off")
        case [binding]:
            return binding.exchange.type in ("fanout", "headers") or not {"*", "#"}.isdisjoint(binding.key.split("."))
        case _:
            return True

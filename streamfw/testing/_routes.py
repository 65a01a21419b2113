"""Finds the subscriptions that a message reaches, by its name and the routes of source objects."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress

from streamfw.broker import Route, Routed, Subscription
from streamfw.errors import Unsupported
from streamfw.message import Headers


class Routes:
    """See `streamfw.broker.Routed`."""

    def __init__(self) -> None:
        self._plain: dict[str, list[Subscription]] = defaultdict(list)
        self._routed: list[tuple[Subscription, Routed]] = []
        # The subscriptions for each name that was used, with their conditions.
        self._led: dict[str, list[tuple[Subscription, Route]]] = {}

    def add(self, subscription: Subscription) -> None:
        """Add a subscription."""
        source = subscription.source
        self._led.clear()
        if isinstance(source, Routed):
            self._routed.append((subscription, source))
        else:
            self._plain[subscription.name].append(subscription)

    def reached(self, name: str, key: str | None, headers: Headers) -> Sequence[Subscription]:
        """Return the subscriptions that a message to `name` reaches."""
        led = self._led.get(name)
        if led is None:
            led = self._find(name)
            self._led[name] = led
        return [subscription for subscription, route in led if route(key, headers)]

    def _find(self, name: str) -> list[tuple[Subscription, Route]]:
        found: list[tuple[Subscription, Route]] = [(plain, _any) for plain in self._plain.get(name, ())]
        for subscription, source in self._routed:
            with suppress(Unsupported):  # only the server knows
                if name != subscription.listed_at and (route := source.route(name)) is not None:
                    found.append((subscription, route))
        return found or [(subscription, _any) for subscription, _ in self._routed if subscription.name == name]


def _any(key: str | None, headers: Headers) -> bool:
    return True

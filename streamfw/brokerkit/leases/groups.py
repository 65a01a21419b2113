"""Finds the groups that one app has for the same queue."""

from __future__ import annotations

from collections.abc import Iterable

from streamfw.broker import Subscription


def sibling_groups(subscriptions: Iterable[Subscription]) -> dict[str, list[str]]:
    """Return the groups of each queue that has several.

    A broker registers them in one step in `Connection.expect`, so that each gets what was kept for the first group.
    """
    groups: dict[str, dict[str, None]] = {}
    for subscription in subscriptions:
        if not subscription.elsewhere:
            groups.setdefault(subscription.name, {})[subscription.group] = None
    return {name: list(siblings) for name, siblings in groups.items() if len(siblings) > 1}

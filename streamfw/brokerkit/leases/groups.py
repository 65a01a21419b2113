"""The groups that one app has for the same name."""

from __future__ import annotations

from collections.abc import Iterable

from streamfw.broker import Subscription


def sibling_groups(subscriptions: Iterable[Subscription]) -> dict[str, list[str]]:
    """Return the groups of each name that has several.

    A broker registers them in one step in `Connection.expect`, so that each gets what was kept for the first group.
    """
    groups: dict[str, dict[str, None]] = {}
    for one in subscriptions:
        if not one.elsewhere:
            groups.setdefault(one.name, {})[one.group] = None
    return {name: list(found) for name, found in groups.items() if len(found) > 1}

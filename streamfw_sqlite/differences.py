"""The ways in which SQLite differs from the usual broker, beyond the promises."""

from __future__ import annotations

from collections.abc import Iterator

from streamfw.broker import Subscription


def _differences(subscription: Subscription) -> Iterator[tuple[str, str]]:
    """Yield how SQLite differs from the usual broker, beyond the promises, as pairs of a subject and a phrase."""
    yield "processes", "any number, on one machine"
    yield "new messages", "reach other processes within 50 ms"
    if subscription.transactional and not subscription.elsewhere:
        yield (
            "the broker's transaction",
            "the handler writes to the broker's database, so the handler's tables must be there; handlers run one "
            "after another, and all other writes wait",
        )

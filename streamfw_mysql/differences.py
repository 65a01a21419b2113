"""The ways in which MySQL differs from the usual broker, beyond the promises."""

from __future__ import annotations

from collections.abc import Iterator

from streamfw.broker import Capabilities, Subscription


def differences(subscription: Subscription, capabilities: Capabilities) -> Iterator[tuple[str, str]]:
    """Yield the ways in which MySQL differs from the usual broker, beyond the promises: each a subject and a phrase."""
    yield "names", "380 bytes"
    yield "new messages", "reach other processes at their next poll (0.25 s)"
    if capabilities.settlement == "grouped":  # row locks
        yield "a killed process", "frees its messages at once, except those that got a lease after a second"
    if subscription.transactional and not subscription.elsewhere:
        yield (
            "the broker's transaction",
            "the handler writes to the broker's database, so the handler's tables must be there and use InnoDB; "
            "DDL is refused",
        )

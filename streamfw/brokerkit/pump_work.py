"""The runtime's pump as a source sees it that can store waiting retries, beyond `PumpControl`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol, runtime_checkable

from streamfw.delivery import Delivery


class Waiting(NamedTuple):
    """A delivery that must not begin for `seconds`. With `holds_key`, the later ones of its key must not either."""

    delivery: Delivery
    seconds: float = 0.0
    holds_key: bool = False


@runtime_checkable
class PumpWork(Protocol):
    """Access to the deliveries that have begun."""

    on_crowded: Callable[[], None] | None
    """Set by the source. Called when waiting deliveries leave no room to fetch others."""

    def take_waiting(self, wanted: Callable[[Delivery], bool]) -> Sequence[Waiting]:
        """Remove and return matching deliveries that wait for a retry, and all that are queued behind them."""

    def at_work(self) -> Sequence[Delivery]:
        """Return the deliveries whose handlers run, or have ended without a call of `Source.settle` yet."""

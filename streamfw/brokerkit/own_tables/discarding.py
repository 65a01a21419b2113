"""How the rows of a service's table end when an operator removes them."""

from __future__ import annotations

from typing import Final

from streamfw.brokerkit.leases.table import DEAD, DONE, Ending
from streamfw.contracts.administration import Removal
from streamfw.contracts.subscription import Order, Subscription
from streamfw.outcome import Drop

from .routes import Reader
from .rows import TableRow

ROWS: Final = 200  # of one portion, because each may run a statement of the service


def on_table(subscription: Subscription, reader: Reader) -> Subscription:
    """Return a subscription with its table, which a command may know only by a route."""
    if subscription.source is not None:
        return subscription
    order: Order | None = "key" if reader.ordered else None
    return Subscription(
        reader.name, reader.group, source=reader.table, dead_letter=subscription.dead_letter, ordered_by=order
    )


def ending_of(row: TableRow, removal: Removal) -> Ending[TableRow]:
    """Return the ending of a row that was read as for a claim. The removal is no attempt."""
    row.attempt -= 1
    if removal.letter is None:
        return Ending(row, DONE, 0.0, Drop())
    return Ending(row, DEAD, 0.0, removal.outcome(""))

"""Helpers for an operator's removal of messages from a service's table; see `Discarding.remove`."""

from __future__ import annotations

from typing import Final

from streamfw.brokerkit.leases.table import DEAD, DONE, RowUpdate
from streamfw.contracts.administration import Removal
from streamfw.contracts.subscription import Order, Subscription
from streamfw.outcome import Drop

from .routes import Reader
from .rows import TableRow

ROWS_PER_PORTION: Final = 200  # few, because each row may run a statement of the service


def with_table_source(subscription: Subscription, reader: Reader) -> Subscription:
    """Return a subscription with its table, which a command may know only by a route."""
    if subscription.source is not None:
        return subscription
    ordering: Order | None = "key" if reader.ordered else None
    return Subscription(
        reader.name, reader.group, source=reader.table, dead_letter=subscription.dead_letter, ordered_by=ordering
    )


def update_for_removal(row: TableRow, removal: Removal) -> RowUpdate[TableRow]:
    """Return the update that removes a row which was read as for a claim. The removal does not count as an attempt."""
    row.attempt -= 1
    if removal.letter is None:
        return RowUpdate(row, DONE, 0.0, Drop())
    return RowUpdate(row, DEAD, 0.0, removal.outcome(""))

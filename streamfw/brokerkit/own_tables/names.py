"""Refuses a publish to the name of an own table by a service that has no route to that table.

Such a message would go into the standard table, where the table's subscriber never looks. So the subscriber *records*
its table at the name, in the column ``own_table`` of the name's groups. A recorded name keeps no messages for a later
group. If it has a group in the standard table too, that group gets them as usual.
"""

from __future__ import annotations

from streamfw.errors import Unroutable
from streamfw.message import Outgoing


def unrouted(message: Outgoing, table: str) -> Unroutable:
    """Return the error for a message to a name without a group, at which `table` is recorded."""
    name = message.name
    error = Unroutable(
        f"its subscriber reads the table {table!r}, and this broker has no route to it: give the broker "
        f"routes={{{name!r}: QueueTable({table!r}, ...)}} with the subscriber's columns. If no subscriber reads that "
        f"table any more, run `streamfw forget {name}`",
        name=name,
        message_id=message.message_id,
    )
    error.lacks_subscriber = False  # so `allow_unroutable=` does not discard it
    return error

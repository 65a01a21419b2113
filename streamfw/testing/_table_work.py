"""Finds the rows that wait in a service's real tables. Their ids need not be those of published messages."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from streamfw.app import App
from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.contracts.administration import Administration
from streamfw.message import Message

from ._records import Watched


async def rows_left(app: App, watched: Sequence[Watched], later: Collection[tuple[Watched, str]]) -> list[str]:
    """Describe the rows that subscribers could handle now. `later`: the ids of retries whose time has not
    come."""
    left = []
    for one in watched:
        subscription = one.built.subscription
        if not isinstance(subscription.source, QueueTable) or one.built.paused:
            continue
        tables = Administration.of(app.connection(one.built.broker))
        for status in await tables.queues([subscription]):
            if (status.name, status.group) != (subscription.name, subscription.group):
                continue
            waiting = status.waiting or 0
            if waiting and (paused := _paused(one, later)):  # the table may not know of their pauses
                ids = {message.message_id for message in paused}
                keys = {message.key for message in paused if subscription.ordered_by} - {None}
                rows = await tables.peek(subscription, waiting)
                waiting = sum(row.message_id not in ids and row.key not in keys for row in rows)
            if count := waiting + max(0, (status.in_work or 0) - one.pump.lanes.held):
                left.append(f"{one.where} has {count} rows left in table {subscription.source.table!r}")
    return left


def _paused(one: Watched, later: Collection[tuple[Watched, str]]) -> list[Message]:
    return [entry.message for entry in one.entries if (one, entry.message.message_id) in later]

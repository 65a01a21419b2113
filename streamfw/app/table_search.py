"""Finds out which database has the tables that are *in doubt*.

An *own table* is a table of the user that a subscriber reads as a queue. If both the default broker and the app's store
(``store=``) are databases, either of them may have such a table. A build does no I/O, so it cannot decide that. The app
queries both servers here before it starts, and builds again with the result.
"""

from __future__ import annotations

import logging

from streamfw.brokerkit.own_tables.routes import FindsTables
from streamfw.engine.assembly.built_app import Built

logger = logging.getLogger("streamfw")


async def find_tables_in_store(built: Built) -> set[str]:
    """Return the tables in doubt that the store has and the default broker lacks. Raises `BrokerError`."""
    if built.store is None or not built.tables.in_doubt:
        return set()
    async with built.brokers[built.store].connect() as store:
        candidates = [
            queue_table for queue_table in built.tables.in_doubt if await FindsTables.of(store).has_table(queue_table)
        ]
    if not candidates:
        return set()
    async with built.brokers["default"].connect() as default:
        in_both = {candidate.table for candidate in candidates if await FindsTables.of(default).has_table(candidate)}
    # A table that both databases have stays with the default broker.
    for table in sorted(in_both):
        text = "table %r is in the default broker's database and in the store; for the store's, write broker=%r"
        logger.warning(text, table, built.store)
    return {candidate.table for candidate in candidates} - in_both

"""Queries the servers for the tables *in doubt*: own tables that may be in the default broker's database or in the
store.

A build does no I/O, so it cannot decide that. The app builds again with the result.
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
    for table in sorted(in_both):
        text = "table %r is in the default broker's database and in the store; for the store's, write broker=%r"
        logger.warning(text, table, built.store)
    return {candidate.table for candidate in candidates} - in_both

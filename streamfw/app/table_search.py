"""Asks the servers where the tables are that the build could not place. See `build.table_homes`."""

from __future__ import annotations

import logging

from streamfw.brokerkit.own_tables.routes import FindsTables
from streamfw.engine.assembly.built import Built

logger = logging.getLogger("streamfw")


async def tables_in_store(built: Built) -> set[str]:
    """Return the tables in doubt that the store has and the default broker lacks. Raises `BrokerError`."""
    if built.store is None or not built.tables.in_doubt:
        return set()
    async with built.brokers[built.store].connect() as store:
        candidates = [one for one in built.tables.in_doubt if await FindsTables.of(store).has_table(one)]
    if not candidates:
        return set()
    async with built.brokers["default"].connect() as default:
        twice = {one.table for one in candidates if await FindsTables.of(default).has_table(one)}
    for table in sorted(twice):
        text = "table %r is in the default broker's database and in the store; for the store's, write broker=%r"
        logger.warning(text, table, built.store)
    return {one.table for one in candidates} - twice

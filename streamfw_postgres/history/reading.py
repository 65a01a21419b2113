"""Reads the history of a queue."""

from __future__ import annotations

from collections.abc import Sequence

from streamfw.contracts.administration import Finished
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .tables import HISTORY_SQL

__all__ = ["Finished", "read_history"]


async def read_history(
    role: DedicatedConnection, schema: str, queue: str, message_id: str | None, key: str | None, limit: int
) -> Sequence[Finished]:
    """Return the latest finished messages first. Raises `BrokerError`."""
    rows = await role.fetch(placed(HISTORY_SQL, schema), queue, message_id, key, limit)
    return [Finished(*row) for row in rows]

"""Keeps a claim that an outage has delayed from taking the leases that have ended meanwhile.

Theory of operation
    A claim may wait for a connection, or the network may deliver it long after its process has given up. It then comes
    before the renewals of all owners, and no grace can stop it. So a claim has a deadline by the server's clock, half a
    term after it was made. After that, it fails if it meets an ended lease.

    The deadline assumes that both clocks agree. If a quick claim fails, they do not, and the server is asked once.
"""

from __future__ import annotations

import time
from typing import Final

import asyncpg

from streamfw.errors import BrokerError
from streamfw_postgres.sessions.dedicated import DedicatedConnection

_LATE: Final = "streamfw: a claim came too late to take over leases"


def one_in_time(deadline: str) -> str:
    """Return an expression that is 1, or fails after the `deadline`, a parameter."""
    return f"(case when statement_timestamp() < to_timestamp({deadline}::float8) then '1' else '{_LATE}' end)::int"


class ClaimDeadlines:
    """Sends the claims of one source. `term`: seconds."""

    def __init__(self, role: DedicatedConnection, term: float) -> None:
        self._role = role
        self._term = term
        self.ahead = term / 2
        """Seconds from our wall clock to the deadline of a claim that is made now."""

    async def fetch(self, sql: str, *values: object) -> list[asyncpg.Record]:
        """Send a claim whose last parameter is its deadline. A late one returns nothing."""
        sent = time.time()
        try:
            return await self._role.fetch(sql, *values, sent + self.ahead)
        except BrokerError as error:
            if _LATE not in str(error):
                raise
        server_time: float = await self._role.value("select date_part('epoch', statement_timestamp())")
        ahead = self.ahead
        self.ahead = server_time - time.time() + self._term / 2
        is_in_time = self.ahead > ahead and time.time() - sent < self._term / 2
        return await self.fetch(sql, *values) if is_in_time else []

"""Moves waiting messages from the process back into the table.

In an ordered subscription, a retry waits in the process, with the later messages of its key behind it. They go back
when their shard moves to another process, or when they leave no room for other keys. The retry keeps its attempt and
its time. Until then, its key is listed in ``held_key``, and the claims of all processes pass over it.

No claim may run between taking messages from the pump and storing them, because it would take later ones of their keys.
So callers hold `Shards.claiming`, and a claim first repeats a `store` that has failed.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

from streamfw.broker import Delivery, PumpControl, Waiting
from streamfw.brokerkit.leases.outcomes import Outcomes
from streamfw.brokerkit.leases.table import BACK
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .deliveries import PostgresDelivery

__all__ = ["PutBack"]

_AT_ONCE = 2000  # rows per statement


class PutBack:
    """The messages that one source has taken from its pump and not stored yet."""

    def __init__(self, role: DedicatedConnection, sql: str, outcomes: Outcomes[PostgresDelivery]) -> None:
        self._role, self._sql, self._outcomes = role, sql, outcomes
        self._taken: list[Waiting] = []

    def take(self, pump: PumpControl, wanted: Callable[[Delivery], bool], unbegun: bool) -> None:
        """Take matching retries and the messages behind them. `unbegun`: also the others that have not begun."""
        self._taken += pump.take_waiting(wanted)
        if unbegun:
            self._taken += map(Waiting, pump.take_back(wanted))

    async def store(self, member: tuple[int, int]) -> None:
        """Store what was taken. Raises `BrokerError`, and may then be repeated."""
        while some := self._taken[:_AT_ONCE]:
            rows = [cast(PostgresDelivery, one.delivery) for one in some]
            claimed = [d.id for d in rows], [d.claim.token for d in rows], [d.attempt for d in rows]
            pauses = [one.seconds for one in some], [one.holds_key for one in some]
            await self._role.count(self._sql, *member, *claimed, *pauses)
            del self._taken[: len(some)]
            self._outcomes.forget(rows)
            for row, one in zip(rows, some, strict=True):
                self._outcomes.returned(row.priority, row.id, BACK, one.seconds)

"""One read looks at all queues of a connection, which saves a claim per idle queue.

The answer is only a hint: each source still claims by itself about every `OWN_POLL`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Final

from streamfw.brokerkit.leases.suspects import Neighbour
from streamfw.brokerkit.polls import Polls
from streamfw.contracts.supervisor import Pause, Supervisor
from streamfw.errors import BrokerError

from .database import SECOND, Database, Session
from .standard_rows import StandardRows

OWN_POLL: Final = 1.0  # seconds
_QUEUES: Final = 100  # of one statement
# For one group: the id of a free row, and when the next one is due. A join with the groups could use no range.
_LOOK: Final = """
select {id}, (select id from {table} where consumer = {id} and due is null
    and (leased_until is null or leased_until <= ?) limit 1),
  (select due from {table} where consumer = {id} and due is not null order by due limit 1)"""


class Lookout:
    """Wakes those of `readers` that have messages, after `soon` and at the pace of `Polls`."""

    def __init__(self, database: Database, readers: Mapping[Neighbour, StandardRows], poll: float) -> None:
        self._database = database
        self._readers = readers
        self._poll = poll
        self._asked = asyncio.Event()
        self._polls = Polls(poll)
        self._free_rows: set[int] = set()  # of the last look

    def start(self, tasks: Supervisor) -> None:
        """Look until `tasks` ends. Calling it again does nothing."""
        tasks.repeat("looking for messages", self._look, first=self._poll, wake=self._asked)

    def soon(self) -> None:
        """Look, because another connection has committed."""
        if self._readers:  # a new source claims anyway
            self._asked.set()

    async def _look(self) -> Pause:
        consumers = {source: rows.consumer for source, rows in self._readers.items()}
        seen_before = self._free_rows
        try:
            waits = await self._waits(sorted(set(consumers.values())))
        except BrokerError:  # their claims report it
            waits = dict.fromkeys(consumers.values(), 0.0)
        for source, consumer in consumers.items():
            if consumer in waits:
                source.wake(waits[consumer])

        now = asyncio.get_running_loop().time()
        if self._free_rows - seen_before:  # a row that stays, as in a paused queue, is no traffic
            self._polls.found(now)
        return self._polls.pause(now)

    async def _waits(self, consumers: list[int]) -> dict[int, float]:
        """Return the seconds until the next message, for the groups that have one. Note their free rows."""
        table = self._database.dialect.indexed("streamfw_message", "streamfw_message_next")

        async def look(session: Session) -> dict[int, float]:
            now = await session.now()
            waits = dict[int, float]()
            self._free_rows = set()
            for start in range(0, len(consumers), _QUEUES):
                some = consumers[start : start + _QUEUES]
                sql = " union all ".join(_LOOK.format(id=one, table=table) for one in some)
                for consumer, free, due in await session.rows(sql, [now] * len(some)):
                    if free is not None:
                        self._free_rows.add(free)
                        waits[consumer] = 0.0
                    elif due is not None:
                        waits[consumer] = (due - now) / SECOND
            return waits

        return await self._database.read(look) if consumers else {}

"""Schedules, in their table."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import asyncpg

from streamfw.brokerkit.combining import Combined
from streamfw.contracts.store.schedules import ScheduleStore
from streamfw.errors import BrokerUnavailable
from streamfw.message import Outgoing
from streamfw_postgres.access import Access
from streamfw_postgres.publish.statements import statements_of
from streamfw_postgres.publish.storing import TransactionStore
from streamfw_postgres.schema.identifiers import placed
from streamfw_postgres.waking import Waking

from .tables import DEFINE_SQL, FIRED_SQL, MOVE_SQL, SCHEDULES, UNFINISHED_SQL


class PostgresScheduleStore(ScheduleStore):
    """See `ScheduleStore`. `ensure_queue` registers the queue of a firing, so that the firing is kept."""

    def __init__(self, access: Access, waking: Waking, ensure_queue: Callable[[str], Awaitable[None]]) -> None:
        self._access = access
        self._schema = access.settings.schema
        self._waking = waking
        self._ensure_queue = ensure_queue
        self._definitions = Combined[tuple[str, str, float], str | None](self._define)

    async def define_schedule(self, schedule: str, rule: str, now: float) -> str | None:
        """See `ScheduleStore.define_schedule`."""
        return (await self._definitions([(schedule, rule, now)]))[0]

    async def _define(self, schedules: Sequence[tuple[str, str, float]]) -> list[str | None]:
        """Store the rules of several schedules with one statement, and return the earlier rule of each."""
        await self._access.require(SCHEDULES)
        rows = await self._access.patient.fetch(placed(DEFINE_SQL, self._schema), *zip(*schedules, strict=True))
        earlier = {row[0]: row[1] for row in rows}
        return [earlier[name] for name, _, _ in schedules]

    async def has_unfinished(self, name: str) -> bool:
        """See `ScheduleStore.has_unfinished`."""
        return bool(await self._access.patient.value(placed(UNFINISHED_SQL, self._schema), name))

    async def fired(self, schedule: str, now: float) -> float:
        """See `ScheduleStore.fired`."""
        await self._access.require(SCHEDULES)
        last: float = await self._access.patient.value(placed(FIRED_SQL, self._schema), schedule, now)
        return last

    async def fire(self, schedule: str, last: float, at: float, firings: Sequence[Outgoing]) -> bool:
        """See `ScheduleStore.fire`: one transaction."""
        await self._access.require(SCHEDULES)
        move = placed(MOVE_SQL, self._schema)

        async def work(connection: asyncpg.Connection) -> bool:
            async def fetch(sql: str, values: Sequence[Any]) -> Any:
                return await connection.fetchval(sql, *values)

            async with connection.transaction():
                await connection.execute("set local lock_timeout = '1s'")  # the other schedules wait behind this one
                if not await connection.fetchval(move, schedule, last, at):
                    return False
                store = TransactionStore(
                    statements_of(self._schema), self._access.settings.max_body, fetch, self._ensure_queue
                )
                for error in await store.store(firings):
                    if error is not None:
                        raise BrokerUnavailable(f"Postgres: a firing of {schedule!r}: {error}") from error
                return True

        moved = await self._access.patient.run(work)
        if moved:
            self._waking.published({message.name: False for message in firings})
        return moved

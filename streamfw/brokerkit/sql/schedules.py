"""Schedules, in their table."""

from __future__ import annotations

from collections.abc import Sequence

from streamfw.contracts.store.schedules import ScheduleStore
from streamfw.errors import BrokerUnavailable
from streamfw.message import Outgoing

from .database import Database, Record, Session
from .queues import Queues
from .schema import as_key


class SqlSchedules(ScheduleStore):
    """The schedules of an `SqlConnection`."""

    database: Database
    standard: Queues

    async def _schedule(self, session: Session, schedule: str, now: float) -> Record:
        sql = f"insert into streamfw_schedule (name, fired) values (?, ?) {self.database.dialect.on_conflict(['name'])}"
        await session.run(sql, [as_key(schedule), now])
        return (await session.rows("select fired, rule from streamfw_schedule where name = ?", [as_key(schedule)]))[0]

    async def define_schedule(self, schedule: str, rule: str, now: float) -> str | None:
        """See `ScheduleStore.define_schedule`."""

        async def work(session: Session) -> str | None:
            fired, stored = await self._schedule(session, schedule, now)
            earlier = None if stored in (None, rule) else str(stored)
            values = [rule, fired if earlier is None else max(fired, now), as_key(schedule)]
            await session.run("update streamfw_schedule set rule = ?, fired = ? where name = ?", values)
            return earlier

        return await self.database.write(work)

    async def has_unfinished(self, name: str) -> bool:
        """See `ScheduleStore.has_unfinished`."""
        sql = "select 1 from streamfw_consumer c join streamfw_message m on m.consumer = c.id where c.queue = ? limit 1"
        return bool(await self.database.rows(sql, [name]))

    async def fired(self, schedule: str, now: float) -> float:
        """See `ScheduleStore.fired`. It reads first, because a write waits for the lock of an SQLite file."""
        if known := await self.database.rows("select fired from streamfw_schedule where name = ?", [as_key(schedule)]):
            return float(known[0][0])
        return float((await self.database.write(lambda session: self._schedule(session, schedule, now)))[0])

    async def fire(self, schedule: str, last: float, at: float, firings: Sequence[Outgoing]) -> bool:
        """See `ScheduleStore.fire`."""

        async def work(session: Session) -> bool:
            sql = "update streamfw_schedule set fired = ? where name = ? and fired = ?"
            if not await session.run(sql, [at, as_key(schedule), last]):
                return False
            for error in filter(None, await self.standard.store(session, firings)):
                raise BrokerUnavailable(f"a firing of {schedule!r}: {error}") from error
            return True

        moved = await self.database.write(work)
        self.standard.on_stored([message.name for message in firings])
        return moved

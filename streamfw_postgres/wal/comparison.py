"""Compares a server's log with what was read before, and reports a gap if the log lacks delivered changes.

The changes that are still here are lost if the server was replaced by one with another history. A restored server has
the same history, so `Positions` proves that it is the same log.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from streamfw.errors import BrokerRefused
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .continuity import Continuity
from .distribution import Distribution
from .handover import Handover
from .history import History, read_history
from .invalidation import refuse_lost
from .plans import SlotPlan
from .stream import ReplicationStream

_Row = TypeVar("_Row")
SLOT_SQL: Final = """
select coalesce(active_pid, 0), coalesce(confirmed_flush_lsn - '0/0'::pg_lsn, 0)::bigint, {}
from pg_replication_slots where slot_name = $1"""
_RESUMED: Final = SLOT_SQL.format("pg_is_in_recovery()")
_RESTORED: Final = (
    "its log is not the one that was read before: the server has failed over, was restored from a copy, or replaced. "
    "Changes that were delivered may no longer be in the database, so empty what mirrors its tables"
)


class Comparison:
    """The comparisons for one slot. Their methods raise `BrokerError`."""

    def __init__(
        self,
        plan: SlotPlan,
        role: DedicatedConnection,
        changes: Distribution,
        record: Continuity,
        handover: Handover,
        open_stream: Callable[[], Awaitable[ReplicationStream]],
    ) -> None:
        self._plan = plan
        self._role = role
        self._changes = changes
        self._record = record
        self._handover = handover
        self._open_stream = open_stream
        self.read_last = False
        """Whether no other process has read since this one."""

    async def resume(self, stream: ReplicationStream) -> int:
        """Compare the log with what was read before. Return the position of the slot."""
        slot = self._plan.slot
        positions = self._changes.positions
        # On this connection, because another one may lead to another server.
        found = await stream.command(_RESUMED.replace("$1", f"'{slot}'"))
        ((active, confirmed, in_recovery),) = await self.of_slot(found)
        start = int(confirmed or 0)
        history, end = await read_history(stream)
        try:
            await refuse_lost(self._role, slot, bool(self._plan.tables))
        except BrokerRefused:
            await self._record.gaps.report("the server has invalidated it, so its waiting changes are missed")
            raise
        if in_recovery == "f" and start > end and active == "0":
            await self._record.gaps.report("it was beyond the end of the server's log, so changes are missed")
            raise BrokerRefused(
                f"Postgres: replication slot {slot!r} is beyond the end of the server's log, as after a restore, so "
                f"changes are skipped: execute `select pg_drop_replication_slot('{slot}')`, and read the tables again "
                "with Wal(.., snapshot=True)"
            )
        await self._compare(history, end)
        await self._record.check()
        if start > positions.confirmed:
            self._changes.delivered = max(self._changes.delivered, start)
            self._changes.lose()
        positions.resume(start)
        return start

    async def of_slot(self, rows: list[_Row]) -> list[_Row]:
        """Return the rows of a query for the slot. If there are none, report the gap and raise `BrokerRefused`."""
        if not rows:
            await self._handover.explain_missing()
            await self._record.gaps.report("it was dropped, or the server was replaced by one without it")
            raise BrokerRefused(
                f"Postgres: replication slot {self._plan.slot!r} was dropped, or the server was replaced by one "
                "without it, so changes are missed: create it with `streamfw postgres wal --app MODULE:APP` or "
                "`streamfw capture FILE --create`, and read the tables again with Wal(.., snapshot=True)"
            )
        return rows

    async def compare(self) -> None:
        """Compare the log on a connection of its own, if any changes were delivered."""
        if self._changes.delivered:
            await self._compare(*await self._read_history())

    async def _compare(self, history: History, end: int) -> None:
        """Report a gap if the log lacks changes that were delivered. `end`: of that log."""
        record = self._record
        known = self._changes.positions.history
        judged = 0
        if not self._changes.delivered:
            pass
        elif history.system != known.system:
            await record.check()
            if not record.is_upgraded_from(known.system):
                self.start_over()
            self._changes.delivered = 0
            record.read_until = 0
        elif record.was_on_standby:
            pass  # it keeps its slots only while it continues its own log, and replays again after a restart
        elif history == known:
            if end < max(self._changes.delivered, self._changes.positions.reached):
                self.start_over()
        elif min(end, history.shared_until(known)) < self._changes.delivered:
            judged = history.timelines[-1]
            self.start_over()
        else:
            record.read_until = int(min(record.read_until, history.shared_until(known)))
            judged = history.timelines[-1] if self.read_last else 0
        if judged:
            await record.check(judged=judged)
        await record.gaps.refresh()
        if history != known:
            self._changes.lose()
            self._changes.positions.history = history

    def start_over(self) -> None:
        """Note that the log is another one, and forget what was read."""
        self._record.gaps.note(_RESTORED)
        self._changes.delivered = 0
        self._record.read_until = 0
        self._changes.lose()

    async def _read_history(self) -> tuple[History, int]:
        stream = await self._open_stream()
        try:
            return await read_history(stream)
        finally:
            await stream.close()

    async def read_timeline(self) -> int:
        """Return the timeline of the server whose log is read."""
        history, _ = await self._read_history()
        return history.timelines[-1]

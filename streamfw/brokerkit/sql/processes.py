"""The reports of processes, in their table."""

from __future__ import annotations

from collections.abc import Sequence

from streamfw.contracts.store.processes import FORGOTTEN, ProcessStore, StoredReport

from .database import SECOND, Database, Session


class SqlProcesses(ProcessStore):
    """The reports of an `SqlConnection`."""

    database: Database

    async def processes(self) -> Sequence[StoredReport]:
        """See `ProcessStore.processes`."""

        async def work(session: Session) -> Sequence[StoredReport]:
            rows = await session.rows("select id, ? - seen, report from streamfw_process", [await session.now()])
            return [StoredReport(row[0], row[1] / SECOND, row[2]) for row in rows]

        return await self.database.read(work)

    async def note_process(self, process: str, report: bytes | None) -> None:
        """See `ProcessStore.note_process`."""

        async def work(session: Session) -> int:
            now = await session.now()
            if report is None:
                sql = "delete from streamfw_process where id = ? or seen < ?"
                return await session.run(sql, [process, now - FORGOTTEN * SECOND])
            ending = self.database.dialect.on_conflict(["id"], ["seen", "report"])
            sql = f"insert into streamfw_process (id, seen, report) values (?, ?, ?) {ending}"
            return await session.run(sql, [process, now, report])

        await self.database.write(work)

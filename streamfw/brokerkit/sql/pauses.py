"""The pauses of groups, in their table."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

import msgspec

from streamfw.contracts.store.pauses import GroupPause, PauseStore

from .database import Database


def _id_of(pause: GroupPause) -> bytes:
    return hashlib.sha256(msgspec.json.encode(msgspec.structs.astuple(pause))).digest()


class SqlPauses(PauseStore):
    """The pauses of an `SqlConnection`."""

    database: Database

    async def pauses(self) -> Sequence[GroupPause]:
        """See `PauseStore.pauses`."""
        rows = await self.database.rows("select queue, grp, broker, address from streamfw_pause")
        return [GroupPause(*row) for row in rows]

    async def add_pause(self, pause: GroupPause) -> None:
        """See `PauseStore.add_pause`."""
        sql = "insert into streamfw_pause (id, queue, grp, broker, address) values (?, ?, ?, ?, ?) "
        sql += self.database.dialect.on_conflict(["id"])
        await self.database.write(lambda session: session.run(sql, [_id_of(pause), *msgspec.structs.astuple(pause)]))

    async def remove_pause(self, pause: GroupPause) -> None:
        """See `PauseStore.remove_pause`."""
        sql = "delete from streamfw_pause where id = ?"
        await self.database.write(lambda session: session.run(sql, [_id_of(pause)]))

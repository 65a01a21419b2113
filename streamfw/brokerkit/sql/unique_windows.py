"""Ends the windows of unique keys whose messages an operator removes."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from functools import partial

from streamfw.errors import BrokerRefused

from .database import Database, Dialect, Record, Session, chunks, slots
from .unique import UniqueKeys


class UniqueWindows:
    """The open windows of one queue. They are read once, because no index finds the key of a message."""

    def __init__(self, dialect: Dialect, name: str) -> None:
        self._dialect = dialect
        self._name = name
        self._keys: dict[str, bytes] = {}  # by message id

    async def read(self, database: Database) -> Collection[str]:
        """Read the windows, and return the ids of their messages. Raises `BrokerError`."""

        async def work(session: Session) -> Sequence[Record]:
            sql = "select message_id, id from streamfw_unique where id >= ? and id < ? and expires > ?"
            return await session.rows(sql, [*UniqueKeys(session, self._dialect, self._name)._all, await session.now()])

        try:
            self._keys = {row[0]: row[1] for row in await database.read(work)}
        except BrokerRefused as error:  # the table may wait for a migration
            if error.of_rights or error.transient:
                raise
        return self._keys

    async def end(self, session: Session, message_ids: Sequence[str]) -> None:
        """End the windows that these messages have begun. A key that a request has locked is left to that request."""
        if keys := [self._keys[one] for one in message_ids if one in self._keys]:
            sql = f"select id, message_id from streamfw_unique where id in ({slots(keys)}) {self._dialect.skip_locked}"
            same = [row[:1] for row in await session.rows(sql, keys) if row[1] in self._keys]
            await session.many("update streamfw_unique set expires = 0 where id = ?", same)


class SqlWindows:
    """The windows of an `SqlConnection` that is a store; see `streamfw.discarding.stored`."""

    database: Database

    async def open_windows(self, name: str) -> Collection[str]:
        """Return the ids of the messages whose windows are open."""
        return await UniqueWindows(self.database.dialect, name).read(self.database)

    async def end_windows(self, name: str, message_ids: Sequence[str]) -> None:
        """End the windows that these messages have begun."""
        windows = UniqueWindows(self.database.dialect, name)
        await windows.read(self.database)
        for some in chunks(message_ids):
            await self.database.write(partial(windows.end, message_ids=some))

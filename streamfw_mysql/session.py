"""A `Session` that saves round trips: a statement whose answer is not needed goes with the next one."""

from __future__ import annotations

import re
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import cache
from typing import Final, TypeAlias

from streamfw.brokerkit.sql.database import SECOND, Record

from .dialect import filled
from .link import Link, Result

Send: TypeAlias = Callable[[Sequence[str]], Awaitable[Result]]
"""Executes statements, and returns the result of the last."""
NOW: Final = "timestampdiff(microsecond, '1970-01-01', utc_timestamp(6))"
_STRICT: Final = "'STRICT_ALL_TABLES'"
USUAL: Final = f"""sql_mode = concat_ws(',', {_STRICT}, nullif(replace(replace(replace(@@sql_mode,
    'ORACLE', {_STRICT}), 'EMPTY_STRING_IS_NULL', {_STRICT}), 'PAD_CHAR_TO_FULL_LENGTH', {_STRICT}), '')),
  character_set_results = utf8mb4, sql_safe_updates = 0, sql_select_limit = 18446744073709551615"""
"""The variables that our statements need. Without a strict mode, values would be cut off. Three modes change the
meaning of text. The others stay, because the SQL of the service is written for them."""
_TOGETHER: Final = 256 * 1024  # characters of one round trip, unless a single row has more
_ROWS: Final = re.compile(r"(insert .*? values )(\([^()]*\))(.*)", re.DOTALL)
# The releases of MariaDB that brought ``innodb_snapshot_isolation`` to their series. All after the last one have it.
_WITH_SWITCH: Final = ((10, 6, 18), (10, 11, 8), (11, 0, 6), (11, 1, 5), (11, 2, 4), (11, 4, 2))


@cache
def checks_snapshots(version: str) -> bool:
    """Return whether a server has ``innodb_snapshot_isolation``. While that is on, locking a row that has changed
    since the snapshot rolls the transaction back. Our statements lock rows in order to see such changes."""
    release = tuple(map(int, re.findall(r"\d+", version)[:3]))
    has_switch = release >= _WITH_SWITCH[-1] or any(
        first[:2] == release[:2] and first <= release for first in _WITH_SWITCH
    )
    return has_switch and "MariaDB" in version


class MySqlSession:
    """See `Session`. It ends with `flush`."""

    def __init__(self, send: Send, *first: str) -> None:
        self._send = send
        self._deferred = list(first)
        self._size = 0
        self._clock: tuple[int, float] | None = None
        self._prefix = ""

    @classmethod
    def on(cls, link: Link, *first: str) -> MySqlSession:
        """Return a session on one of our connections, which begins with these statements."""
        return cls(link.send, *first)

    def defer(self, *statements: str) -> None:
        """Send statements without values before the next one."""
        self._deferred += statements

    async def flush(self, *last: str) -> Result:
        """Send what was deferred, and these statements. Return the result of the last."""
        statements = [*self._deferred, *last]
        self._deferred = []
        self._size = 0
        return await self._send(statements) if statements else Result((), 0, None)

    async def _add(self, statement: str) -> None:
        if self._size and self._size + len(statement) > _TOGETHER:
            await self.flush()
        self._deferred.append(self._prefix + statement)
        self._size += len(statement)

    async def _result(self, sql: str, values: Sequence[object]) -> Result:
        await self._add(filled(sql, values))
        return await self.flush()

    async def rows(self, sql: str, values: Sequence[object] = ()) -> Sequence[Record]:
        """See `Session.rows`."""
        return (await self._result(sql, values)).rows

    async def named(self, sql: str, values: Sequence[object] = ()) -> Sequence[Mapping[str, object]]:
        """See `Session.named`."""
        result = await self._result(sql, values)
        names = [column[0] for column in result.description or ()]
        return [dict(zip(names, row, strict=True)) for row in result.rows]

    async def run(self, sql: str, values: Sequence[object] = ()) -> int:
        """See `Session.run`."""
        return (await self._result(sql, values)).changed

    async def many(self, sql: str, rows: Sequence[Sequence[object]]) -> None:
        """See `Session.many`. Inserted rows share statements."""
        if (insert := _ROWS.fullmatch(sql)) is None:
            for row in rows:
                await self._add(filled(sql, row))
            return
        head = filled(insert[1], ())
        tail = filled(insert[3], ())
        some = list[str]()
        size = 0
        for row in rows:
            text = filled(insert[2], row)
            if some and size + len(text) > _TOGETHER:
                await self._add(head + ",".join(some) + tail)
                some = []
                size = 0
            some.append(text)
            size += len(text)
        if some:
            await self._add(head + ",".join(some) + tail)

    def ignore_snapshot(self) -> None:
        """Turn ``innodb_snapshot_isolation`` off for each statement. Only if the session has the server's global value,
        because MariaDB may restore that one afterwards."""
        self._prefix = "set statement innodb_snapshot_isolation = off for "

    def note_time(self, now: int) -> None:
        """Note the value of `NOW` that has just arrived."""
        self._clock = now, time.monotonic()

    async def now(self) -> int:
        """See `Session.now`. The server is asked once."""
        if self._clock is None:
            self.note_time((await self.rows(f"select {NOW}"))[0][0])
        assert self._clock is not None
        return self._clock[0] + int((time.monotonic() - self._clock[1]) * SECOND)

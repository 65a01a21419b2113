"""Lets ordered claims begin behind the backlog of keys that they pass over.

Theory of operation
    The standard table has no index by key, so a claim reads every row that it passes over. A *mark* says that all rows
    of the group up to an id have one of some keys. With one writer, ids are committed in their order and never used
    again, so a mark stays true. A claim that passes over all keys of a mark begins behind it.

    Marks are only made for keys that are passed over for a while, and each begins at an earlier one. So a backlog is
    read once, and without the lock for writing.
"""

from __future__ import annotations

import time
from collections.abc import Collection
from typing import Final

from .database import Dialect, Session

_A_WHILE: Final = 0.1  # seconds
_MOST_MARKS: Final = 16
# Each priority has its own range in the index.
_BEHIND: Final = """id > ? and priority in (with recursive p (value) as (
  select min(priority) from streamfw_message where consumer = ? and due is null
  union all
  select (select min(priority) from streamfw_message where consumer = ? and due is null and priority > value)
  from p where value is not null) select value from p)"""
# ``+`` keeps the planner at the primary key.
_BEFORE_OTHER_KEY: Final = """select coalesce(
  (select id - 1 from streamfw_message where id > ? and +consumer = ? and (message_key is null or {}) order by id
    limit 1),
  (select max(id) from streamfw_message), 0)"""


class PassedKeys:
    """The marks of one source, on a database with one writer. `lasting`: the keys for the next mark."""

    def __init__(self, dialect: Dialect, consumer: int) -> None:
        self._dialect = dialect
        self.consumer = consumer
        self._marks: dict[frozenset[object], int] = {}
        self._seen = frozenset[object]()
        self._seen_twice = self._seen
        self.lasting = self._seen
        self._seen_at = 0.0

    def behind(self, keys: Collection[object]) -> tuple[str, list[object]]:
        """Note the keys that a claim passes over. Return its condition, with the values."""
        passed = frozenset(keys)
        now = time.monotonic()
        if now >= self._seen_at + _A_WHILE:
            self._seen_twice = passed & self._seen
            self._seen = passed
            self._seen_at = now
        self.lasting = passed & self._seen_twice
        start = self._start(passed)
        return (_BEHIND, [start, self.consumer, self.consumer]) if start else ("1 = 1", [])

    def _start(self, passed: frozenset[object]) -> int:
        return max([last for keys, last in self._marks.items() if keys <= passed], default=0)

    async def mark(self, session: Session) -> None:
        """Make the mark for the lasting keys. The session must see only what is committed."""
        keys = self.lasting
        start = self._start(self.lasting)
        other, values = self._dialect.not_among("message_key", keys)
        ((last,),) = await session.rows(_BEFORE_OTHER_KEY.format(other), [start, self.consumer, *values])
        if last > start:
            self._marks.pop(keys, None)
            self._marks[keys] = last
        if len(self._marks) > _MOST_MARKS:  # the oldest one stays, because it has the fewest keys
            del self._marks[list(self._marks)[1]]

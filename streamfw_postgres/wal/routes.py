"""Finds the subscriber for each table in the log, and completes its changes.

The log describes a table as it was at the time of a change. If that fits no subscriber, today's catalog decides. So an
error ends when its cause is mended, although the old changes are still in the log.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from functools import partial
from typing import Final

import asyncpg
from msgspec.structs import replace

from streamfw.errors import BrokerError, BrokerRefused
from streamfw_postgres.errors import is_locked
from streamfw_postgres.sessions.dedicated import DedicatedConnection

from .change import LogSource, Wal
from .columns import Columns
from .continuity import Continuity
from .feed import Feed
from .identities import trees
from .pgoutput import UNCHANGED, ChangedRow, Event, Relation
from .plans import SlotPlan
from .publications import Review, review, subscribed
from .reselect import Reselector
from .slot_records import RECORD
from .tables import describe

log = logging.getLogger("streamfw.postgres")
_KEY: Final = ord("K")  # the change has an old key
_FIRST: Final = 8  # changes that are completed together before their size is known
_BYTES: Final = 4 * 1024 * 1024  # of large values that are read together


class Routes:
    """The tables of one slot. `rows`: the connection that reads tables. `found`: the review at start."""

    def __init__(
        self, plan: SlotPlan, role: DedicatedConnection, rows: DedicatedConnection, found: Review, record: Continuity
    ) -> None:
        self._plan = plan
        self._role = role
        self._found = found
        self._record = record
        self.sources: dict[tuple[str, str], Feed] = {}
        """The latest feed of each source, also after it was closed."""
        self._columns = Columns(role, plan.publication, self.warn)
        self._reselector = Reselector(rows, plan.publication, self.warn)
        self._together = _FIRST
        self._said: set[str] = set()
        self.divided = plan.shards > 1
        """Whether changes may have passed the filter of a shard."""
        self.broken: str | None = None
        """The reason why our publication makes writes fail."""
        self.feeds: dict[Relation, Feed | None] = {}
        """The feed for each description in this session. None: its changes are skipped."""
        self._plain: set[Relation] = set()  # those whose changes are never completed
        self._latest: dict[int, Relation] = {}
        self._described: Relation | None = None  # the last one
        self._partial: dict[int, dict[int, tuple[str, ...]]] = {}  # per table: keys of partitions without full identity

    def clear(self) -> None:
        """Forget the descriptions of a session."""
        self._columns.clear()
        self.feeds.clear()
        self._plain.clear()
        self._latest.clear()
        self._partial.clear()

    async def review(self) -> Review:
        """Check the publication, and log new problems. Raises `BrokerRefused` if changes are missed."""
        return self._checked(await self._role.run(partial(review, self._plan)))

    async def compare(self) -> None:
        """Report a gap if the publication has changed in a way that may have hidden changes."""
        await self._record.compare()

    @property
    def table_oids(self) -> list[int]:
        """The subscribed tables and their partitions, at the last review."""
        return [one.oid for oid in self._found.tables for one in self._found.trees[oid]]

    async def describe_today(self, source: LogSource) -> Relation:
        """Return the current description of a subscribed table. Raises `BrokerError`."""
        (oid,) = await self._role.run(partial(subscribed, replace(self._plan, sources=(source,))))
        return (await self._role.run(lambda sql: describe(sql, oid, self._plan.publication))).relation

    async def watch(self) -> None:
        """Review, unless a published table is locked. The server would wait for it, and other tables for us."""

        async def briefly(sql: asyncpg.Connection) -> Review:
            async with sql.transaction():
                await sql.execute("set local lock_timeout = '100ms'")
                return await review(self._plan, sql)

        await self._record.watch()  # first, because the review may end the reader
        try:
            self._checked(await self._role.run(briefly))
        except BrokerError as error:
            if not is_locked(error):
                raise

    def _checked(self, found: Review) -> Review:
        if found.missing:
            raise BrokerRefused(
                f"Postgres: publication {self._plan.publication!r} has changed, so changes are missed: execute "
                f"`{'; '.join(found.missing)}`, and read the table again with Wal(.., snapshot=True)"
            )
        self._found = found
        self.broken = found.broken[0] if found.broken and found.ours else None
        for text in (*found.broken, *found.warnings):
            self.warn(text)
        return found

    def warn(self, text: str) -> None:
        """Log a warning once."""
        if text not in self._said:
            self._said.add(text)
            log.warning("%s", text)

    async def prepare(self, events: Sequence[Event], copied: tuple[str, str] | None) -> int:
        """Fill `feeds` for the first events, and complete their changes. Return their number, which is lower if large
        values would use too much memory. `copied`: the table that is copied now. Raises `BrokerError`."""
        if len(self.feeds) > len(self._latest):  # the server describes a table again after each truncation or analyze
            self.feeds = {one: self.feeds[one] for one in self._latest.values()}
            self._plain.intersection_update(self.feeds)
        plain = self._plain
        count = len(events)
        room = self._together
        lacking: dict[Relation, tuple[list[ChangedRow], bool]] = {}
        for event in events:
            if type(event) is ChangedRow:
                relation = event.relation
                if relation in plain:
                    continue
                if relation not in self.feeds:
                    await self._add(event)
                feed = self.feeds[relation]
                if feed is not None and isinstance(wal := feed.wal, Wal) and self._lacks_values(event, wal, copied):
                    lacking.setdefault(relation, ([], wal.reselect))[0].append(event)
                    if not (room := room - 1):
                        count = events.index(event) + 1
                        break
            elif type(event) is Relation:
                self._described = event
        for rows, required in lacking.values():
            await self._reselector.complete(rows, required)
            self._together = max(1, _BYTES // max(len(row.data) for row in rows))
        return count

    def _lacks_values(self, row: ChangedRow, wal: Wal, copied: tuple[str, str] | None) -> bool:
        """Return whether a change lacks large values that its subscriber may never have got."""
        if row.operation == "insert":
            # A row filter turns an update into an insert.
            wanted = self.divided or wal.publication is not None
        elif row.operation == "truncate":
            return False
        else:
            if row.has_old_row and (keys := self._partial.get(row.relation.oid)):
                _correct_old_row(row, {name for key in keys.values() for name in key})
            # A new key can move a row behind a copy. The log does not show that if another index is the identity.
            moved = row.data[5] == _KEY and (wal.snapshot or self.divided or wal.publication is not None)
            moved = moved or (wal.snapshot and row.relation.identity == "i")
            wanted = wal.reselect or moved or (copied is not None and wal.place == copied)
        return wanted and b"u" in row.data and UNCHANGED in (row.images()[1] or ())

    async def _add(self, row: ChangedRow) -> None:
        """Route the description of a table, at its first change."""
        relation = row.relation
        partition = self._described
        if partition is not None and partition is not relation and row.operation != "truncate":
            # The server describes a partition right after its table.
            keys = self._partial.setdefault(relation.oid, {})
            if partition.identity == "f":
                keys.pop(partition.oid, None)
            else:
                keys[partition.oid] = partition.key
        feed = await self.learn(relation, row.transaction.xid)
        self.feeds[relation] = feed
        if feed is not None and relation.oid in self._latest and row.operation != "truncate":
            await self.compare()  # the server describes its tables again after a publication has changed
        self._latest[relation.oid] = relation
        if feed is not None and isinstance(wal := feed.wal, Wal):
            partly = relation.identity == "f" and self._partial.get(relation.oid)
            if partly or wal.snapshot or wal.reselect or self.divided or wal.publication is not None:
                return
        self._plain.add(relation)

    async def learn(self, relation: Relation, xid: int | None = None) -> Feed | None:
        """Find out how to read the columns of a table, as it was in the transaction `xid` or is now. Return its feed,
        or None if its changes are skipped."""
        place = relation.schema, relation.table
        if all(source.place != place for source in self._plan.tables):
            source = None if relation.table == RECORD else await self._source_today(relation)
            if source is None:
                return None
            place = source.place
            relation.schema, relation.table = place
        await self._columns.complete(relation, xid)
        feed = self.sources[place]
        try:
            feed.check(relation)
        except BrokerRefused:
            await self.review()
            today = await self.describe_today(feed.wal)
            await self._columns.complete(today)
            feed.check(today)
            self.warn(f"changes of {relation.name!r} from the time when it lacked a column become dead letters")
        return feed

    async def _is_other(self, oid: int, sql: asyncpg.Connection) -> bool:
        """Return whether the subscribed tables are those of the last review, and this one is no part of them."""
        ours = await trees(sql, await subscribed(self._plan, sql))
        return ours.keys() == self._found.tables.keys() and all(
            one.oid != oid for tree in ours.values() for one in tree
        )

    async def _source_today(self, relation: Relation) -> Wal | None:
        """Return the source of a table that had another name. Raises `BrokerRefused` if another process may want it."""
        if self._found.skips_others(self._plan) and await self._role.run(partial(self._is_other, relation.oid)):
            return None  # without a review, which reads all tables of the publication
        found = await self.review()
        plan = self._plan
        holders = [oid for oid, tree in found.trees.items() if any(one.oid == relation.oid for one in tree)]
        for oid in holders:
            if oid in found.tables:
                return found.tables[oid]
        if found.skips_others(plan):
            return None
        if not holders:
            self.warn(f"changes of {relation.name!r} are skipped, because it has left publication {plan.publication!r}")
            return None
        raise BrokerRefused(
            f"Postgres: table {relation.name!r} is in publication {plan.publication!r}, and no subscriber of this "
            f"process takes its changes, so they would be lost: {found.remedy_for_others(plan, holders[:1])}. "
            "An app of your own can also skip them with Wal(.., skip_other_tables=True)"
        )


def _correct_old_row(row: ChangedRow, key: set[str]) -> None:
    """Mark an old row as a key if it has nothing else. The server calls it complete if the table's identity is full,
    whatever the partition has logged."""
    old = row.images()[0] or ()
    if all(value is None or one.name in key for one, value in zip(row.relation.columns, old, strict=True)):
        row.data = row.data[:5] + b"K" + row.data[6:]

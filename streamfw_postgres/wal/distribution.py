"""Shares the changes of one slot out among the sources of this process, and counts them until they are settled.

Each wanted change gets a number, and goes to the feed of its table. If only the connection was lost, the server sends
again what is still here. Those changes are skipped.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Sequence
from itertools import dropwhile
from typing import Final

from streamfw.brokerkit.signal import Signal

from .feed import Feed
from .pgoutput import ChangedRow, LogicalMessage
from .plans import SlotPlan
from .positions import Positions
from .routes import Routes

log = logging.getLogger("streamfw.postgres")
_ROOM: Final = 10_000  # changes that may wait for the workers of this process


class Distribution:
    """The changes of one slot that this process has. `limit`: bytes of those that wait."""

    def __init__(self, plan: SlotPlan, routes: Routes, limit: int) -> None:
        self._plan = plan
        self.routes = routes
        self.limit = limit
        self.feeds: dict[tuple[str, str], Feed] = {}
        self.positions = Positions(plan.shard)
        self.room = Signal()
        self.losses = 0
        """How often all changes were lost."""
        self.delivered = 0
        """The position behind the last change that any process is known to have got."""
        self.is_under_way = False
        """Whether some events are neither in the stream nor in the positions."""
        # Changes that no worker has taken.
        self._waiting = 0
        self._waiting_bytes = 0
        self._fresh = 0  # bytes of changes that are not in them yet
        self._settled = asyncio.Event()

    @property
    def complete(self) -> bool:
        """Whether all sources of the slot are there. Otherwise nothing is read."""
        return len(self.feeds) == len(self._plan.sources)

    @property
    def has_room(self) -> bool:
        """Whether more changes may wait for the workers."""
        return self._waiting < _ROOM and self._waiting_bytes < self.limit

    def taken(self, count: int, size: int) -> None:
        """Note that workers have taken so many changes, of so many bytes."""
        self._waiting -= count
        self._waiting_bytes -= size
        if self.has_room:
            self.room.set()

    def settle(self, numbers: list[int]) -> None:
        """Settle changes."""
        self.positions.settle(numbers)
        self._settled.set()

    def lose(self) -> None:
        """Give up all changes, because they will be sent again, perhaps to another process."""
        if self.positions.open:
            log.warning("%d changes of %s will be delivered again", self.positions.open, self._plan.slot)
        self.positions.reset()
        self.losses += 1
        self.is_under_way = False
        self._waiting = 0
        self._waiting_bytes = 0
        self._fresh = 0
        for feed in self.feeds.values():
            feed.lose()

    def put(self, rows: list[ChangedRow], copying: Callable[[ChangedRow, bool], None] | None) -> None:
        """Share out consecutive changes of one transaction, table and operation. `copying`: `Copier.changed`, while
        a table is copied."""
        positions = self.positions
        first = rows[0]
        place = first.transaction.lsn
        if not positions.is_new(place, first.number):  # some are here since before the connection was lost
            rows = [row for row in rows if positions.is_new(row.transaction.lsn, row.number)]
        elif len(rows) > 1:
            positions.is_new(place, rows[-1].number)  # so are the others
        if not rows or (feed := self.routes.feeds[first.relation]) is None:
            return
        wanted = first.operation in feed.operations
        if copying is not None:
            for row in rows:
                copying(row, wanted)
        if wanted and positions.progress.is_skipping:
            rows = list(dropwhile(positions.progress.skips, rows))
        if wanted and rows:
            if place >= self.delivered:
                self.delivered = place + 1
            number = positions.number(len(rows))
            if rows[-1].number > 0:  # a transaction with a single change needs no bookmark
                positions.progress.add(number, rows)
            self._fresh += feed.put(rows, number, positions.id_template(place).__mod__)

    def put_message(self, message: LogicalMessage) -> None:
        """Share out a message of the log."""
        feed = self.routes.sources.get(("", message.prefix))
        place = message.transaction.lsn
        if feed is not None and self.positions.is_new(place, message.number):
            progress = self.positions.progress
            if progress.is_skipping and progress.skips(message):
                return
            if place >= self.delivered:  # without a transaction, that is the end of the message
                self.delivered = place + 1 if message.transaction.xid else place
            self._fresh += len(message.content)
            number = self.positions.number()
            if message.number > 0:
                progress.add(number, [message])
            feed.put_message(message, number, self.positions.identity(place, message.number))

    def hold(self) -> None:
        """Note what was given to the sources, before anything can settle it, and wake them."""
        if (count := self.positions.hold()) > 0:
            self._waiting += count
            self._waiting_bytes += self._fresh
            self._fresh = 0
            for feed in self.feeds.values():
                feed.wake()

    def put_copies(self, rows: Sequence[tuple[str, ChangedRow]], started: str) -> None:
        """Share out copied rows, with their keys. `started`: identifies the copy, because a row may be copied again."""
        if rows:
            self.delivered = max(self.delivered, rows[0][1].transaction.lsn + 1)
        for key, row in rows:
            identity = self.positions.copy_identity(started, row.relation.name, key)
            feed = self.routes.sources[row.relation.schema, row.relation.table]
            self._fresh += feed.put([row], self.positions.number(), {row.number: identity}.__getitem__)

    async def copies_settled(self, losses: int) -> None:
        """Wait until everything that is shared out now is settled. Later changes do not count. If changes were lost
        since there were so many `losses`, wait until this copy is cancelled, because its rows come again."""
        end = self.positions.end
        while losses != self.losses or not self.positions.settled_until(end):
            self._settled.clear()
            await self._settled.wait()

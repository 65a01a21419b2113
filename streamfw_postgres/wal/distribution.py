"""Distributes the changes of one slot among the sources of this process, and counts them until they are settled.

Each wanted change gets a number, and goes to the feed of its table. If only the connection was lost, the server sends
the changes that this process still has again. They are skipped.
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
from .positions import ReaderPositions
from .routes import TableRoutes

log = logging.getLogger("streamfw.postgres")
_MAX_WAITING: Final = 10_000  # changes that may wait for the workers of this process


class Distribution:
    """The unsettled changes of one slot in this process. `max_bytes`: the most bytes that may wait for the workers."""

    def __init__(self, plan: SlotPlan, routes: TableRoutes, max_bytes: int) -> None:
        self._plan = plan
        self.routes = routes
        self.max_bytes = max_bytes
        self.feeds: dict[tuple[str, str], Feed] = {}  # by `LogSource.place`
        self.positions = ReaderPositions(plan.shard)
        self.capacity_freed = Signal()
        self.loss_count = 0
        """How often all changes were lost."""
        self.delivered_until = 0
        """The position behind the last change that any process is known to have got."""
        self.has_events_in_transit = False
        """Whether some events have left the stream, and are not yet recorded in `positions`."""
        self._waiting_count = 0  # changes that no worker has taken
        self._waiting_bytes = 0  # their bytes
        self._uncounted_bytes = 0  # of changes that `finish_batch` has not added to `_waiting_bytes` yet
        self._settled = asyncio.Event()  # set by each `settle`

    @property
    def has_all_feeds(self) -> bool:
        """Whether all sources of the slot are there. Otherwise nothing is read."""
        return len(self.feeds) == len(self._plan.sources)

    @property
    def has_capacity(self) -> bool:
        """Whether more changes may wait for the workers."""
        return self._waiting_count < _MAX_WAITING and self._waiting_bytes < self.max_bytes

    def record_taken(self, count: int, size: int) -> None:
        """Record that workers have taken so many changes, of so many bytes."""
        self._waiting_count -= count
        self._waiting_bytes -= size
        if self.has_capacity:
            self.capacity_freed.set()

    def settle(self, numbers: list[int]) -> None:
        """Record that the changes with these numbers are settled."""
        self.positions.settle(numbers)
        self._settled.set()

    def lose_all(self) -> None:
        """Give up all changes, because they will be sent again, perhaps to another process."""
        if self.positions.unsettled_count:
            log.warning("%d changes of %s will be delivered again", self.positions.unsettled_count, self._plan.slot)
        self.positions.reset()
        self.loss_count += 1
        self.has_events_in_transit = False
        self._waiting_count = 0
        self._waiting_bytes = 0
        self._uncounted_bytes = 0
        for feed in self.feeds.values():
            feed.lose()

    def put(self, rows: list[ChangedRow], on_change: Callable[[ChangedRow, bool], None] | None) -> None:
        """Distribute consecutive changes of one transaction, table and operation.

        `on_change`: `Copier.record_change`, while a table is copied.
        """
        positions = self.positions
        first = rows[0]
        lsn = first.transaction.lsn
        if not positions.record_if_new(lsn, first.number):  # some are here since before the connection was lost
            rows = [row for row in rows if positions.record_if_new(row.transaction.lsn, row.number)]
        elif len(rows) > 1:
            positions.record_if_new(lsn, rows[-1].number)  # Record the others as seen too.
        if not rows or (feed := self.routes.feeds_by_relation[first.relation]) is None:
            return
        is_wanted = first.operation in feed.operations
        if on_change is not None:
            for row in rows:
                on_change(row, is_wanted)
        if is_wanted and positions.progress.is_skipping:
            rows = list(dropwhile(positions.progress.should_skip, rows))
        if is_wanted and rows:
            if lsn >= self.delivered_until:
                self.delivered_until = lsn + 1
            number = positions.allocate_numbers(len(rows))
            if rows[-1].number > 0:  # a transaction with a single change needs no bookmark
                positions.progress.add(number, rows)
            # ``__mod__`` fills the template with the index of a change in its transaction.
            self._uncounted_bytes += feed.put(rows, number, positions.id_template(lsn).__mod__)

    def put_message(self, message: LogicalMessage) -> None:
        """Distribute a message of the log."""
        feed = self.routes.feeds_by_source.get(("", message.prefix))
        lsn = message.transaction.lsn
        if feed is not None and self.positions.record_if_new(lsn, message.number):
            progress = self.positions.progress
            if progress.is_skipping and progress.should_skip(message):
                return
            if lsn >= self.delivered_until:  # without a transaction, that is the end of the message
                self.delivered_until = lsn + 1 if message.transaction.xid else lsn
            self._uncounted_bytes += len(message.content)
            number = self.positions.allocate_numbers()
            if message.number > 0:
                progress.add(number, [message])
            feed.put_message(message, number, self.positions.message_id(lsn, message.number))

    def finish_batch(self) -> None:
        """Count the changes that were given to the feeds as in flight, and wake the feeds.

        Call it before anything can settle them.
        """
        if (count := self.positions.track_allocated()) > 0:
            self._waiting_count += count
            self._waiting_bytes += self._uncounted_bytes
            self._uncounted_bytes = 0
            for feed in self.feeds.values():
                feed.wake()

    def put_copies(self, rows: Sequence[tuple[str, ChangedRow]], started: str) -> None:
        """Distribute copied rows, with their keys.

        `started`: identifies the copy, because a row may be copied again.
        """
        if rows:
            self.delivered_until = max(self.delivered_until, rows[0][1].transaction.lsn + 1)
        for key, row in rows:
            message_id = self.positions.copy_message_id(started, row.relation.name, key)
            feed = self.routes.feeds_by_source[row.relation.schema, row.relation.table]
            self._uncounted_bytes += feed.put(
                [row], self.positions.allocate_numbers(), {row.number: message_id}.__getitem__
            )

    async def wait_until_settled(self, losses_before: int) -> None:
        """Wait until all changes that are distributed by now are settled. Later changes do not count.

        If changes were lost since `loss_count` was `losses_before`, wait until this copy is cancelled, because its rows
        come again.
        """
        end = self.positions.end
        while losses_before != self.loss_count or not self.positions.is_settled_until(end):
            self._settled.clear()
            await self._settled.wait()

"""The `Source` for the changes of one table, or for messages in the write-ahead log.

The readers of the slots put changes into the source's queue, through one `Feed` per shard. The pump fetches them from
there.

A *crossing* change is in the order of another key too: a truncation, or an update of a row's key. In a *fan-out*,
several processes read the same changes from a slot each, and an inbox decides which one handles a change. A process
*follows* while the others win those decisions.
"""

from __future__ import annotations

import asyncio
import math
import sys
import time
from collections import deque
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterator, Mapping, Sequence
from functools import cached_property
from itertools import chain, dropwhile, islice
from typing import Final, Literal, cast

from streamfw.broker import Delivery, Health, Settlement, Source, Subscription
from streamfw.contracts.following import Followable
from streamfw.errors import BrokerClosed, BrokerUnavailable, LeaseLost, SettleBlocked, SettleError
from streamfw.message import Message

from .change import LogSource
from .feed import Feed, WalDelivery
from .reader import LogReader
from .rows import RowDecoder

_HEAD_START: Final = 0.1  # seconds that a change is left to the processes that this one follows


class _FetchSelection:
    """The changes of one fetch: `taken`, or `passed_over` because they wait for a key.

    `blocked`: the keys of which no change may be taken. True stands for all keys, as in `WalDelivery.other_key`.
    """

    def __init__(self, feeds: Sequence[Feed], crossing: Sequence[WalDelivery]) -> None:
        self._feeds = feeds
        self.blocked: set[str | bool | None] = {change.other_key for change in crossing}
        self.taken: list[WalDelivery] = []
        self.passed_over: list[WalDelivery] = []

    @cached_property
    def _busy_keys(self) -> set[tuple[int, str | None]]:
        """The shards and keys of changes in flight."""
        in_flight = chain(self.taken, *(feed.in_flight.values() for feed in self._feeds))
        return {(change.shard, change.key) for change in in_flight}

    def admit(self, change: WalDelivery) -> Literal["admitted", "waits for a key", "all wait"]:
        """Decide whether a change would overtake another one. If not, its key is busy from now on."""
        other_key = change.other_key
        is_truncate = other_key is True
        follows_truncate = True in self.blocked
        if follows_truncate or (is_truncate and (self.taken or self._feeds[change.shard].in_flight)):
            return "all wait"
        if change.key in self.blocked:
            return "waits for a key"
        if other_key is not None and (other_key in self.blocked or (change.shard, other_key) in self._busy_keys):
            return "waits for a key"
        if is_truncate and self.passed_over:
            return "all wait"
        self._busy_keys.add((change.shard, change.key))
        return "admitted"

    def pass_over(self, change: WalDelivery) -> None:
        """Leave a change for a later fetch, and with it all further ones of its keys."""
        self.passed_over.append(change)
        self.blocked.add(change.key)
        if change.other_key is not None:
            self.blocked.add(change.other_key)


class WalSource(Source, Followable):
    """One subscription to a table. The changes come from `readers`, one per shard, which also confirm them. `decoder`:
    the handler's, if it takes rows. `on_close`: called at the end. `max_body`: of dead letters."""

    def __init__(
        self,
        subscription: Subscription,
        readers: Sequence[LogReader],
        decoder: RowDecoder | None,
        on_close: Callable[[WalSource], Awaitable[None]],
        max_body: int,
    ) -> None:
        self.subscription = subscription
        self.readers = readers
        self._on_close = on_close
        self._wal = cast(LogSource, subscription.source)  # the `Wal` or `WalMessages` that was subscribed to
        self._queue: deque[WalDelivery] = deque()  # changes of all shards that are not fetched yet
        self._arrived = asyncio.Event()  # wakes `fetch`
        self._pausing_shards: dict[int, bool] = {}  # see `Feed`
        shared = self._queue, self._arrived, dict[int, tuple[float, Callable[[], None]]](), self._pausing_shards
        # One per shard, like `readers`.
        self.feeds = [Feed(subscription, shard, decoder, max_body, *shared) for shard, _ in enumerate(self.readers)]
        self._is_stopped = False  # nothing more is fetched
        self._is_closed = False  # `fetch` and `settle` raise
        self._crossing: list[WalDelivery] = []  # fetched changes that are in the order of other keys too
        # Write a change's mark in the inbox, by its number. A fan-out has one shard.
        self._mark_writers: dict[int, Callable[[], Awaitable[bool]]] = {}
        self._last_fetch_order = 0  # see `WalDelivery.fetch_order`
        self._due_count = 0  # changes in the queue that have waited for `_HEAD_START`
        self._busy_since = 0.0  # the end of the last idle time, or 0 while idle
        self._settled_count = 0  # the changes that were settled since then
        self._oldest: tuple[WalDelivery | None, float] = None, 0.0  # the first unsettled change, and since when it is
        self._drain_ends: list[float] | None = None  # per shard, the number before which a drain finishes the changes

    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """See `Source.fetch`."""
        if self._pausing_shards and not self._is_stopped:
            self._raise_permanent_error()  # otherwise the changes that have arrived come first
        while (
            self._is_stopped
            or self._is_early
            or not (taken := self._take(min(limit, self._due_count or limit), max_bytes))
        ):
            if self._is_closed:
                raise BrokerClosed(f"the source of {self.subscription!r} was closed")
            if self._is_stopped:
                return ()
            self._raise_permanent_error()
            if self._queue and self._is_early:
                waiting = len(self._queue)
                await asyncio.sleep(_HEAD_START)
                self._due_count = waiting
            else:
                self._arrived.clear()
                await self._arrived.wait()
        self._busy_since = self._busy_since or time.monotonic()
        self._due_count = max(0, self._due_count - len(taken))
        return taken

    def _raise_permanent_error(self) -> None:
        for reader in self.readers:
            if reader.error is not None and not reader.error.transient:
                raise reader.error

    @property
    def _is_early(self) -> bool:
        """Whether the processes that this one follows may not have handled the first change yet."""
        return self.feeds[0].is_standby and not self._due_count

    def _take(self, limit: int, max_bytes: int) -> list[WalDelivery]:
        """Take the next changes from the queue, and record them as in flight."""
        taken = self._next_changes(limit, max_bytes)
        if not taken:
            return taken
        if len(self.feeds) > 1:
            for change in taken:
                change.fetch_order = self._last_fetch_order + 1
                self._last_fetch_order = change.fetch_order
        for shard, (feed, reader) in enumerate(zip(self.feeds, self.readers, strict=True)):
            of_shard = taken if len(self.feeds) == 1 else [change for change in taken if change.shard == shard]
            feed.in_flight.update({delivery.number: delivery for delivery in of_shard})
            reader.distribution.record_taken(len(of_shard), sum([delivery.size for delivery in of_shard]))
        self._record_oldest()
        return taken

    def _next_changes(self, limit: int, max_bytes: int) -> list[WalDelivery]:
        """Remove and return the changes that overtake no other one. The pump keeps only the order within each lane, so
        a truncate or a change of a row's key waits here. Other keys pass the latter while the pump has waiting
        changes, because that may take long."""
        pump = self.subscription.pump
        queue = self._queue
        self._crossing[:] = filter(self._is_in_flight, self._crossing)
        selection = _FetchSelection(self.feeds, self._crossing)
        taken = selection.taken
        size = 0
        is_stuck = False
        while queue and len(taken) < limit:
            change = queue[0]
            if selection.blocked or change.other_key is not None:
                verdict = selection.admit(change)
                if verdict == "waits for a key" and pump.held[0] and not self.feeds[0].is_standby:
                    selection.pass_over(queue.popleft())
                    continue
                if verdict != "admitted":
                    is_stuck = verdict == "all wait"
                    break
            size += change.size
            if taken and size > max_bytes:
                break
            if change.other_key is not None:
                self._crossing.append(change)
                selection.blocked.add(change.other_key)
            taken.append(queue.popleft())

        queue.extendleft(reversed(selection.passed_over))
        if selection.passed_over and not taken and not all(reader.distribution.has_capacity for reader in self.readers):
            is_stuck = True  # no change that could pass them can arrive
        pump.crowded("a truncate or a change of a row's key follows them" if is_stuck else None)
        return taken

    def note_attempt(self, delivery: Delivery) -> None:
        """See `Source.note_attempt`. A slot has no place for it, but other keys may now pass those that wait here."""
        if self._queue:
            self._arrived.set()

    def _is_in_flight(self, change: WalDelivery) -> bool:
        return change.number in self.feeds[change.shard].in_flight

    def _record_oldest(self) -> None:
        oldest = None
        for feed in self.feeds:
            first = next(iter(feed.in_flight.values()), None)
            if first is not None and (oldest is None or first.fetch_order < oldest.fetch_order):
                oldest = first
        if oldest is not self._oldest[0]:
            self._oldest = oldest, time.monotonic()

    def follow(self, following: bool) -> None:
        """See `Followable.follow`. Only a slot with a name of its own can be one of several in a group."""
        for feed, reader in zip(self.feeds, self.readers, strict=True):
            feed.is_standby = following and self._wal.slot is not None
            reader.update_pace()

    def waiting_from(self, message: Message) -> Iterator[Message]:
        """See `Followable.waiting_from`."""
        if isinstance(message, WalDelivery):
            first = message.fetch_order, message.number
            for feed in self.feeds:
                yield from dropwhile(
                    lambda change: (change.fetch_order, change.number) < first, feed.in_flight.values()
                )
            yield from islice(self._queue, self._due_count if self.feeds[0].is_standby else None)

    def before_settling(self, message: Message, mark: Callable[[], Awaitable[bool]]) -> bool:
        """See `Followable.before_settling`."""
        if not self._wal._is_fan_out:
            return False
        if not isinstance(message, WalDelivery) or self.feeds[0].in_flight.get(message.number) is not message:
            return False
        self._mark_writers[message.number] = mark
        return True

    async def _write_marks(self, settlements: Sequence[Settlement]) -> list[SettleError]:
        """Write the marks of dead letters and dropped changes. Return an error for each that has to wait."""
        waiting: list[SettleError] = []
        for settlement in settlements:
            change = cast(WalDelivery, settlement.delivery)
            if (mark := self._mark_writers.get(change.number)) is None:
                continue
            try:
                is_marked = change.lost or await mark()
            except BrokerUnavailable:
                is_marked = False
            if is_marked:
                del self._mark_writers[change.number]
            else:
                waiting.append(SettleBlocked(change, "its mark in the inbox is locked, or cannot be written"))
        return waiting

    def holds_back(self, delivery: Delivery) -> bool:
        """See `Source.holds_back`. A transaction is confirmed as a whole, so its remaining changes count too."""
        change = cast(WalDelivery, delivery)
        return self._drain_ends is not None and change.number < self._drain_ends[change.shard]

    def remainder(self, seconds: float) -> Sequence[Delivery]:
        """See `Source.remainder`. These are the other changes of transactions that have begun. If the time is too
        short for them, none is handled, and the next reader continues at a bookmark."""
        queue = self._queue
        if self._drain_ends is None:
            ends = [
                end if (end := reader.distribution.positions.end_of_partly_settled()) < math.inf else 0
                for reader in self.readers
            ]
            self._drain_ends = ends
            remaining = sum(map(self.holds_back, chain(queue, *(feed.in_flight.values() for feed in self.feeds))))
            if (
                self._settled_count
                and remaining * (time.monotonic() - self._busy_since) / self._settled_count > seconds
            ):
                self._drain_ends = [0] * len(ends)
        wanted = list(filter(self.holds_back, queue))
        queue.clear()  # the others stay unsettled, and go to the next reader
        queue.extend(wanted)
        return self._take(len(queue), sys.maxsize)

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """See `Source.settle`. Durable when the server has the position."""
        if self._is_closed:
            raise BrokerClosed(f"the source of {self.subscription!r} was closed")
        errors: list[SettleError] = []
        if self._mark_writers and (errors := await self._write_marks(settlements)):
            settlements = [
                settlement
                for settlement in settlements
                if all(settlement.delivery is not error.delivery for error in errors)
            ]
        numbers: list[list[int]] = [[] for _ in self.feeds]
        for settlement in settlements:
            delivery: WalDelivery = settlement.delivery  # type: ignore[assignment]
            in_flight = self.feeds[delivery.shard].in_flight
            if in_flight.get(delivery.number) is delivery:
                del in_flight[delivery.number]
                numbers[delivery.shard].append(delivery.number)
            else:
                errors.append(LeaseLost(delivery, "another process reads the log now"))
        for reader, settled in zip(self.readers, numbers, strict=True):
            if settled:
                reader.settle(settled)
        self._record_oldest()
        self._settled_count += len(settlements)
        if self._queue:
            self._arrived.set()  # its first change may have waited for these
        elif self._oldest[0] is None:
            self._busy_since = 0.0
            self._settled_count = 0
        return errors

    async def stop(self) -> None:
        """See `Source.stop`."""
        self._is_stopped = True
        self._arrived.set()

    async def flush(self, deadline: float) -> None:
        """See `Source.flush`. The position was sent already."""

    async def close(self) -> None:
        """See `Source.close`. What is not settled is sent again to the next reader."""
        if not self._is_closed:
            self._is_stopped = True
            self._is_closed = True
            self._arrived.set()
            await self._on_close(self)

    def health(self) -> Health:
        """See `Source.health`."""
        if self._is_closed:
            return Health(False, "closed")
        oldest, since = self._oldest
        if oldest is not None and self._is_in_flight(oldest):
            seconds = time.monotonic() - since
            if seconds > self._wal.max_stall / (10 if oldest.attempt > 1 else 1):
                return Health(
                    False,
                    f"slot {self.readers[oldest.shard].plan.slot!r} does not move: its oldest change has not ended for "
                    f"{seconds:.0f} s (attempt {oldest.attempt}). Mend the handler, set attempts= to make the change a "
                    "dead letter, or raise max_stall=",
                )
        states = [reader.health(self._wal.max_retained, self._wal.max_stall) for reader in self.readers]
        unhealthy = [state for state in states if not state.ok]
        leaving = [state for state, reader in zip(states, self.readers, strict=True) if reader.is_leaving]
        blocked = [state for state in states if state.state == "blocked"]
        # With shards, other processes read some of them.
        return (unhealthy or blocked or leaving or [min(states, key=lambda state: bool(state.detail))])[0]

    async def due_messages(self) -> Collection[Hashable]:
        """See `Source.due_messages`. The server pushes its log, and a silent connection ends by itself."""
        if any(reader.is_leaving for reader in self.readers):
            return ()
        if not self._queue:
            return [state for reader in self.readers if (state := reader.undistributed_state()) is not None]
        first = self._queue[0]
        may_overtake = first.other_key is not None or any(map(self._is_in_flight, self._crossing))
        if may_overtake and any(feed.in_flight for feed in self.feeds):
            return ()
        return [(first.shard, first.number)]

    def gauges(self) -> Mapping[str, float]:
        """See `Source.gauges`. ``lag_bytes``: how much of the log is not confirmed. ``retained_bytes``: how much the
        server keeps for the slot. ``shards``: how many of them this process reads. ``gap``: 1 until a gap is
        accepted."""
        monitors = [reader.monitor for reader in self.readers]
        statuses = [monitor.status for monitor in monitors if monitor.status is not None]
        old_slots = [monitor.old_slot for monitor in monitors if monitor.old_slot is not None]
        return {
            "gap": int(any(reader.has_gap for reader in self.readers)),
            "open": sum(len(feed.in_flight) for feed in self.feeds),
            "lag_bytes": sum(reader.lag for reader in self.readers),
            **({"retained_bytes": max(slot.retained for slot in (*statuses, *old_slots))} if statuses else {}),
            **({"shards": len(statuses)} if len(self.readers) > 1 else {}),
        }

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.subscription!r})"

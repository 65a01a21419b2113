"""Source for the changes of one table, or for messages in the log."""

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


class _Selection:
    """The changes of one fetch: `taken`, or `passed` over because they wait for a key.

    `blocked`: the keys of which no change may be taken. True stands for all keys, as in `WalDelivery.crosses`.
    """

    def __init__(self, feeds: Sequence[Feed], crossing: Sequence[WalDelivery]) -> None:
        self._feeds = feeds
        self.blocked: set[str | bool | None] = {change.crosses for change in crossing}
        self.taken: list[WalDelivery] = []
        self.passed: list[WalDelivery] = []

    @cached_property
    def _busy(self) -> set[tuple[int, str | None]]:
        """The shards and keys of open changes."""
        opened = chain(self.taken, *(feed.open.values() for feed in self._feeds))
        return {(change.shard, change.key) for change in opened}

    def admit(self, change: WalDelivery) -> Literal["admitted", "waits for a key", "all wait"]:
        """Decide whether a change would overtake another one. If not, its key is busy from now on."""
        other = change.crosses
        is_truncate = other is True
        follows_truncate = True in self.blocked
        if follows_truncate or (is_truncate and (self.taken or self._feeds[change.shard].open)):
            return "all wait"
        if change.key in self.blocked:
            return "waits for a key"
        if other is not None and (other in self.blocked or (change.shard, other) in self._busy):
            return "waits for a key"
        if is_truncate and self.passed:
            return "all wait"
        self._busy.add((change.shard, change.key))
        return "admitted"

    def pass_over(self, change: WalDelivery) -> None:
        """Leave a change for a later fetch, and with it all further ones of its keys."""
        self.passed.append(change)
        self.blocked.add(change.key)
        if change.crosses is not None:
            self.blocked.add(change.crosses)


class WalSource(Source, Followable):
    """One subscription to a table. The changes come from `readers`, one per shard, which also confirm them. `decoder`:
    the handler's, if it takes rows. `closed`: called at the end. `max_body`: of dead letters."""

    def __init__(
        self,
        subscription: Subscription,
        readers: Sequence[LogReader],
        decoder: RowDecoder | None,
        closed: Callable[[WalSource], Awaitable[None]],
        max_body: int,
    ) -> None:
        self.subscription = subscription
        self.readers = readers
        self._on_close = closed
        self._wal = cast(LogSource, subscription.source)
        self._queue: deque[WalDelivery] = deque()
        self._arrived = asyncio.Event()
        self._holding: dict[int, bool] = {}  # see `Feed`
        shared = self._queue, self._arrived, dict[int, tuple[float, Callable[[], None]]](), self._holding
        self.feeds = [Feed(subscription, shard, decoder, max_body, *shared) for shard, _ in enumerate(self.readers)]
        self._stopped = False
        self._closed = False
        self._crossing: list[WalDelivery] = []  # fetched changes that are in the order of other keys too
        self._marks: dict[int, Callable[[], Awaitable[bool]]] = {}  # by number. A fan-out has one shard
        self._turn = 0
        self._due = 0  # changes in the queue that have waited for `_HEAD_START`
        # The end of the last idle time, and the changes settled since.
        self._busy_since = 0.0
        self._finished = 0
        self._oldest: tuple[WalDelivery | None, float] = None, 0.0  # the first unsettled change, and since when it is
        self._ends: list[float] | None = None  # per shard, the number before which a drain finishes the changes

    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """See `Source.fetch`."""
        if self._holding and not self._stopped:
            self._raise_lasting_error()  # otherwise the changes that have arrived come first
        while self._stopped or self._is_early or not (taken := self._take(min(limit, self._due or limit), max_bytes)):
            if self._closed:
                raise BrokerClosed(f"the source of {self.subscription!r} was closed")
            if self._stopped:
                return ()
            self._raise_lasting_error()
            if self._queue and self._is_early:
                waiting = len(self._queue)
                await asyncio.sleep(_HEAD_START)
                self._due = waiting
            else:
                self._arrived.clear()
                await self._arrived.wait()
        self._busy_since = self._busy_since or time.monotonic()
        self._due = max(0, self._due - len(taken))
        return taken

    def _raise_lasting_error(self) -> None:
        for reader in self.readers:
            if reader.error is not None and not reader.error.transient:
                raise reader.error

    @property
    def _is_early(self) -> bool:
        """Whether the processes that this one follows may not have handled the first change yet."""
        return self.feeds[0].following and not self._due

    def _take(self, limit: int, max_bytes: int) -> list[WalDelivery]:
        """Take the next changes from the queue, and note them as open."""
        taken = self._next_changes(limit, max_bytes)
        if not taken:
            return taken
        if len(self.feeds) > 1:
            for change in taken:
                change.turn = self._turn + 1
                self._turn = change.turn
        for shard, (feed, reader) in enumerate(zip(self.feeds, self.readers, strict=True)):
            theirs = taken if len(self.feeds) == 1 else [one for one in taken if one.shard == shard]
            feed.open.update({delivery.number: delivery for delivery in theirs})
            reader.changes.taken(len(theirs), sum([delivery.size for delivery in theirs]))
        self._note_oldest()
        return taken

    def _next_changes(self, limit: int, max_bytes: int) -> list[WalDelivery]:
        """Remove and return the changes that overtake no other one. The pump keeps only the order within each lane, so
        a truncate or a change of a row's key waits here. Other keys pass the latter while the pump has waiting
        changes, because that may take long."""
        pump = self.subscription.pump
        queue = self._queue
        self._crossing[:] = filter(self._is_open, self._crossing)
        selection = _Selection(self.feeds, self._crossing)
        taken = selection.taken
        size = 0
        stands = False
        while queue and len(taken) < limit:
            change = queue[0]
            if selection.blocked or change.crosses is not None:
                verdict = selection.admit(change)
                if verdict == "waits for a key" and pump.held[0] and not self.feeds[0].following:
                    selection.pass_over(queue.popleft())
                    continue
                if verdict != "admitted":
                    stands = verdict == "all wait"
                    break
            size += change.size
            if taken and size > max_bytes:
                break
            if change.crosses is not None:
                self._crossing.append(change)
                selection.blocked.add(change.crosses)
            taken.append(queue.popleft())

        queue.extendleft(reversed(selection.passed))
        if selection.passed and not taken and not all(reader.changes.has_room for reader in self.readers):
            stands = True  # no change that could pass them can arrive
        pump.crowded("a truncate or a change of a row's key follows them" if stands else None)
        return taken

    def note_attempt(self, delivery: Delivery) -> None:
        """See `Source.note_attempt`. A slot has no place for it, but other keys may now pass those that wait here."""
        if self._queue:
            self._arrived.set()

    def _is_open(self, change: WalDelivery) -> bool:
        return change.number in self.feeds[change.shard].open

    def _note_oldest(self) -> None:
        oldest = None
        for feed in self.feeds:
            first = next(iter(feed.open.values()), None)
            if first is not None and (oldest is None or first.turn < oldest.turn):
                oldest = first
        if oldest is not self._oldest[0]:
            self._oldest = oldest, time.monotonic()

    def follow(self, following: bool) -> None:
        """See `Followable.follow`. Only a slot with a name of its own can be one of several in a group."""
        for feed, reader in zip(self.feeds, self.readers, strict=True):
            feed.following = following and self._wal.slot is not None
            reader.pace()

    def waiting_from(self, message: Message) -> Iterator[Message]:
        """See `Followable.waiting_from`."""
        if isinstance(message, WalDelivery):
            first = message.turn, message.number
            for feed in self.feeds:
                yield from dropwhile(lambda change: (change.turn, change.number) < first, feed.open.values())
            yield from islice(self._queue, self._due if self.feeds[0].following else None)

    def before_settling(self, message: Message, mark: Callable[[], Awaitable[bool]]) -> bool:
        """See `Followable.before_settling`."""
        if not self._wal._is_fan_out:
            return False
        if not isinstance(message, WalDelivery) or self.feeds[0].open.get(message.number) is not message:
            return False
        self._marks[message.number] = mark
        return True

    async def _unmarked(self, settlements: Sequence[Settlement]) -> list[SettleError]:
        """Write the marks of dead letters and dropped changes. Return those that have to wait."""
        waiting: list[SettleError] = []
        for settlement in settlements:
            change = cast(WalDelivery, settlement.delivery)
            if (mark := self._marks.get(change.number)) is None:
                continue
            try:
                marked = change.lost or await mark()
            except BrokerUnavailable:
                marked = False
            if marked:
                del self._marks[change.number]
            else:
                waiting.append(SettleBlocked(change, "its mark in the inbox is locked, or cannot be written"))
        return waiting

    def holds_back(self, delivery: Delivery) -> bool:
        """See `Source.holds_back`. A transaction is confirmed as a whole, so its remaining changes count too."""
        change = cast(WalDelivery, delivery)
        return self._ends is not None and change.number < self._ends[change.shard]

    def remainder(self, seconds: float) -> Sequence[Delivery]:
        """See `Source.remainder`. These are the other changes of transactions that have begun. If the time is too
        short for them, none is handled, and the next reader continues at a bookmark."""
        queue = self._queue
        if self._ends is None:
            ends = [end if (end := reader.changes.positions.begun()) < math.inf else 0 for reader in self.readers]
            self._ends = ends
            left = sum(map(self.holds_back, chain(queue, *(feed.open.values() for feed in self.feeds))))
            if self._finished and left * (time.monotonic() - self._busy_since) / self._finished > seconds:
                self._ends = [0] * len(ends)
        wanted = list(filter(self.holds_back, queue))
        queue.clear()  # the others stay unsettled, and go to the next reader
        queue.extend(wanted)
        return self._take(len(queue), sys.maxsize)

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """See `Source.settle`. Durable when the server has the position."""
        if self._closed:
            raise BrokerClosed(f"the source of {self.subscription!r} was closed")
        errors: list[SettleError] = []
        if self._marks and (errors := await self._unmarked(settlements)):
            settlements = [one for one in settlements if all(one.delivery is not error.delivery for error in errors)]
        numbers: list[list[int]] = [[] for _ in self.feeds]
        for settlement in settlements:
            delivery: WalDelivery = settlement.delivery  # type: ignore[assignment]
            taken = self.feeds[delivery.shard].open
            if taken.get(delivery.number) is delivery:
                del taken[delivery.number]
                numbers[delivery.shard].append(delivery.number)
            else:
                errors.append(LeaseLost(delivery, "another process reads the log now"))
        for reader, settled in zip(self.readers, numbers, strict=True):
            if settled:
                reader.settle(settled)
        self._note_oldest()
        self._finished += len(settlements)
        if self._queue:
            self._arrived.set()  # its first change may have waited for these
        elif self._oldest[0] is None:
            self._busy_since = 0.0
            self._finished = 0
        return errors

    async def stop(self) -> None:
        """See `Source.stop`."""
        self._stopped = True
        self._arrived.set()

    async def flush(self, deadline: float) -> None:
        """See `Source.flush`. The position was sent already."""

    async def close(self) -> None:
        """See `Source.close`. What is not settled is sent again to the next reader."""
        if not self._closed:
            self._stopped = True
            self._closed = True
            self._arrived.set()
            await self._on_close(self)

    def health(self) -> Health:
        """See `Source.health`."""
        if self._closed:
            return Health(False, "closed")
        oldest, since = self._oldest
        if oldest is not None and self._is_open(oldest):
            seconds = time.monotonic() - since
            if seconds > self._wal.max_stall / (10 if oldest.attempt > 1 else 1):
                return Health(
                    False,
                    f"slot {self.readers[oldest.shard].plan.slot!r} does not move: its oldest change has not ended for "
                    f"{seconds:.0f} s (attempt {oldest.attempt}). Mend the handler, set attempts= to make the change a "
                    "dead letter, or raise max_stall=",
                )
        states = [reader.health(self._wal.max_retained, self._wal.max_stall) for reader in self.readers]
        wrong = [state for state in states if not state.ok]
        leaving = [state for state, reader in zip(states, self.readers, strict=True) if reader.leaving]
        blocked = [state for state in states if state.state == "blocked"]
        # With shards, other processes read some of them.
        return (wrong or blocked or leaving or [min(states, key=lambda state: bool(state.detail))])[0]

    async def due_messages(self) -> Collection[Hashable]:
        """See `Source.due_messages`. The server pushes its log, and a silent connection ends by itself."""
        if any(reader.leaving for reader in self.readers):
            return ()
        if not self._queue:
            return [mark for reader in self.readers if (mark := reader.unshared()) is not None]
        first = self._queue[0]
        may_overtake = first.crosses is not None or any(map(self._is_open, self._crossing))
        if may_overtake and any(feed.open for feed in self.feeds):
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
            "open": sum(len(feed.open) for feed in self.feeds),
            "lag_bytes": sum(reader.lag for reader in self.readers),
            **({"retained_bytes": max(slot.retained for slot in (*statuses, *old_slots))} if statuses else {}),
            **({"shards": len(statuses)} if len(self.readers) > 1 else {}),
        }

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.subscription!r})"

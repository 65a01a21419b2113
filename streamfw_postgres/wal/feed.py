"""Changes of one reader of the log, on their way to one subscriber."""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Literal, cast

from streamfw.broker import Delivery, Subscription
from streamfw.change import Operation
from streamfw.message import LEFT_OUT, NO_HEADERS

from .change import LogSource, Wal
from .emitted import EmittedMessages, unpacked
from .pgoutput import ChangedRow, LogicalMessage, Relation
from .rows import RowDecoder, as_json, key_of

log = logging.getLogger("streamfw.postgres")
_NEW = ord("N")  # the change has no old row


class WalDelivery(Delivery, gc=False, kw_only=True):
    """A change on its way to a handler. `number`: its place among those of its reader. `shard`: which reader that is.
    `size`: its bytes. `max_body`: the bytes that its dead letter may have."""

    may_ask: bool = False
    number: int
    shard: int
    size: int
    max_body: float = math.inf
    turn: int = 0
    """Its place among the fetched changes of all shards."""
    crosses: str | Literal[True] | None = None
    """The other key whose order it is part of: the one that its row had before. True: all keys."""

    def stored_body(self) -> Any:
        """See `Delivery.stored_body`. A change that is too large has only its key, or the slot would never advance."""
        body = self._whole_body()
        if len(body) <= self.max_body:
            return body
        body = as_json(self.body, rows=False) if isinstance(self.body, ChangedRow) else b""
        return body if len(body) <= self.max_body else b""

    def origin_headers(self) -> Mapping[str, str]:
        """See `Delivery.origin_headers`."""
        if (size := len(self._whole_body())) <= self.max_body:
            return {}
        text = "the dead letter of message %s of %r goes without its body of %d bytes, because max_body=%d"
        log.warning(text, self.message_id, self.name, size, self.max_body)
        return {LEFT_OUT: f"(the body of {size} bytes)"}

    def _whole_body(self) -> bytes:
        return as_json(self.body) if isinstance(self.body, ChangedRow) else cast(bytes, self.body)


class Feed:
    """The changes of one reader for one subscription. They go into `queue`, which all readers of the subscription
    share, and `wake` sets `arrived`. `decoder`: the handler's, if it takes rows. `max_body`: the broker's. `valid`:
    until when the changes of each shard are surely ours, and what to call later. `holding`: the shards that keep the
    subscriber from beginning handlers, and whether each may belong to another process."""

    def __init__(
        self,
        subscription: Subscription,
        shard: int,
        decoder: RowDecoder | None,
        max_body: int,
        queue: deque[WalDelivery],
        arrived: asyncio.Event,
        valid: dict[int, tuple[float, Callable[[], None]]],
        holding: dict[int, bool],
    ) -> None:
        self._subscription = subscription
        self._shard = shard
        self._decoder = decoder
        self._max_body = max_body
        self._queue = queue
        self._arrived = arrived
        self._valid = valid
        self._name = subscription.name
        self._order = subscription.ordered_by
        self._lane = shard if self._order == "partition" else None
        self.wal = cast(LogSource, subscription.source)
        self.open: dict[int, WalDelivery] = {}
        """What workers have taken and not settled, by number."""
        self.following = False
        """Whether other processes handle these changes."""
        self._holding = holding
        # A handler that takes the new row gets no change without one.
        takes_all = decoder is None or decoder.takes_change
        self.operations: frozenset[Operation] = frozenset(
            one
            for one in (*(self.wal.operations if isinstance(self.wal, Wal) else ()), "snapshot")
            if takes_all or one not in ("delete", "truncate")
        )
        """The changes that the handler gets. Shards get only truncations from before the table was divided."""

    def check(self, relation: Relation) -> None:
        """Raise `BrokerRefused` if the handler cannot take rows of this table."""
        if self._decoder is not None:
            self._decoder.check(relation)

    def put(self, rows: Sequence[ChangedRow], number: int, identity: Callable[[int], str]) -> int:
        """Take changes of one transaction, table and operation, and return their bytes. `number`: that of the first
        one. `identity`: returns the message id for a place in the transaction."""
        name = self._name
        shard = self._shard
        by_key = self._order == "key"
        lane = self._lane
        add = self._queue.append
        operation = rows[0].operation
        committed_at = rows[0].transaction.committed_at
        may_cross = by_key and operation in ("update", "truncate")
        total = 0
        timed = operation != "snapshot"  # a row that is copied again keeps its id
        for row in rows:
            key = key_of(row)
            size = len(row.data)
            change = WalDelivery(
                name=name,
                body=row,
                message_id=identity(row.number),
                key=key,
                timestamp=committed_at,
                lane=(key or "") if by_key else lane,
                number=number,
                shard=shard,
                size=size,
                max_body=self._max_body,
                timed_id=timed,
            )
            if may_cross:
                if operation == "truncate":
                    change.crosses = True
                elif row.data[5] != _NEW and (old := key_of(row, row.images()[0])) != key:
                    change.crosses = old
            add(change)
            number += 1
            total += size
        return total

    def put_message(self, message: LogicalMessage, number: int, identity: str) -> None:
        """Take a message that stands in the log itself."""
        key: str | None = None
        lane: str | None = ""
        body = message.content
        headers = NO_HEADERS
        known = unpacked(message.content) if isinstance(self.wal, EmittedMessages) else None
        if known is not None:
            identity, key, headers, body = known
            lane = key
        delivery = WalDelivery(
            name=self._name,
            body=body,
            message_id=identity,
            key=key,
            raw_headers=headers,
            timestamp=message.transaction.committed_at,
            lane=lane if self._order == "key" else self._lane,
            number=number,
            shard=self._shard,
            size=len(message.content),
            max_body=math.inf if known else self._max_body,  # an outbox has accepted it, and it can be requeued
            timed_id=known is None,
        )
        self._queue.append(delivery)

    def lose(self) -> None:
        """Forget all changes, because another process has them now."""
        self._valid.pop(self._shard, None)
        kept = []
        for delivery in self._queue:
            if delivery.shard == self._shard:
                delivery.lost = True
            else:
                kept.append(delivery)
        self._queue.clear()
        self._queue.extend(kept)
        self.wake()  # these may have waited for a lost change
        for delivery in self.open.values():
            delivery.lost = True
        if self.open or self.is_held:
            self.open.clear()
            self._end_hold()

    @property
    def is_held(self) -> bool:
        """Whether this shard keeps the subscriber from beginning handlers."""
        return self._shard in self._holding

    def _hold(self, in_doubt: bool) -> None:
        self._holding[self._shard] = in_doubt
        self._subscription.pump.hold()

    def _end_hold(self) -> None:
        """Drop lost changes, and go on unless another shard holds the pump. The pump itself knows only one hold."""
        pump = self._subscription.pump
        self._holding.pop(self._shard, None)
        pump.hold()  # otherwise `release` would not look at its queue
        pump.release(drop=_is_lost)
        if self._holding:
            pump.hold()
        if any(self._holding.values()):
            pump.cancel_ordered(_is_lost)  # keeps the changes in middleware from their handlers again

    def fail(self) -> None:
        """Note that the reader has ended with an error, so that nothing will end this shard's hold."""
        if self.is_held:
            self._subscription.pump.fetch_failure()

    @property
    def needs_the_slot(self) -> bool:
        """Whether the subscriber has an order or a limit. Both need this process to be the slot's only reader."""
        return self._order is not None or self._subscription.permits is not None

    def suspend(self) -> None:
        """Run no handler until `resume` or `lose`, because another process may take the slot."""
        self._hold(in_doubt=True)
        self._subscription.pump.cancel_ordered(lambda change: self._is_ours(change, 0, math.inf))

    def resume(self) -> None:
        """Continue after `suspend`."""
        if self.is_held:
            self._end_hold()

    async def wait_for_lost(self, seconds: float) -> None:
        """After `lose`, wait at most so long until its ordered handlers have ended."""
        await self._subscription.pump.hand_over(seconds, _is_lost)

    async def rest(self, seconds: float) -> bool:
        """Begin no handler until `lose`, and wait until the running ones are settled, at most so long. Return whether
        they are."""
        self._hold(in_doubt=False)
        return await self._subscription.pump.quiesce(seconds)

    async def finish(self, end: float, seconds: float) -> None:
        """After `rest`, handle the changes whose number is below `end`, and forget the others. Takes at most so
        long."""
        pump = self._subscription.pump
        queue = self._queue
        for change in pump.take_back(lambda change: self._is_ours(change, end, math.inf)):
            del self.open[cast(WalDelivery, change).number]
        first = [change for change in queue if self._is_ours(change, 0, end)]
        others = [change for change in queue if change.shard != self._shard]
        queue.clear()
        queue.extend((*first, *others))
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and (
            any(number < end for number in self.open) or (queue and self._is_ours(queue[0], 0, end))
        ):
            await pump.quiesce(deadline - time.monotonic(), lambda change: self._is_ours(change, 0, end))
            await asyncio.sleep(0.01)  # the pump fetches those that are still in the queue

    def _is_ours(self, change: Any, first: float, end: float) -> bool:
        return bool(change.shard == self._shard and first <= change.number < end)

    def wake(self) -> None:
        """Let the source look at its queue, and at the reader's state."""
        self._arrived.set()

    def valid_for(self, seconds: float, check: Callable[[], None]) -> None:
        """See `PumpControl.claims_valid_for`. The pump knows one time, which is the earliest of all shards."""
        self._valid[self._shard] = time.monotonic() + seconds, check
        first = min(until for until, _ in self._valid.values())
        self._subscription.pump.claims_valid_for(first - time.monotonic(), self._check_all)

    def _check_all(self) -> None:
        for until, check in list(self._valid.values()):
            if time.monotonic() > until:
                check()


def _is_lost(delivery: Any) -> bool:
    return bool(delivery.lost)

"""Turns the changes of one reader of the log into deliveries for one subscriber.

A subscriber has one `Feed` for each shard, because each shard has its own slot and reader. `Distribution` fills the
feeds, and the subscriber's source fetches from their common queue. A feed also pauses the subscriber's pump while its
slot is handed over, or may belong to another process.
"""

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
from .emitted_messages import EmittedMessages, unpack_message
from .pgoutput import ChangedRow, LogicalMessage, Relation
from .rows import RowDecoder, change_as_json, key_of

log = logging.getLogger("streamfw.postgres")
_NEW_TUPLE = ord("N")  # in the sixth byte of an Update message: the change has no old row


class WalDelivery(Delivery, gc=False, kw_only=True):
    """A change on its way to a handler.

    - `number`: its position among the changes of its reader.
    - `shard`: which reader that is.
    - `size`: its bytes.
    - `max_body`: the bytes that its dead letter may have.
    """

    may_ask: bool = False
    number: int
    shard: int
    size: int
    max_body: float = math.inf
    fetch_order: int = 0
    """Its position among the fetched changes of all shards."""
    other_key: str | Literal[True] | None = None
    """The other key whose order it is part of: the one that its row had before. True: all keys."""

    def stored_body(self) -> Any:
        """See `Delivery.stored_body`. A change that is too large has only its key, or the slot would never advance."""
        body = self._whole_body()
        if len(body) <= self.max_body:
            return body
        body = change_as_json(self.body, with_rows=False) if isinstance(self.body, ChangedRow) else b""
        return body if len(body) <= self.max_body else b""

    def origin_headers(self) -> Mapping[str, str]:
        """See `Delivery.origin_headers`."""
        if (size := len(self._whole_body())) <= self.max_body:
            return {}
        text = "the dead letter of message %s of %r goes without its body of %d bytes, because max_body=%d"
        log.warning(text, self.message_id, self.name, size, self.max_body)
        return {LEFT_OUT: f"(the body of {size} bytes)"}

    def _whole_body(self) -> bytes:
        return change_as_json(self.body) if isinstance(self.body, ChangedRow) else cast(bytes, self.body)


class Feed:
    """The changes of one reader for one subscription.

    All feeds of the subscription share `queue`, `arrived`, `valid_until` and `pausing_shards`.

    - `decoder`: the handler's, if it takes rows.
    - `max_body`: the broker's limit.
    - `queue`: the changes that the source has not fetched. `wake` sets `arrived`.
    - `valid_until`: until when the changes of each shard surely belong to this process, and what to call after that.
    - `pausing_shards`: the shards that keep the subscriber from starting handlers, and whether each may belong to
      another process.
    """

    def __init__(
        self,
        subscription: Subscription,
        shard: int,
        decoder: RowDecoder | None,
        max_body: int,
        queue: deque[WalDelivery],
        arrived: asyncio.Event,
        valid_until: dict[int, tuple[float, Callable[[], None]]],
        pausing_shards: dict[int, bool],
    ) -> None:
        self._subscription = subscription
        self._shard = shard
        self._decoder = decoder
        self._max_body = max_body
        self._queue = queue
        self._arrived = arrived
        self._valid_until = valid_until
        self._name = subscription.name
        self._ordered_by = subscription.ordered_by
        # That of all changes, unless they are ordered by key.
        self._lane = shard if self._ordered_by == "partition" else None
        self.wal = cast(LogSource, subscription.source)
        self.in_flight: dict[int, WalDelivery] = {}
        """The changes that workers have taken and not settled, by number."""
        self.is_standby = False
        """Whether other processes handle these changes."""
        self._pausing_shards = pausing_shards
        # A handler that takes the new row gets no change without one.
        takes_all = decoder is None or decoder.takes_change
        self.operations: frozenset[Operation] = frozenset(
            operation
            for operation in (*(self.wal.operations if isinstance(self.wal, Wal) else ()), "snapshot")
            if takes_all or operation not in ("delete", "truncate")
        )
        """The changes that the handler gets. Shards get only truncations from before the table was divided."""

    def check(self, relation: Relation) -> None:
        """Raise `BrokerRefused` if the handler cannot take rows of this table."""
        if self._decoder is not None:
            self._decoder.check(relation)

    def put(self, rows: Sequence[ChangedRow], number: int, message_id_of: Callable[[int], str]) -> int:
        """Queue changes of one transaction, table and operation, and return their bytes.

        `number`: that of the first one. `message_id_of`: returns the message id for a position in the transaction.
        """
        name = self._name
        shard = self._shard
        by_key = self._ordered_by == "key"
        lane = self._lane
        enqueue = self._queue.append
        operation = rows[0].operation
        committed_at = rows[0].transaction.committed_at
        may_have_other_key = by_key and operation in ("update", "truncate")
        total_bytes = 0
        has_timed_id = operation != "snapshot"  # a row that is copied again keeps its id
        for row in rows:
            key = key_of(row)
            size = len(row.data)
            change = WalDelivery(
                name=name,
                body=row,
                message_id=message_id_of(row.number),
                key=key,
                timestamp=committed_at,
                lane=(key or "") if by_key else lane,
                number=number,
                shard=shard,
                size=size,
                max_body=self._max_body,
                timed_id=has_timed_id,
            )
            if may_have_other_key:
                if operation == "truncate":
                    change.other_key = True
                elif row.data[5] != _NEW_TUPLE and (old_key := key_of(row, row.images()[0])) != key:
                    change.other_key = old_key
            enqueue(change)
            number += 1
            total_bytes += size
        return total_bytes

    def put_message(self, message: LogicalMessage, number: int, message_id: str) -> None:
        """Queue a message that was written into the log itself."""
        key: str | None = None
        lane: str | None = ""
        body = message.content
        headers = NO_HEADERS
        emitted = unpack_message(message.content) if isinstance(self.wal, EmittedMessages) else None
        if emitted is not None:
            message_id, key, headers, body = emitted
            lane = key
        delivery = WalDelivery(
            name=self._name,
            body=body,
            message_id=message_id,
            key=key,
            raw_headers=headers,
            timestamp=message.transaction.committed_at,
            lane=lane if self._ordered_by == "key" else self._lane,
            number=number,
            shard=self._shard,
            size=len(message.content),
            max_body=math.inf if emitted else self._max_body,  # an outbox has accepted it, and it can be requeued
            timed_id=emitted is None,
        )
        self._queue.append(delivery)

    def lose(self) -> None:
        """Forget all changes, because another process has them now."""
        self._valid_until.pop(self._shard, None)
        kept = []
        for delivery in self._queue:
            if delivery.shard == self._shard:
                delivery.lost = True
            else:
                kept.append(delivery)
        self._queue.clear()
        self._queue.extend(kept)
        self.wake()  # these may have waited for a lost change
        for delivery in self.in_flight.values():
            delivery.lost = True
        if self.in_flight or self.is_pausing:
            self.in_flight.clear()
            self._resume_pump()

    @property
    def is_pausing(self) -> bool:
        """Whether this shard keeps the subscriber from starting handlers."""
        return self._shard in self._pausing_shards

    def _pause_pump(self, in_doubt: bool) -> None:
        self._pausing_shards[self._shard] = in_doubt
        self._subscription.pump.hold()

    def _resume_pump(self) -> None:
        """Drop lost changes, and resume the pump unless another shard pauses it.

        The pump itself knows only one pause.
        """
        pump = self._subscription.pump
        self._pausing_shards.pop(self._shard, None)
        pump.hold()  # otherwise `release` would not inspect its queue
        pump.release(drop=_is_lost)
        if self._pausing_shards:
            pump.hold()
        if any(self._pausing_shards.values()):
            pump.cancel_ordered(_is_lost)  # keeps the changes in middleware from their handlers again

    def report_failure(self) -> None:
        """Tell a paused pump that the reader has failed, because nothing will end this shard's pause."""
        if self.is_pausing:
            self._subscription.pump.fetch_failure()

    @property
    def needs_exclusive_slot(self) -> bool:
        """Whether the subscriber has an order or a limit. Both need this process to be the slot's only reader."""
        return self._ordered_by is not None or self._subscription.permits is not None

    def suspend(self) -> None:
        """Run no handler until `resume` or `lose`, because another process may take the slot."""
        self._pause_pump(in_doubt=True)
        self._subscription.pump.cancel_ordered(lambda change: self._is_in_range(change, 0, math.inf))

    def resume(self) -> None:
        """Continue after `suspend`."""
        if self.is_pausing:
            self._resume_pump()

    async def wait_for_lost(self, seconds: float) -> None:
        """After `lose`, wait at most so long until its ordered handlers have ended."""
        await self._subscription.pump.hand_over(seconds, _is_lost)

    async def quiesce(self, seconds: float) -> bool:
        """Start no handler until `lose`, and wait up to `seconds` until the running ones are settled.

        Return whether they are.
        """
        self._pause_pump(in_doubt=False)
        return await self._subscription.pump.quiesce(seconds)

    async def finish_until(self, end: float, seconds: float) -> None:
        """After `quiesce`, handle the changes whose number is below `end`, and forget the others. Takes at most so
        long."""
        pump = self._subscription.pump
        queue = self._queue
        for change in pump.take_back(lambda change: self._is_in_range(change, end, math.inf)):
            del self.in_flight[cast(WalDelivery, change).number]
        to_finish = [change for change in queue if self._is_in_range(change, 0, end)]
        of_other_shards = [change for change in queue if change.shard != self._shard]
        queue.clear()
        queue.extend((*to_finish, *of_other_shards))
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and (
            any(number < end for number in self.in_flight) or (queue and self._is_in_range(queue[0], 0, end))
        ):
            await pump.quiesce(deadline - time.monotonic(), lambda change: self._is_in_range(change, 0, end))
            await asyncio.sleep(0.01)  # the pump fetches those that are still in the queue

    def _is_in_range(self, change: Any, first: float, end: float) -> bool:
        """Return whether a change is of this shard, and its number is at least `first` and below `end`."""
        return bool(change.shard == self._shard and first <= change.number < end)

    def wake(self) -> None:
        """Make the source check its queue, and the reader's state."""
        self._arrived.set()

    def valid_for(self, seconds: float, check: Callable[[], None]) -> None:
        """See `PumpControl.claims_valid_for`. The pump knows one time, which is the earliest of all shards."""
        self._valid_until[self._shard] = time.monotonic() + seconds, check
        earliest = min(until for until, _ in self._valid_until.values())
        self._subscription.pump.claims_valid_for(earliest - time.monotonic(), self._check_expired)

    def _check_expired(self) -> None:
        for until, check in list(self._valid_until.values()):
            if time.monotonic() > until:
                check()


def _is_lost(delivery: Any) -> bool:
    return bool(delivery.lost)

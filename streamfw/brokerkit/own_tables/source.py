"""`RowSource`: the `TableSource` for a table that a `QueueTable` describes, claimed by lease, row lock or advisory
lock.

It adds what a user's table needs. Such a table may lack the columns for attempts and delays, so `RetryMemory` keeps
them in the process. And its constraints, triggers or the user's SQL may fail for a single row, so such a row is skipped
for a while.

With an ordering by key, a claim takes the first rows of keys that no other claim holds. Their retries wait in the
process, or in the table (see `leases/put_back.py`), where a row that is not due blocks its key.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import Final, cast

from streamfw.broker import Delivery, Health, Settlement, Subscription
from streamfw.brokerkit.failover import FailoverCounter
from streamfw.brokerkit.leases.claims import Claims
from streamfw.brokerkit.leases.due_rows import DueRowReader
from streamfw.brokerkit.leases.outcome_writer import OutcomeWriter
from streamfw.brokerkit.leases.rows import Claim, OpenRows, RowId
from streamfw.brokerkit.leases.source import SourceOwner, TableSource
from streamfw.brokerkit.leases.table import BACK, RowUpdate, update_for_outcome
from streamfw.errors import BrokerRefused, SettleError
from streamfw.outcome import ACK, RELEASE

from .options import QueueTable
from .retry_memory import RetryMemory
from .rows import Obstructed, OwnTableStatements, SkippedRows, TableRow, UnclaimableRow

_MAX_UNCLAIMABLE_ROWS: Final = 1000  # with more of them in a row, the table or its SQL is at fault


class _RowClaims(Claims[TableRow]):
    """Claims rows, and skips for a while those that cannot be claimed or dead-lettered."""

    def __init__(
        self,
        rows: OwnTableStatements,
        retries: RetryMemory,
        in_flight: OpenRows[TableRow],
        outcomes: OutcomeWriter[TableRow],
        subscription: Subscription,
        lease: float,
        max_body: int,
    ) -> None:
        super().__init__(rows, in_flight, outcomes, subscription, lease, max_body)
        self._rows = rows
        self._retries = retries
        self._unclaimable_count = 0  # since the last claim that worked

    async def _claim_rows(self, limit: int, max_inline_bytes: int, claim: Claim) -> tuple[list[TableRow], bool]:
        try:
            rows = await self._rows.claim(limit, max_inline_bytes, claim, self.rows_to_skip())
        except Obstructed as error:
            self._unclaimable_count += len(error.rows)
            if self._unclaimable_count > _MAX_UNCLAIMABLE_ROWS:
                raise
            self._skip_for_a_while(error.rows)
            return [], True  # no rows, but there may be more
        self._unclaimable_count = 0
        self._retries.restore_attempts(rows)
        return rows, False

    def _skip_for_a_while(self, rows: Sequence[UnclaimableRow]) -> None:
        reason = f"row {rows[0].id!r} cannot be taken, so it is passed over for a while: {rows[0].reason}"
        for row in rows:
            self._retries.record_refusal(row.id, row.key, reason)
        self._table.log.error("%r: %s%s", self._name, reason, f" (and {len(rows) - 1} more)" if rows[1:] else "")

    async def _dead_letter_unhandled(self, deliveries: list[TableRow], reason: str, error_type: str) -> None:
        """Dead-letter rows without a handler. If the table refuses that, find the refused rows, and skip them."""
        try:
            await super()._dead_letter_unhandled(deliveries, reason, error_type)
        except BrokerRefused as error:
            if self._table.classify_error(error) != "refused":
                raise
            if half := len(deliveries) // 2:
                await self._dead_letter_unhandled(deliveries[:half], reason, error_type)
                await self._dead_letter_unhandled(deliveries[half:], reason, error_type)
                return
            self._skip_for_a_while(
                [UnclaimableRow(deliveries[0].id, None, f"{reason}, and its dead letter is refused: {error}")]
            )
            await self.release(deliveries)

    async def _filter_deliverable(self, batch: list[TableRow]) -> list[TableRow]:
        """Dead-letter the rows that cannot be decoded, and return the others."""
        for fault in {row.fault for row in batch if row.fault is not None}:
            await self._dead_letter_unhandled([row for row in batch if row.fault == fault], fault, "DecodeError")
        return [row for row in batch if row.fault is None]

    async def release(self, deliveries: Sequence[TableRow]) -> None:
        self._retries.record([RowUpdate(row, BACK, 0.0, RELEASE) for row in deliveries])
        await super().release(deliveries)


class RowSource(TableSource[TableRow]):
    """One subscription to a table that a `QueueTable` describes.

    `rows` are its statements, which claim by lease or by lock.
    """

    _claimer: _RowClaims
    _rows_lock_their_key = True
    register_group: Callable[[], Awaitable[None]] | None = None
    """Registers the group again, for a table that has groups."""

    def __init__(
        self,
        owner: SourceOwner,
        subscription: Subscription,
        table: QueueTable,
        rows: OwnTableStatements,
        lease: float,
        poll: float,
        max_body: int,
    ) -> None:
        super().__init__(owner, subscription, rows, lease, poll)
        self._rows = rows
        self._is_ordered = subscription.ordered_by is not None
        if isinstance(rows, DueRowReader):
            self._due_reader = rows
        self._outcomes.accepts_late_success = False  # in a user's table, the id of a lost row may belong to a new row
        # The user's triggers may make one row slow.
        self._outcomes.splits_slow_groups = isinstance(subscription.source, QueueTable)
        self.retries = RetryMemory(table.attempts is not None, table.stores_pauses)
        self._claimer = _RowClaims(rows, self.retries, self.in_flight, self._outcomes, subscription, lease, max_body)
        self._retrying_ids: set[RowId] = set()  # rows whose retry waits in this process
        self.moves = FailoverCounter()
        """Counts the changes of the server. Replaced by the counter of the statements, if they need one."""
        self._stores_delays = self._is_ordered and table.due is not None and table.attempts is not None
        # When waiting retries leave the pump (the subscriber's loop) no room to fetch, move them back to the table.
        if table.form != "rowlock":
            self.pump.on_crowded = self._on_buffer_full

    def reconnected(self, is_another_server: bool) -> None:
        """Record a replaced connection. On another server, forget the retries, because their ids may be reused."""
        if is_another_server:
            self.moves.count += 1
            self.retries.clear()
        super().reconnected(is_another_server)

    async def _register(self) -> None:
        await super()._register()
        if self.register_group is not None:
            await self.register_group()

    async def _write_requeued(self, updates: Sequence[RowUpdate[TableRow]]) -> None:
        self.retries.record(updates)
        await super()._write_requeued(updates)

    def _rows_to_skip(self) -> SkippedRows:
        """Return the rows that a claim must skip, including those whose retry waits in this process.

        The latter are listed without their key, so that the later rows of the key can still be claimed.
        """
        self._retrying_ids.intersection_update(self.in_flight.rows)
        return {**dict.fromkeys(self._retrying_ids), **super()._rows_to_skip(), **self.retries.rows_to_skip()}

    async def _seconds_until_due(self) -> float | None:
        delays = (await self._rows.next_due(self._timing.claimed_at), self.retries.next_due())
        return min([seconds for seconds in delays if seconds is not None], default=None)

    def note_attempt(self, delivery: Delivery) -> None:
        """Store the attempt of a retry that waits in the process. If ordered, claim again without that row."""
        super().note_attempt(delivery)
        if self._is_ordered:
            self._retrying_ids.add(cast(TableRow, delivery).id)
            self.wake()

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """Remember the attempts and delays that the table cannot store, and write the outcomes."""
        has_dead_letters = self.subscription.dead_letter is not None
        not_acked = [settlement for settlement in settlements if settlement.outcome is not ACK]
        self.retries.record(
            [
                update_for_outcome(cast(TableRow, settlement.delivery), settlement.outcome, has_dead_letters)
                for settlement in not_acked
            ]
        )
        return await super().settle(settlements)

    def abandon_unstarted(self, rows: Sequence[TableRow]) -> None:
        """Record that a handler's transaction cannot begin, because some of its `rows` are lost.

        The others are released.
        """
        self.drop_lost(self.in_flight.lose(rows))
        self._on_dropped(rows)
        self.wake()

    def _after_settling(self) -> None:
        super()._after_settling()
        if self._is_ordered:  # a key may be free now
            self.wake()

    def health(self) -> Health:
        """Return the source's health. It is blocked while a row that the table has refused is skipped."""
        return Health(False, reason, "blocked") if (reason := self.retries.trouble) else super().health()

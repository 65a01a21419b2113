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
from dataclasses import dataclass
from typing import Final, cast

from streamfw.broker import Delivery, Health, Settlement, Subscription
from streamfw.brokerkit.failover import FailoverCounter
from streamfw.brokerkit.leases.claim_state import PollTiming
from streamfw.brokerkit.leases.claims import ClaimContext, Claimed, Claims
from streamfw.brokerkit.leases.due_rows import DueRowReader
from streamfw.brokerkit.leases.lock_waiters import WaiterStatements
from streamfw.brokerkit.leases.rows import Claim, RowId
from streamfw.brokerkit.leases.source import SourceOwner, SourceSettings, TableSource, TableTraits
from streamfw.brokerkit.leases.table import BACK, RowUpdate, update_for_outcome
from streamfw.brokerkit.suspects import has_crash_limit
from streamfw.contracts.limits import RateStore
from streamfw.errors import BrokerRefused, SettleError
from streamfw.outcome import ACK, RELEASE

from .crash_notes import CrashNotes
from .options import QueueTable
from .retry_memory import RetryMemory
from .rows import Obstructed, OwnTableStatements, SkippedRows, TableRow, UnclaimableRow

_MAX_UNCLAIMABLE_ROWS: Final = 1000  # with more of them in a row, the table or its SQL is at fault


@dataclass(frozen=True, kw_only=True)
class TableAccess:
    """The description of a table, and a back end's statements for one subscription to it."""

    table: QueueTable
    rows: OwnTableStatements
    """Claims, renews and settles rows."""
    due_reader: DueRowReader
    failovers: FailoverCounter | None = None
    """The source counts changes of the server here. `rows` read the count, to spare another server's rows."""
    waiter_rows: WaiterStatements[TableRow] | None = None
    """The statements by which a subscriber with locks leaves its waiters in the table, if there are any."""
    register_group: Callable[[RowSource], Awaitable[None]] | None = None
    """Registers the group of a source again, if the table has groups."""
    may_reuse_ids: bool = True
    """See `TableTraits`. True is the safe answer, and a user's table needs it."""


class _RowClaims(Claims[TableRow]):
    """Claims rows, and skips for a while those that cannot be claimed or dead-lettered."""

    def __init__(
        self, context: ClaimContext[TableRow], access: TableAccess, retries: RetryMemory, crash_notes: CrashNotes | None
    ) -> None:
        super().__init__(context, access.waiter_rows)
        self._crash_notes = crash_notes
        self._rows = access.rows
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
        batch = [row for row in batch if row.fault is None]
        if self._crash_notes is not None:
            await self._crash_notes.restore(batch)
        return batch

    async def release(self, deliveries: Sequence[TableRow]) -> None:
        self._retries.record([RowUpdate(row, BACK, 0.0, RELEASE) for row in deliveries])
        await super().release(deliveries)


class RowSource(TableSource[TableRow]):
    """One subscription to a table that a `QueueTable` describes.

    While claims return rows, it goes on claiming. After an empty claim it waits for `wake`, for the next due time, or
    for its poll.
    """

    _claimer: _RowClaims
    _timing: PollTiming

    def __init__(
        self, owner: SourceOwner, subscription: Subscription, settings: SourceSettings, access: TableAccess
    ) -> None:
        table = access.table
        is_ordered = subscription.ordered_by is not None
        traits = TableTraits(
            rows_lock_their_key=True,
            stores_delays=is_ordered and table.due is not None and table.attempts is not None,
            requeues_for_room=table.form != "rowlock",
            may_reuse_ids=access.may_reuse_ids,
            may_have_triggers=isinstance(subscription.source, QueueTable),
        )
        super().__init__(owner, subscription, access.rows, settings, traits)
        self._access = access
        self._is_ordered = is_ordered
        self.retries = RetryMemory(table.attempts is not None, table.stores_pauses)
        self._retrying_ids: set[RowId] = set()  # rows whose retry waits in this process
        crash_notes = None
        is_leased_own_table = isinstance(subscription.source, QueueTable) and table.form == "lease"
        if is_leased_own_table and has_crash_limit(subscription) and isinstance(owner, RateStore):
            crash_notes = CrashNotes(owner, subscription, table.table, access.rows.log)
            self.isolation.store_evidence_in(crash_notes)
        self._claimer = _RowClaims(self._claim_context, access, self.retries, crash_notes)
        self._timing = PollTiming(settings.poll, self._timing_changed)
        self._due_reader = access.due_reader

    async def _due_or_wait(self) -> bool:
        """Return True after a wake-up, or if a poll is due. Otherwise wait for either, and return False."""
        await self._clean_up_lost_rows()
        if self._timing.begin_claim_if_due():
            return True
        await self._wait_for_wakeup(self._timing.poll_at)
        return False

    async def _after_claim(self, claimed: Claimed[TableRow]) -> None:
        """Claim again at once if there were rows, and otherwise when the next row is due."""
        self._timing.plan_next_claim(bool(claimed.deliveries), claimed.found_rows)
        if not self._timing.wants_claim and (seconds := await self._seconds_until_due()) is not None:
            self.wake(seconds)

    async def _seconds_until_due(self) -> float | None:
        """Return the seconds until the next waiting row is due, or None."""
        delays = (await self._access.rows.next_due(self._timing.claimed_at), self.retries.next_due())
        return min([seconds for seconds in delays if seconds is not None], default=None)

    def reconnected(self, is_another_server: bool) -> None:
        """Record a replaced connection. On another server, forget the retries, because their ids may be reused."""
        if is_another_server:
            if self._access.failovers is not None:
                self._access.failovers.count += 1
            self.retries.clear()
        super().reconnected(is_another_server)

    async def _register(self) -> None:
        await super()._register()
        if self._access.register_group is not None:
            await self._access.register_group(self)

    async def _write_requeued(self, updates: Sequence[RowUpdate[TableRow]]) -> None:
        self.retries.record(updates)
        await super()._write_requeued(updates)

    def _rows_to_skip(self) -> SkippedRows:
        """Return the rows that a claim must skip, including those whose retry waits in this process.

        The latter are listed without their key, so that the later rows of the key can still be claimed.
        """
        self._retrying_ids.intersection_update(self.in_flight.rows)
        return {**dict.fromkeys(self._retrying_ids), **super()._rows_to_skip(), **self.retries.rows_to_skip()}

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

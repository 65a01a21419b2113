"""`LeaseSource`: the source of SQLite and MySQL that claims rows by lease.

A *lease* is an expiry time in a claimed row, which the process renews while the row is in flight. The base classes have
that logic, and `SqlRows` has the statements. This module avoids claims that would find nothing, or only more rows of a
key that does not advance.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from dataclasses import replace
from itertools import takewhile
from typing import Final, cast

from streamfw.broker import Delivery, Subscription
from streamfw.brokerkit.leases.claims import Claimed
from streamfw.brokerkit.leases.source import SourceSettings
from streamfw.brokerkit.own_tables.rows import SkippedRows, TableRow
from streamfw.brokerkit.own_tables.source import RowSource, TableAccess
from streamfw.errors import BrokerError

from .lock_waiter_rows import LockWaiterRows
from .rows import SqlRows
from .standard_rows import StandardRows
from .transactions import LeasedTransaction, SqlUnit, UnitStore

# A row that is still in flight this long after its claim shows that its key does not advance.
_KEY_STALL_SECONDS: Final = 0.5
_SLOW_CLAIM_SECONDS: Final = 0.02  # a claim that takes longer and finds nothing is followed by a cooldown


class LeaseSource(RowSource):
    """The source of one subscription that claims rows by lease.

    `rows` are the statements in `access`. `has_poller`: the connection's `QueuePoller` polls for new rows, so an idle
    source need not.
    """

    def __init__(
        self,
        store: UnitStore,
        subscription: Subscription,
        settings: SourceSettings,
        rows: SqlRows,
        access: TableAccess,
        has_poller: bool,
    ) -> None:
        # Both apply only to leases. A source that claims by row locks keeps the defaults, even on the standard table.
        access = replace(
            access,
            waiter_rows=rows if isinstance(rows, LockWaiterRows) else None,
            may_reuse_ids=not isinstance(rows, StandardRows),
        )
        super().__init__(store.owner, subscription, settings, access)
        self._store = store
        self.rows = rows
        rows.in_flight = self.in_flight.rows
        self._cooldown_until = 0.0  # monotonic time before which nothing is claimed
        self._relies_on_poller = has_poller and type(rows) is StandardRows and not self._is_ordered
        self._expects_delayed_rows = True  # the table may have rows that become due later

    def _rows_to_skip(self) -> SkippedRows:
        """Return the rows that the next claim must skip. For an ordered subscriber, add one row of each stalled key.

        A key has *stalled* if it has many rows in flight, and one of them for longer than `_KEY_STALL_SECONDS`.
        Claiming more of it would only crowd out other keys, and listing one row makes the claim skip the whole key.
        Keys that are merely busy are not skipped, because a claim has to read the backlog of each key that it skips.
        """
        skipped = super()._rows_to_skip()
        stalled_before = time.monotonic() - _KEY_STALL_SECONDS
        if not self._is_ordered:
            return skipped
        # The rows are in the order of their claims. `leased_at[1]` is the monotonic time of a row's claim.
        stalled_rows = takewhile(
            lambda row: row.leased_at is not None and row.leased_at[1] < stalled_before, self.in_flight.rows.values()
        )
        stalled_ids_by_key = {
            row.key: row.id
            for row in stalled_rows
            if self.subscription.retries_hold_key or row.id not in self._retrying_ids
        }
        busy_keys = self.in_flight.busy_keys((), self.subscription.batch) if stalled_ids_by_key else ()
        return {**skipped, **{row_id: key for key, row_id in stalled_ids_by_key.items() if key in busy_keys}}

    def wake(self, after: float = 0.0, rescan: bool = False) -> None:
        """Wake the source like `TableSource.wake`. After a delay or a rescan, expect rows that are due later."""
        self._expects_delayed_rows |= rescan or after > 0
        super().wake(after, rescan)

    async def _seconds_until_due(self) -> float | None:
        self._expects_delayed_rows = False  # until the result is passed to `wake`
        try:
            return await super()._seconds_until_due()
        except BrokerError:
            self._expects_delayed_rows = True
            raise

    async def _after_claim(self, claimed: Claimed[TableRow]) -> None:
        """Plan the next claim, unless this claim has emptied the queue and the `QueuePoller` can find new rows more
        cheaply.
        """
        is_empty = claimed.is_last and self._timing.is_caught_up and self.rows.has_listed_all
        if not (self._relies_on_poller and is_empty) or self._expects_delayed_rows:
            await super()._after_claim(claimed)

    async def _due_or_wait(self) -> bool:
        """Return whether a claim may start now. During a cooldown, store the requeued rows, wait, and return False."""
        if (cooldown := self._cooldown_until - time.monotonic()) > 0:
            await self._flush_requeued()
            await self._wait_for_wakeup(asyncio.get_running_loop().time() + cooldown)
            return False
        return await super()._due_or_wait()

    async def _claim(self, limit: int, max_bytes: int) -> Claimed[TableRow]:
        """Claim rows. After a slow claim that has only passed over other keys, start a cooldown.

        The cooldown lasts four times as long as the claim, and at most a second. Otherwise claims that only read the
        backlog of skipped keys would keep the database busy.
        """
        started_at = time.monotonic()
        claimed = await super()._claim(limit, max_bytes)
        if (
            self.rows.skipped_keys
            and not claimed.found_rows
            and (elapsed := time.monotonic() - started_at) > _SLOW_CLAIM_SECONDS
        ):
            self._cooldown_until = time.monotonic() + min(4 * elapsed, 1.0)
        return claimed

    def transaction(self, deliveries: Sequence[Delivery]) -> SqlUnit:
        """See `Source.transaction`."""
        self._check_open()
        return LeasedTransaction(self._store, self, self.rows, cast("Sequence[TableRow]", deliveries))

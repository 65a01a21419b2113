"""`TableSource`, the base of every source whose messages are rows of a database table.

A *source* supplies the messages of one subscriber. The subscriber's loop, the *pump*, calls its `fetch` and `settle`.
`fetch` *claims* rows, usually with a *lease*: an expiry time that is renewed while the rows are in flight. `settle`
writes their outcomes. To *release* a row is to give it back without counting an attempt.

While claims return rows, the source goes on claiming. After an empty claim it waits for `wake`, for the next due time,
or for its poll. A back end supplies a `TableStatements` and its `Claims`, and may decide by itself when to claim
(`_may_claim`).

Further terms:
- A row is *lost* if its claim has ended too early, so that another process may take it.
- A *lane* is the rows of one key in an ordered subscription, which run one after another. A lane is *broken* if one of
  its rows was lost or has gone back to the table. Its later rows must then go back too.
- A *suspect* is a row that may have crashed its process. It runs alone, while all other handlers of the app are
  stopped.
- A *template* is a subscriber with many subscriptions, which share its workers.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Hashable, Mapping, Sequence
from contextlib import suppress
from typing import Generic, Protocol, cast

from streamfw.broker import Delivery, Health, PumpControl, Settlement, Source, Subscription, Waiting
from streamfw.brokerkit.poll_interval import PollInterval
from streamfw.contracts.supervisor import supervisor_of
from streamfw.errors import BrokerClosed, BrokerError, SettleError
from streamfw.outcome import RELEASE
from streamfw.util.cancellation import to_its_end

from .attempts import AttemptWriter
from .claim_state import ClaimState
from .claims import Claimed, Claims
from .due_rows import DueRowReader, find_claimable_rows
from .election import Candidate
from .failure_rate import FailureRate
from .isolation import Neighbour, RowIsolation
from .lock_waiters import LOCK_POLL_SECONDS
from .lost_rows import LostRows
from .outcome_writer import OutcomeWriter
from .put_back import RequeueBuffer
from .reconnection import Reconnection
from .renewal import Renewer
from .rows import OpenRows, Row, RowId
from .table import RowUpdate, TableStatements

# Seconds that closing may take if the server does not answer.
CLOSE_TIMEOUT_SECONDS = 4.0
_RESERVE_AGAIN_SECONDS = 0.25  # between two calls of `PumpControl.reserve_workers`


def delay_without_worker(seconds_since_claim: float) -> float:
    """Return how long a source without an idle worker leaves new messages to other processes before it checks again.

    The delay grows with the time since its last claim, from 1 ms to 250 ms. The source cannot simply wait for the
    pump's `on_idle`, because a worker that begins to fill a batch does not call it.
    """
    return min(0.25, max(0.001, seconds_since_claim))


class SourceOwner(Protocol):
    """The parts of a connection that these sources use."""

    closed: bool

    def notify_available(self, queue: str) -> None:
        """Wake the other subscribers of a queue, because messages were released."""

    def forget_source(self, source: Neighbour) -> None:
        """Record that a source was closed."""


class TableSource(Source, Generic[Row]):
    """One subscription to a table. A subclass sets `_claimer`.

    `lease` is the stored duration of a lease (the term; see `term.py`), and `poll` the longest time between two claims,
    in seconds.

    The work is divided among these parts:
    - `in_flight`: the rows that are claimed and not settled. Most other parts share it.
    - `_claimer` runs one claim. `_timing` and `_poll_interval` decide when.
    - `_outcomes` writes the outcomes. `_attempt_writer` stores the attempts of retries that wait in the process, and
      `_requeue_buffer` moves such retries back into the table.
    - `_renewer` renews the leases and tracks outages. `_lost_rows` cleans up after lost rows.
    - `isolation` runs the suspects.
    - `_reconnection` starts over after a connection was replaced.
    - `candidate` and `_failure_rate` take part in the election of the replica that reacts to notifications.

    A source is running after `start`, stopped after `stop` (no more claims, but settling goes on), and closed after
    `close`.
    """

    _claimer: Claims[Row]
    _rows_lock_their_key = False
    """Whether other processes are kept from a key only by the claimed rows of its lane.

    Then losing one row loses the whole lane.
    """
    _stores_delays = False
    """Whether the table can store the delay and the attempt of a retry that waits in the process; see `put_back.py`."""
    _due_reader: DueRowReader | None = None
    """Finds the rows that this source should have claimed, for the detection of stalls. None turns that off."""
    candidate: Candidate | None = None

    def __init__(
        self, owner: SourceOwner, subscription: Subscription, table: TableStatements[Row], lease: float, poll: float
    ) -> None:
        self._owner = owner
        self.subscription = subscription
        self._table = table
        self._poll_seconds = poll
        self.longest_poll = 1.3 * poll  # seconds, with the largest jitter
        self._poll_interval = PollInterval(poll)
        self._is_polling = False  # the current claim is a poll, and no wake-up has caused it
        self.in_flight: OpenRows[Row] = OpenRows()
        self._outcomes = OutcomeWriter(table, self.in_flight, subscription.dead_letter is not None, self._on_row_free)
        # A handler in a transaction commits its work together with the row, so it cannot succeed once the row is lost.
        self._outcomes.accepts_late_success = not subscription.transactional
        self._renewer = Renewer(table, self.in_flight, lease, self.drop_lost, self._check_leases)
        self._attempt_writer = AttemptWriter(table, supervisor_of(self))
        self._background_tasks = supervisor_of(self).child()  # these end before the rows are released
        self._failure_rate = FailureRate()
        self._wakeup = asyncio.Event()  # ends the wait in `_wait_for_wakeup`
        self._timing = ClaimState()
        self._lost_rows: LostRows[Row] = LostRows(self._on_row_free)
        self._renewer.settling = lambda: [settlement.delivery for settlement in self._lost_rows.settling]
        self._broken_lanes: set[Hashable] = set()  # lanes that have lost or returned rows since the last claim
        self._requeue_buffer = RequeueBuffer(self._write_requeued)
        self._lease = lease
        self._has_long_delay = False  # a call of `_requeue_long_delays` is scheduled
        self._poll_at = 0.0  # loop time of the next poll
        self.isolation = RowIsolation(self, subscription, self.in_flight, table, self._wait_for_wakeup)
        self._reconnection: Reconnection[Row] = Reconnection(self, table, self._lost_rows, self._on_dropped)
        self._stopped = False  # no more claims; settling goes on
        self._closed = False  # `close` was called

    @property
    def name(self) -> str:
        """The queue's name."""
        return self.subscription.name

    @property
    def pump(self) -> PumpControl:
        """The pump that handles the messages."""
        return self.subscription.pump

    async def start(self) -> None:
        """Start renewing. Called once by `Connection.open`."""
        self._claimer.rows_to_skip = self._rows_to_skip
        self._claimer.on_released = self._wake_for_returned
        self._claimer.on_slow_claim = self._renewer.outage.record_reply
        self._claimer.in_doubt.tasks = self._background_tasks
        self._renewer.start(self._background_tasks)

    # ------------------------------------------------------------------ fetch

    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """Claim until there are rows, and return them. Return nothing once the source is stopped."""
        self._check_open()
        while not self._stopped:
            started_at = time.monotonic()
            try:
                batch = await self._fetch_step(limit, max_bytes)
            except BrokerError:
                self._check_open()  # closing may have cut the statement off
                self._renewer.outage.record_failure(started_at)
                raise
            if batch:
                return batch
            self._check_open()
        return ()

    async def _fetch_step(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """Take one step towards a batch: start over after a reconnection, or wait, or claim.

        Return nothing if the caller should call again.
        """
        reconnection = self._reconnection
        if reconnection.is_pending:
            await reconnection.start_over(self._register)
            self._timing.want_claim()
        # Handlers of rows from the old server still run.
        elif reconnection.awaited_ids and reconnection.awaits_handlers():
            await self._wait_for_wakeup(asyncio.get_running_loop().time() + self._poll_seconds)
        else:
            batch = await self._claim_or_wait(limit, max_bytes)
            if not self._reconnection.is_pending:  # otherwise the connection was replaced during the claim
                return batch
            await reconnection.undo_claim(cast("Sequence[Row]", batch))
        return ()

    async def _claim_or_wait(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """Claim at most once, or wait for something to claim. Return nothing if the caller should try again."""
        if self.isolation.waiting:  # the last claim has found suspects
            return await self._deliver_suspects()
        if await self._wait_if_blocked():
            return ()
        self._broken_lanes.clear()  # a new claim reads the current state of every lane
        if not await self._may_claim():
            return ()
        # Without a backlog, a process with no idle worker leaves new rows to other processes, which can start them
        # sooner.
        if self._timing.is_caught_up and self.pump.defer_if_busy(self._has_others):
            await self._leave_to_others()
            return ()
        return await self._claim_for_pump(limit, max_bytes)

    async def _wait_if_blocked(self) -> bool:
        """Wait if something prevents a claim, and return whether the caller must check again instead of claiming.

        Three things prevent a claim: a suspect that runs alone, the grace period in which other processes renew their
        leases after an outage, and a lack of workers in a crash recovery. In a crash recovery, only rows that can start
        at once are claimed.
        """
        loop = asyncio.get_running_loop()
        # A suspect of this source or of another one.
        if self.isolation.current is not None or self.subscription.pump.solo.owner is not None:
            if await self.isolation.wait_until_over():
                self._timing.want_claim()
            return True

        outage = self._renewer.outage
        if outage.needs_probe:
            await self._table.renew([])  # without rows, this only reaches the server
            outage.record_probe()
        if (grace_seconds := outage.grace_until - time.monotonic()) > 0:
            await self._wait_for_wakeup(loop.time() + grace_seconds)
            return True

        if not self._claimer.is_full:
            return self._claimer.in_crash_recovery and await self._wait_for_template_worker()
        until = loop.time() + self._poll_seconds
        await self._wait_for_wakeup(until)
        # If nothing was settled for a whole poll, some messages may wait for a retry while workers are idle. Then the
        # caller claims after all.
        was_woken = loop.time() < until
        return was_woken or self._stopped

    async def _wait_for_template_worker(self) -> bool:
        """Wait a moment, unless a worker is reserved for this subscription. Return whether it has waited.

        The subscriptions of a template share their workers. A plain subscriber never waits.
        """
        if self.pump.reserve_workers(self._wakeup.set):
            return False
        await self._wait_for_wakeup(asyncio.get_running_loop().time() + _RESERVE_AGAIN_SECONDS)
        return True

    async def _claim_for_pump(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """Claim once, and plan the next claim. Return the rows that may start. Suspects wait in `isolation`."""
        self._timing.record_claim_start(time.monotonic())
        self._wakeup.clear()
        self.isolation.is_claiming = True
        try:
            claimed = await self._claim(limit, max_bytes)
            if self._broken_lanes:
                await self._release_broken_lanes(claimed)
        finally:
            self.isolation.is_claiming = False
        if self._stopped and (claimed.deliveries or claimed.suspects):
            await self._claimer.release([*claimed.deliveries, *claimed.suspects])
            return ()
        self.isolation.waiting = claimed.suspects
        self.isolation.recovered = claimed.recovered
        self._timing.record_claim_result(claimed.found_rows, claimed.is_last)
        self._notify_candidate()
        await self._after_claim(claimed)
        if self._awaited_locks:  # rows wait for a lock, so poll sooner
            self.wake(LOCK_POLL_SECONDS)
        if (
            claimed.deliveries
            and claimed.deliveries[0].claim.until - time.monotonic() < 2 * self._renewer.check_interval
        ):
            self._check_leases()  # the reply was slow, so part of the lease has passed
        return claimed.deliveries

    @property
    def _awaited_locks(self) -> Collection[str]:
        """The keys whose locks this subscription waits for."""
        return () if self.subscription.locks is None else self.subscription.locks.awaited

    @property
    def _has_others(self) -> bool:
        """Whether other processes may claim the same messages, as far as the back end knows."""
        return self.candidate is not None and self.candidate.has_others

    async def _leave_to_others(self) -> None:
        """Leave new rows to other processes: wait until a worker is idle, but only briefly."""
        self._timing.want_claim()
        self.pump.on_idle = self._wakeup.set
        delay = delay_without_worker(time.monotonic() - self._timing.claimed_at)
        await self._wait_for_wakeup(asyncio.get_running_loop().time() + delay)

    def has_messages(self) -> bool:
        """Return whether any claimed rows are not settled yet."""
        return bool(self.in_flight.rows)

    def keeps_failing(self) -> bool:
        """Return whether more than a fifth of the latest messages have failed."""
        return self._failure_rate.is_high(self.pump)

    def has_capacity(self) -> bool:
        """Return whether a claimed message would start at once."""
        # `held[0]`: rows that wait for a retry or a limit.
        return self.pump.has_idle_worker and not (self.pump.held[0] or self._stopped)

    def busy_since(self) -> float | None:
        """Return None if the source could start a message now. Otherwise return the time of its last claim, or -1 for a
        backlog.

        The leader election compares two results, to see whether the source is still busy with the same messages.
        """
        if self.has_capacity() and not self._timing.claim_is_due:
            return None
        return self._timing.claimed_at if self._timing.is_caught_up else -1.0

    def _notify_candidate(self) -> None:
        """Let the leader election sample the load of this source."""
        if self.candidate is not None:
            self.candidate.start_sampling(self)

    async def _may_claim(self) -> bool:
        """Return True if it is time for a claim. Otherwise wait for a change first."""
        await self._clean_up_lost_rows()
        now = asyncio.get_running_loop().time()
        if not self._timing.wants_claim and now < self._poll_at:
            await self._wait_for_wakeup(self._poll_at)
            return False
        self._is_polling = not self._timing.wants_claim
        self._poll_at = now + self._poll_interval.next_delay(now)
        return True

    async def _claim(self, limit: int, max_bytes: int) -> Claimed[Row]:
        """Claim rows once. A subclass may claim in another way."""
        return await self._claimer.claim(limit, max_bytes)

    async def _release_broken_lanes(self, claimed: Claimed[Row]) -> None:
        """Remove the rows of broken lanes from `claimed`, and release them.

        A claim may take the next rows of a key that has rows in flight. If those earlier rows were lost or requeued
        during the claim, the new rows must not overtake them.
        """
        # A loop, because further lanes may break during the release.
        while overtaking := [
            row for row in (*claimed.deliveries, *claimed.suspects) if row.lane in self._broken_lanes - {None}
        ]:
            lanes = {row.lane for row in overtaking}
            claimed.deliveries = [row for row in claimed.deliveries if row.lane not in lanes]
            claimed.suspects = [row for row in claimed.suspects if row.lane not in lanes]
            with suppress(BrokerError):
                await self._claimer.release_or_abandon(overtaking)

    async def _after_claim(self, claimed: Claimed[Row]) -> None:
        """Decide when to claim again. Must not raise if there are rows."""
        if claimed.deliveries and self._is_polling:
            self._poll_interval.record_hit(asyncio.get_running_loop().time())
        if claimed.found_rows:
            self._timing.want_claim()
        elif not self._timing.wants_claim and (seconds := await self._seconds_until_due()) is not None:
            self.wake(seconds)

    async def _seconds_until_due(self) -> float | None:
        """Return the seconds until the next waiting row is due, or None."""
        return None

    def _on_row_free(self, priority: int, row_id: RowId) -> None:
        """Record that a row is available again.

        A back end overrides this if its claims start from a remembered position.
        """

    async def _clean_up_lost_rows(self) -> None:
        """Write what must reach the table before the next claim.

        That releases the lost rows whose handlers never started, and removes the lost rows that were handled
        successfully. Both happen only if no other process has the row by now. Then the requeued messages are stored.
        """
        self._renewer.check_if_overdue()
        if self._lost_rows.unstarted or self._lost_rows.interrupted or self._claimer.abandoned:
            await self._lost_rows.release_finished(self._claimer, self.pump)
        if self._outcomes.late_successes:
            await self._outcomes.late_successes.remove_if_due()
        await self._flush_requeued()

    def _rows_to_skip(self) -> Mapping[RowId, str | None]:
        """Return the rows that the next claim must skip, although they look free in the table.

        Their lease has expired, but this process has handled them or still does, so a claim would run them twice. Each
        id maps to the key that an ordered claim must also skip, or to None.
        """
        self._renewer.check_if_overdue()
        # Rows whose handlers have gone on through an outage.
        expired = {row.id: row.key for row in self._renewer.expired_in_flight if self.in_flight.rows.get(row.id) is row}
        if self.subscription.transactional:
            # An open transaction replaces the lease of its rows, so they are not renewed. A rollback frees them.
            expired |= {row.id: row.key for row in self.in_flight.unrenewed(time.monotonic())}
        # Add the rows that were handled and are not removed yet, and the lost rows whose handlers still run.
        return dict.fromkeys(self._outcomes.late_successes) | self._lost_rows.rows_to_skip(self.pump) | expired

    async def _deliver_suspects(self) -> Sequence[Delivery]:
        """Return the waiting suspects once they may run alone. If they cannot, release them and return nothing."""
        suspects = self.isolation.waiting
        if delivered := await self.isolation.deliver():
            return delivered
        self._timing.want_claim()
        try:
            await self._claimer.release_or_abandon(suspects)
        finally:
            self.isolation.waiting = []
        return ()

    async def _wait_for_wakeup(self, until: float) -> None:
        """Wait for a wake-up, at most until the loop time `until`."""
        timer = asyncio.get_running_loop().call_at(until, self._wakeup.set)
        try:
            await self._wakeup.wait()
        finally:
            timer.cancel()
            self._wakeup.clear()

    def wake(self, after: float = 0.0, rescan: bool = False) -> None:
        """Claim now, or in `after` seconds. `rescan`: the new rows may lie before the position where claims start."""
        if after > 0:  # 1 ms more, because a timer may fire slightly early
            self._poll_at = min(self._poll_at, asyncio.get_running_loop().time() + after + 0.001)
        else:
            self._timing.want_claim()
        self._timing_changed()

    def _timing_changed(self) -> None:
        self._notify_candidate()
        self._wakeup.set()

    # ---------------------------------------------------------------- requeue

    def requeue(self, taken: Sequence[Waiting]) -> None:
        """Return messages that have left the pump to the table, before the next claim."""
        if taken:
            self._requeue_buffer.add(taken)
            self._break_lanes([waiting.delivery for waiting in taken])
            self.wake()

    def _break_lanes(self, deliveries: Sequence[Delivery]) -> None:
        """Keep later rows of these lanes from the pump: those of a claim that is under way, and waiting suspects."""
        lanes = {delivery.lane for delivery in deliveries} - {None}
        self._broken_lanes |= lanes
        for suspect in self.isolation.waiting:
            suspect.lost = suspect.lost or suspect.lane in lanes  # a lost suspect is released, not delivered

    async def _write_requeued(self, updates: Sequence[RowUpdate[Row]]) -> None:
        await self._outcomes.apply_updates(updates)

    async def _flush_requeued(self) -> None:
        if await self._requeue_buffer.store():
            self._after_settling()
            self._wake_for_returned()

    def _on_buffer_full(self) -> None:
        """Requeue all waiting messages soon. For `PumpControl.on_crowded`."""
        asyncio.get_running_loop().call_soon(self._requeue_all_waiting)

    def _requeue_all_waiting(self) -> None:
        if not self._stopped:
            self.requeue(self.pump.take_waiting(lambda _: True, for_room=True))

    def _requeue_long_delays(self) -> None:
        """Requeue the retries whose delay is longer than a lease, because a crash would cut it short."""
        self._has_long_delay = False
        if not self._stopped:
            self.requeue(self.pump.take_waiting(lambda delivery: self.pump.pause_left(delivery) > self._lease))

    # ------------------------------------------------------------------- loss

    def _check_leases(self) -> None:
        """Mark the rows with expired leases as lost.

        Called by the renewer's timer, and by the pump before a late start.
        """
        self._renewer.warn_if_late(self.subscription)
        self._renewer.lose_expired(self.pump)

    def drop_lost(self, deliveries: Sequence[Row]) -> None:
        """Drop lost rows from the pump's buffer, so that no handler starts with them."""
        if not deliveries:
            return
        if self._rows_lock_their_key:
            self._broken_lanes.update([row.lane for row in deliveries])
            same_lane = self.in_flight.lose_lanes(deliveries)
            self._lost_rows.add_interrupted(same_lane, self.pump)
            deliveries = [*deliveries, *same_lane]
        self._table.log.warning("%r: the lease of %d messages in work has ended", self.subscription, len(deliveries))
        self._outcomes.has_lost_rows = True
        self._after_settling()
        # Pause the pump (`hold`) and resume it (`release`), which drops the lost rows that have not started and returns
        # them.
        self.pump.hold()
        dropped = cast("Sequence[Row]", self.pump.release(drop=_is_lost))
        self._lost_rows.maybe_running += deliveries
        self._on_dropped(dropped)

    def _on_dropped(self, deliveries: Sequence[Row]) -> None:
        """Record rows that were lost before their handlers started."""
        self._lost_rows.add_unstarted(deliveries)

    # ----------------------------------------------------------------- settle

    def _after_settling(self) -> None:
        """Check whether an isolated suspect is settled, and whether a claim may continue."""
        if self.isolation.end_if_settled() or self._claimer.in_crash_recovery:
            self._wakeup.set()

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """Write the outcomes, and wake the sources that can claim rows now. See `Source.settle`."""
        self._check_open()
        self._lost_rows.settling = settlements
        errors = await self._outcomes.settle(settlements)
        if self._lost_rows.interrupted:
            self._lost_rows.discard_interrupted([settlement.delivery for settlement in settlements])
        if self._outcomes.has_released_rows:  # a released row must not be overtaken by later rows of its key
            self._break_lanes([settlement.delivery for settlement in settlements if settlement.outcome is RELEASE])
        if self._claimer.expects_waiters and any(settlement.delivery.key is not None for settlement in settlements):
            self.wake()  # the settled row has freed its lock
        self._record_settled()
        self._after_settling()
        self._wake_for_returned()
        return errors

    def _record_settled(self) -> None:
        """Record that a settlement is written. A lost row that claims have skipped for it may be free now."""
        self._lost_rows.settling = ()
        if self._lost_rows.maybe_running:
            self.wake()

    def _wake_for_returned(self) -> None:
        """Plan a claim for the rows that settlements have returned to the queue.

        Wake the other subscribers too if rows were released, or if this source has stopped and will not claim its
        retries.
        """
        has_retries = self._outcomes.has_ready_rows or self._outcomes.next_due_seconds is not None
        leaves_to_others = self._outcomes.has_released_rows or (self._stopped and has_retries)
        if self._outcomes.has_ready_rows:
            self._outcomes.has_ready_rows = False
            self.wake()
        if self._outcomes.next_due_seconds is not None:
            after = self._outcomes.next_due_seconds
            self._outcomes.next_due_seconds = None
            self.wake(after)
        if leaves_to_others:
            self._outcomes.has_released_rows = False
            self._owner.notify_available(self.name)

    def note_attempt(self, delivery: Delivery) -> None:
        """Store the attempt of a retry that waits in the process. Requeue it if its delay is longer than a lease."""
        self._attempt_writer.record(cast("Row", delivery))
        if self._stores_delays and not self._has_long_delay and self.pump.pause_left(delivery) > self._lease:
            self._has_long_delay = True
            asyncio.get_running_loop().call_soon(self._requeue_long_delays)

    def record_committed(self, ids: Sequence[RowId]) -> None:
        """Record that a handler's own transaction has settled these rows."""
        self.in_flight.remove(ids)
        self._after_settling()

    async def commit_finished(self) -> None:
        """Wait until this source has no suspects, if those of another one are about to run alone."""
        await self.isolation.wait_for_no_suspects()

    def belongs_to(self, connection: object) -> bool:
        """Return whether this connection has opened the source."""
        return connection is self._owner

    # ------------------------------------------------------------------- stop

    async def stop(self) -> None:
        """Stop claiming. The rows of a claim that is under way are released."""
        self._stop_claiming()

    def _stop_claiming(self) -> None:
        self._stopped = True
        self._notify_candidate()
        self.isolation.stop()
        self._wakeup.set()

    async def flush(self, deadline: float) -> None:
        """See `Source.flush`."""
        self._check_open()

    async def close(self) -> None:
        """Stop the background tasks, release the rows in flight, and disconnect. Each wait has a timeout."""
        if self._closed:
            return
        self._closed = True
        self._stop_claiming()
        self._owner.forget_source(self)
        # This deadline is earlier than the pump's own deadline for closing, so that time is left to disconnect.
        deadline = asyncio.get_running_loop().time() + CLOSE_TIMEOUT_SECONDS
        try:
            try:
                await to_its_end(self._stop_tasks())  # a task that survived would renew for ever
            finally:
                self.isolation.close()
            async with asyncio.timeout_at(deadline):
                await self._attempt_writer.close()
                await self._release_all()
        except (BrokerError, TimeoutError) as error:
            text = "%r: what is out could not be given back, its leases end by themselves: %s"
            self._table.log.warning(text, self, str(error) or f"no answer within {CLOSE_TIMEOUT_SECONDS:g} s")
        # Shielded from cancellation. After a stall, the pump's deadline has passed too, and no longer limits this step,
        # so it has its own timeout.
        finally:
            await to_its_end(self._finish_closing())

    async def _finish_closing(self) -> None:
        """Disconnect, and stop the remaining tasks. If this were interrupted, a session could keep its claims."""
        try:
            async with asyncio.timeout(CLOSE_TIMEOUT_SECONDS):
                await self._disconnect()
        except TimeoutError:
            self._table.log.warning("%r: disconnecting had no answer within %g s", self, CLOSE_TIMEOUT_SECONDS)
        finally:
            await supervisor_of(self).close(CLOSE_TIMEOUT_SECONDS)

    async def _stop_tasks(self) -> None:
        await self._background_tasks.close()

    async def _release_all(self) -> None:
        """Return everything to the table: waiting retries, rows in flight, lost rows, and claims in doubt."""
        if self.subscription.ordered_by is not None:
            self._requeue_buffer.add(self.pump.take_waiting(lambda _: True))
        await self._flush_requeued()
        # Rows that a handler's transaction has locked cannot be changed. Their leases are left to expire.
        if rows := [row for row in self.in_flight.rows.values() if row.id not in self.in_flight.locked_ids]:
            await self._outcomes.release(rows, timeout=CLOSE_TIMEOUT_SECONDS / 2)
            self._owner.notify_available(self.name)
        await self._lost_rows.release_finished(self._claimer, self.pump)
        await self._claimer.in_doubt.search()

    async def _disconnect(self) -> None:
        """Close the connections of this source. Never raises."""

    async def reopen(self) -> None:
        """See `Source.reopen`. Rows stay valid as long as their leases last."""
        self._check_open()
        await self._register()  # the server may be another one, after a restore or a failover
        self._renewer.outage.record_probe()
        self._timing.want_claim()
        self._check_leases()

    def reconnected(self, is_another_server: bool) -> None:
        """Record that a connection was replaced.

        `is_another_server`: the server is known to be another one, or restarted.
        """
        self._reconnection.record(is_another_server)
        self.wake()

    def record_shared_request(self, sent_at: float, got_reply: bool) -> None:
        """Record that a request for this source and others has failed or was slow, so that it knows of the outage."""
        if got_reply:
            self._renewer.outage.record_reply(sent_at)
        else:
            self._renewer.outage.record_failure(sent_at)
            self._renewer.outage.needs_probe = True

    async def _register(self) -> None:
        """Reach the server again. Raises `BrokerError`."""
        await self._table.renew([])  # without rows, this only reaches the server

    def health(self) -> Health:
        """See `Source.health`."""
        if self._closed:
            return Health(False, "closed")
        if (renewal_trouble := self._renewer.trouble).text:
            return Health(False, renewal_trouble.text, renewal_trouble.state)
        refusal = self._outcomes.trouble
        return Health(True) if refusal is None else Health(False, refusal, "blocked")

    async def due_messages(self) -> Collection[Hashable]:
        """Return the rows that this source should have claimed by now. See `Source.due_messages`.

        With an ordering or a limit per key, the keys of rows in flight are left out, because a claim may rightly skip
        them.
        """
        if self._due_reader is None or self._must_wait:
            return ()
        skipped_rows = self._rows_to_skip()
        permits = self.subscription.permits
        skipped_keys: set[str | None] = set(self._awaited_locks)
        if self.subscription.ordered_by is not None or (permits is not None and permits.by_key):
            skipped_keys = {*skipped_rows.values(), *[row.key for row in self.in_flight.rows.values()]}
        return await find_claimable_rows(
            self._due_reader, {*skipped_rows, *self.in_flight.rows}, [key for key in skipped_keys if key is not None]
        )

    @property
    def _must_wait(self) -> bool:
        """Whether the source has a reason to claim nothing, even for an idle worker.

        Unclaimed rows are then no stall.
        """
        if self.isolation.waiting or self.isolation.current is not None or self._reconnection.awaited_ids:
            return True
        return self._claimer.is_full or self._renewer.outage.grace_until > time.monotonic()

    def _check_open(self) -> None:
        if self._closed or self._owner.closed:
            raise BrokerClosed(f"the source of {self.subscription!r} was closed")

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.subscription!r})"


def _is_lost(delivery: Delivery) -> bool:
    return delivery.lost

"""`TableSource`, the base of every source whose messages are rows of a database table.

A *source* supplies the messages of one subscriber. The subscriber's loop, the *pump*, calls its `fetch` and `settle`.
A row goes through three steps here:

1. `fetch` waits until there may be rows, *claims* some, and delivers them. The claim usually writes a *lease* into the
   row: an expiry time, until which no other process may claim it.
2. The row is *in flight*. A lease is short, so that the rows of a dead process are soon free. A handler may take
   longer, so `Renewer` (``renewal.py``) renews the lease meanwhile. Otherwise the message would run twice.
3. `settle` writes its outcome. A retry returns the row to the queue with a due time, and a later `fetch` claims it
   again. To *release* a row is to return it without counting an attempt.

A retry may also wait in the pump, as in an ordered subscription. Its row then stays in flight; see ``put_back.py``.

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
from abc import abstractmethod
from collections.abc import Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol, cast

from streamfw.broker import Delivery, Health, PumpControl, Settlement, Source, Subscription, Waiting
from streamfw.contracts.supervisor import supervisor_of
from streamfw.errors import BrokerClosed, BrokerError, SettleError
from streamfw.outcome import RELEASE, Outcome
from streamfw.util.cancellation import to_its_end

from .attempts import AttemptWriter
from .claim_state import ClaimState
from .claims import ClaimContext, Claimed, Claims
from .due_rows import DueRowReader, find_claimable_rows
from .election import Candidate
from .failure_rate import FailureRate
from .isolation import Neighbour, RowIsolation
from .lock_waiters import LOCK_POLL_SECONDS
from .lost_rows import LostRows
from .outcome_writer import OutcomeWriter
from .put_back import Requeuer
from .reconnection import Reconnection
from .renewal import Renewer
from .rows import LeasedDelivery, OpenRows, RowId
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


@dataclass(frozen=True, kw_only=True)
class SourceSettings:
    """The broker's options that a source needs."""

    lease: float  # the seconds that a claim or a renewal stores (the term; see `term.py`)
    poll: float  # the seconds after which an idle source looks for rows that no wake-up has announced
    max_body: int  # bytes


@dataclass(frozen=True, kw_only=True)
class TableTraits:
    """The ways in which tables, and forms of claims, differ for a `TableSource`."""

    rows_lock_their_key: bool = False
    """Only the claimed rows of a lane keep other processes from its key. Then losing one row loses the whole lane."""
    stores_delays: bool = False
    """The table can store the delay and the attempt of a retry that waits in the process; see `put_back.py`."""
    requeues_for_room: bool = False
    """Messages that wait in the process return to the table when they leave the pump no room to fetch others."""
    may_reuse_ids: bool = False
    """The id of a lost row may belong to a new row by now, so a late acknowledgement must not remove it."""
    may_have_triggers: bool = False
    """The user's triggers may make the settlement of a single row slow."""


class TableSource[Row: LeasedDelivery](Source):
    """One subscription to a table.

    This class has the parts that are the same for all servers:
    - `in_flight`: the rows that are claimed and not settled. Most other parts share it.
    - `_renewer` renews their leases and tracks outages. `_lost_rows` cleans up after lost rows.
    - `_outcomes` writes the outcomes. `_attempt_writer` stores the attempts of retries that wait in the process, and
      `_requeuer` moves such retries back into the table.
    - `isolation` runs the suspects.
    - `_reconnection` starts over after a connection was replaced.

    A subclass creates the three parts below in its constructor, and implements `_due_or_wait` and `_after_claim`.

    A source is running after `start`, stopped after `stop` (no more claims, but settling goes on), and closed after
    `close`.
    """

    _claimer: Claims[Row]
    """Runs one claim. It is created from `_claim_context`."""
    _timing: ClaimState
    """Decides when to claim. It calls `_timing_changed`."""
    _due_reader: DueRowReader | None
    """Finds the rows that this source should have claimed, for `due_messages`, unless the subclass overrides that."""

    def __init__(
        self,
        owner: SourceOwner,
        subscription: Subscription,
        table: TableStatements[Row],
        settings: SourceSettings,
        traits: TableTraits,
        in_flight: OpenRows[Row] | None = None,
    ) -> None:
        """Pass an empty `in_flight` if `table` needs to see the rows in flight too."""
        self._owner = owner
        self.subscription = subscription
        self._table = table
        self._traits = traits
        self._poll_seconds = settings.poll
        self.longest_poll = 1.3 * settings.poll  # seconds, with the largest jitter

        self._stopped = False  # no more claims; settling goes on
        self._closed = False  # `close` was called
        self._is_claiming = False
        self._wakeup = asyncio.Event()  # ends the wait in `_wait_for_wakeup`
        self._broken_lanes: set[Hashable] = set()  # lanes that have lost or returned rows since the last claim
        self._background_tasks = supervisor_of(self).child()  # these end before the rows are released
        self.candidate: Candidate | None = None  # only after `join_election`
        self._failure_rate = FailureRate()

        self.in_flight: OpenRows[Row] = OpenRows() if in_flight is None else in_flight
        self._renewer = Renewer(table, self.in_flight, settings.lease, self.drop_lost, self._check_leases)
        self._lost_rows = LostRows(self.in_flight, self._on_row_free)
        self._outcomes = OutcomeWriter(
            table,
            self.in_flight,
            self._on_row_free,
            has_dead_letters=subscription.dead_letter is not None,
            # A transactional handler commits its work together with the row, so it cannot succeed once that is lost.
            accepts_late_success=not traits.may_reuse_ids and not subscription.transactional,
            splits_slow_groups=traits.may_have_triggers,
        )
        self._attempt_writer = AttemptWriter(table, supervisor_of(self))
        self._requeuer = Requeuer(subscription, settings.lease, self._write_requeued, self.requeue)
        self.isolation = RowIsolation(self, subscription, self.in_flight, table, self._wait_for_wakeup)
        self._reconnection = Reconnection(self, table, self._lost_rows, self._on_dropped)
        self._claim_context = ClaimContext(
            subscription=subscription,
            table=table,
            in_flight=self.in_flight,
            outcomes=self._outcomes,
            outage=self._renewer.outage,
            tasks=self._background_tasks,
            lease=settings.lease,
            max_body=settings.max_body,
            rows_to_skip=self._rows_to_skip,
            on_released=self._wake_for_returned,
        )
        if traits.requeues_for_room:
            self.pump.on_crowded = self.make_room

    @property
    def name(self) -> str:
        """The queue's name."""
        return self.subscription.name

    @property
    def pump(self) -> PumpControl:
        """The pump that handles the messages."""
        return self.subscription.pump

    async def start(self) -> None:
        """Start renewing the leases of the rows in flight. Called once by `Connection.open`."""
        self._renewer.start(self._background_tasks)

    # ------------------------------------------------------------------ fetch

    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """Wait, claim and deliver. Repeat that until there are rows. Return nothing once the source is stopped."""
        self._check_open()
        while not self._stopped:
            started_at = time.monotonic()
            try:
                # Wait until there may be rows, and nothing forbids a claim.
                if await self._ready_or_wait():
                    # Claim. If the last claim has found suspects, they come first.
                    if self.isolation.waiting:
                        rows = await self._take_suspects()
                    else:
                        rows = await self._claim_and_plan(limit, max_bytes)

                    # Deliver, unless the connection was replaced meanwhile.
                    if self._reconnection.is_pending:
                        await self._reconnection.undo_claim(rows)
                    elif rows:
                        return rows
            except BrokerError:
                self._check_open()  # closing may have cut the statement off
                self._renewer.outage.record_failure(started_at)
                raise
            self._check_open()
        return ()

    # ------------------------------------------------------------ fetch: wait

    async def _ready_or_wait(self) -> bool:
        """Return True if `fetch` may take rows now. Otherwise wait until something changes, and return False.

        Any other condition may have changed too, so the caller then asks again. That is the pattern of ``*_or_wait``.
        """
        loop = asyncio.get_running_loop()

        # After a reconnection, start over. Handlers of rows from the old server may have to end first.
        if self._reconnection.is_pending:
            await self._reconnection.start_over(self._register)
            self._timing.want_claim()
            return False
        if self._reconnection.awaited_ids and self._reconnection.awaits_handlers():
            await self._wait_for_wakeup(loop.time() + self._poll_seconds)
            return False

        # Waiting suspects need no claim. While a suspect of any source runs alone, nothing is claimed.
        if self.isolation.waiting:
            return True
        if self.isolation.current is not None or self.subscription.pump.solo.owner is not None:
            if await self.isolation.wait_until_over():
                self._timing.want_claim()
            return False

        # After a long outage, give the other processes time to renew their expired leases. That grace period starts
        # when the server answers again. After a failed request for several sources, this one has to probe for that.
        outage = self._renewer.outage
        if outage.needs_probe:
            await self._table.renew([])  # without rows, this only reaches the server
            outage.record_probe()
        grace_seconds = outage.grace_until - time.monotonic()
        if grace_seconds > 0:
            await self._wait_for_wakeup(loop.time() + grace_seconds)
            return False

        # In a crash recovery, only rows that can start at once are claimed.
        if self._claimer.in_crash_recovery and not await self._has_worker_or_wait():
            return False

        # A new claim reads the current state of every lane, so only the lanes that break from here on matter.
        self._broken_lanes.clear()

        # The usual wait of an idle source: for a wake-up, a due time or a poll.
        if not await self._due_or_wait():
            return False

        # Without a backlog, a process with no idle worker leaves new rows to others, which can start them sooner.
        if self._timing.is_caught_up and self.pump.defer_if_busy(self._has_others):
            await self._leave_to_others()
            return False
        return True

    async def _has_worker_or_wait(self) -> bool:
        """Return True if a worker is free for a claim in a crash recovery. Otherwise wait, and return False."""
        loop = asyncio.get_running_loop()
        if self._claimer.is_full:
            until = loop.time() + self._poll_seconds
            await self._wait_for_wakeup(until)
            # If nothing was settled for a whole poll, some messages may wait for a retry while workers are idle. Then
            # the caller claims after all.
            return loop.time() >= until and not self._stopped

        # The subscriptions of a template share their workers, and take turns. A plain subscriber always gets its own.
        if self.pump.reserve_workers(self._wakeup.set):
            return True
        await self._wait_for_wakeup(loop.time() + _RESERVE_AGAIN_SECONDS)
        return False

    @abstractmethod
    async def _due_or_wait(self) -> bool:
        """Return True if `_timing` says that a claim is due. Otherwise wait for a change, and return False.

        It must call `_clean_up_lost_rows` before it returns True, or the claim could overtake lost and requeued rows.
        """

    async def _leave_to_others(self) -> None:
        """Leave new rows to other processes: wait until a worker is idle, but only briefly."""
        self._timing.want_claim()
        self.pump.on_idle = self._wakeup.set
        delay = delay_without_worker(time.monotonic() - self._timing.claimed_at)
        await self._wait_for_wakeup(asyncio.get_running_loop().time() + delay)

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
        self._timing.woken(after, rescan)

    def _timing_changed(self) -> None:
        """Let a waiting `fetch` check again whether a claim is due."""
        self._notify_candidate()
        self._wakeup.set()

    # ----------------------------------------------------------- fetch: claim

    async def _claim_and_plan(self, limit: int, max_bytes: int) -> Sequence[Row]:
        """Claim once, and plan the next claim. Return the rows that may start. Suspects wait in `isolation`."""
        self._timing.record_claim_start(time.monotonic())
        self._wakeup.clear()
        self._is_claiming = True
        try:
            claimed = await self._claim(limit, max_bytes)
            if self._broken_lanes:
                await self._claimer.release_overtaking(claimed, self._broken_lanes)
        finally:
            self._is_claiming = False
        if self._stopped and (claimed.deliveries or claimed.suspects):
            await self._claimer.release([*claimed.deliveries, *claimed.suspects])
            return ()
        self.isolation.record_claimed(claimed.suspects, claimed.recovered)

        self._timing.record_claim_result(claimed.found_rows, claimed.is_last)
        self._notify_candidate()
        await self._after_claim(claimed)
        if self._awaited_locks:  # rows wait for a lock, so poll sooner
            self.wake(LOCK_POLL_SECONDS)

        rows = claimed.deliveries
        if rows and rows[0].claim.until - time.monotonic() < 2 * self._renewer.check_interval:
            self._check_leases()  # the reply was slow, so most of the lease has passed
        return rows

    async def _claim(self, limit: int, max_bytes: int) -> Claimed[Row]:
        """Claim rows once. A subclass may claim in another way."""
        return await self._claimer.claim(limit, max_bytes)

    @abstractmethod
    async def _after_claim(self, claimed: Claimed[Row]) -> None:
        """Tell `_timing` when to claim again. Must not raise if there are rows."""

    async def _take_suspects(self) -> Sequence[Row]:
        """Return the waiting suspects once they may run alone. If they cannot, release them and return nothing."""
        suspects = self.isolation.waiting
        if delivered := await self.isolation.deliver():
            return delivered
        self._timing.want_claim()
        try:
            await self._claimer.release_or_abandon(suspects)
        finally:
            self.isolation.forget_waiting()
        return ()

    @property
    def _awaited_locks(self) -> Collection[str]:
        """The keys whose locks this subscription waits for."""
        return () if self.subscription.locks is None else self.subscription.locks.awaited

    # ----------------------------------------------------------------- settle

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """Write the outcomes, and wake the sources that can claim rows now. See `Source.settle`."""
        self._check_open()
        self.in_flight.settling = settlements
        errors = await self._outcomes.settle(settlements)

        if self._lost_rows.interrupted:
            self._lost_rows.discard_interrupted([settlement.delivery for settlement in settlements])
        returned = self._outcomes.returned
        if returned is not None and returned.has_released:  # later rows of its key must not overtake a released row
            self._break_lanes([settlement.delivery for settlement in settlements if settlement.outcome is RELEASE])
        if self._claimer.expects_waiters and any(settlement.delivery.key is not None for settlement in settlements):
            self.wake()  # the settled row has freed its lock
        self._record_settled()
        self._after_settling()
        self._wake_for_returned()
        return errors

    async def settle_or_raise(self, rows: Sequence[Row], outcome: Outcome) -> None:
        """Settle the rows of a handler whose transaction was rolled back. Raises the first `SettleError`."""
        errors = await self.settle([Settlement(row, outcome) for row in rows])
        if errors:
            raise errors[0]

    def _record_settled(self) -> None:
        """Record that a settlement is written. A lost row that claims have skipped for it may be free now."""
        self.in_flight.settling = ()
        if self._lost_rows.maybe_running:
            self.wake()

    def _after_settling(self) -> None:
        """Check whether an isolated suspect is settled, and whether a claim may continue."""
        if self.isolation.end_if_settled() or self._claimer.in_crash_recovery:
            self._wakeup.set()

    def _wake_for_returned(self) -> None:
        """Plan a claim for the rows that settlements have returned to the queue, such as retries.

        Wake the other subscribers too if rows were released, or if this source has stopped and will not claim them.
        """
        returned = self._outcomes.take_returned()
        if returned is None:
            return
        if returned.has_ready:
            self.wake()
        if returned.next_due_seconds is not None:
            self.wake(returned.next_due_seconds)
        if returned.has_released or self._stopped:
            self.notify_others()

    def notify_others(self) -> None:
        """Wake the other subscribers of this queue, also in other processes."""
        self._owner.notify_available(self.name)

    def _on_row_free(self, priority: int, row_id: RowId) -> None:
        """Record that a row is available again.

        A back end overrides this if its claims start from a remembered position.
        """

    def note_attempt(self, delivery: Delivery) -> None:
        """Store the attempt of a retry that waits in the process. Requeue it if its delay is longer than a lease."""
        self._attempt_writer.record(cast("Row", delivery))
        if self._traits.stores_delays:
            self._requeuer.check_delay(delivery)

    def record_committed(self, ids: Sequence[RowId]) -> None:
        """Record that a handler's own transaction has settled these rows."""
        self.in_flight.remove(ids)
        self._after_settling()

    async def commit_finished(self) -> None:
        """Wait until this source has no suspects, if those of another one are about to run alone."""
        await self.isolation.wait_for_no_suspects(lambda: self._is_claiming)

    def belongs_to(self, connection: object) -> bool:
        """Return whether this connection has opened the source."""
        return connection is self._owner

    # ---------------------------------------------------------------- requeue

    def make_room(self) -> None:
        """Return the messages that wait in the process to the table soon, so that others can be claimed."""
        self._requeuer.make_room()

    def requeue(self, taken: Sequence[Waiting]) -> None:
        """Return messages that have left the pump to the table, before the next claim."""
        if taken:
            self._requeuer.add(taken)
            self._break_lanes([waiting.delivery for waiting in taken])
            self.wake()

    def _break_lanes(self, deliveries: Sequence[Delivery]) -> None:
        """Keep later rows of these lanes from the pump: those of a claim that is under way, and waiting suspects."""
        lanes = {delivery.lane for delivery in deliveries} - {None}
        self._broken_lanes |= lanes
        self.isolation.lose_lanes(lanes)

    async def _write_requeued(self, updates: Sequence[RowUpdate[Row]]) -> None:
        await self._outcomes.apply_updates(updates)

    async def _flush_requeued(self) -> None:
        if await self._requeuer.store():
            self._after_settling()
            self._wake_for_returned()

    # ------------------------------------------------------------------- loss

    def _check_leases(self) -> None:
        """Mark the rows with expired leases as lost.

        Called by the renewer's timer, and by the pump before a late start.
        """
        self._renewer.warn_if_late(self.subscription)
        self._renewer.lose_expired(self.pump)

    def fall_back_on_leases(self, rows: Sequence[Row]) -> None:
        """Treat rows as leased again, because the transaction that had locked them has lost its connection."""
        self._table.log.warning("%r: the transaction of a running handler has lost its connection", self.subscription)
        self._renewer.renew_unlocked(rows)

    def lose_all_rows(self) -> None:
        """Treat all rows in flight as lost, because whatever kept other processes from them has ended."""
        self.drop_lost(self.in_flight.lose_all())

    def drop_lost(self, deliveries: Sequence[Row]) -> None:
        """Drop lost rows from the pump's buffer, so that no handler starts with them."""
        if not deliveries:
            return
        if self._traits.rows_lock_their_key:
            self._broken_lanes.update([row.lane for row in deliveries])
            same_lane = self.in_flight.lose_lanes(deliveries)
            self._lost_rows.add_interrupted(same_lane, self.pump)
            deliveries = [*deliveries, *same_lane]
        self._table.log.warning("%r: the lease of %d messages in work has ended", self.subscription, len(deliveries))
        self._outcomes.record_loss()
        self._after_settling()
        # Pause the pump (`hold`) and resume it (`release`), which drops the lost rows that have not started and returns
        # them.
        self.pump.hold()
        dropped = cast("Sequence[Row]", self.pump.release(drop=_is_lost))
        self._lost_rows.add(deliveries)
        self._on_dropped(dropped)

    def _on_dropped(self, deliveries: Sequence[Row]) -> None:
        """Record rows that were lost before their handlers started."""
        self._lost_rows.add_unstarted(deliveries)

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

    # --------------------------------------------------------------- election

    def join_election(self, candidate: Candidate) -> None:
        """Take part in the election of the replica that reacts to notifications; see ``election.py``."""
        self.candidate = candidate

    @property
    def _has_others(self) -> bool:
        """Whether other processes may claim the same messages, as far as the back end knows."""
        return self.candidate is not None and self.candidate.has_others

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

    # ------------------------------------------------------------------- stop

    async def stop(self) -> None:
        """Stop claiming. The rows of a claim that is under way are released."""
        self._stop_claiming()

    def _stop_claiming(self) -> None:
        self._stopped = True
        self._notify_candidate()
        self.isolation.stop()
        self._requeuer.stop()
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
            self._requeuer.add(self.pump.take_waiting(lambda _: True))
        await self._flush_requeued()
        # Rows that a handler's transaction has locked cannot be changed. Their leases are left to expire.
        if rows := [row for row in self.in_flight.rows.values() if row.id not in self.in_flight.locked_ids]:
            await self._outcomes.release(rows, timeout=CLOSE_TIMEOUT_SECONDS / 2)
            self.notify_others()
        await self._lost_rows.release_finished(self._claimer, self.pump)
        await self._claimer.in_doubt.search()

    async def _disconnect(self) -> None:
        """Close the connections of this source. Never raises."""

    # ---------------------------------------------------------------- outages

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
            self._renewer.outage.record_shared_failure(sent_at)

    async def _register(self) -> None:
        """Reach the server again. Raises `BrokerError`."""
        await self._table.renew([])  # without rows, this only reaches the server

    # ----------------------------------------------------------------- health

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

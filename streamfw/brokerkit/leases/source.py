"""The base of every source whose messages are claimed rows.

While claims return rows, the source goes on claiming. After an empty claim it waits for `wake`, for the next due time,
or for its poll. A back end supplies a `Table` and its `Claims`, and may decide by itself when to claim (`_may_claim`).
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Hashable, Mapping, Sequence
from contextlib import suppress
from typing import Generic, Protocol, cast

from streamfw.broker import Delivery, Health, PumpControl, Settlement, Source, Subscription, Waiting
from streamfw.brokerkit.polls import Polls
from streamfw.contracts.supervisor import supervisor_of
from streamfw.errors import BrokerClosed, BrokerError, SettleError
from streamfw.outcome import RELEASE
from streamfw.util.cancellation import to_its_end

from .attempts import Attempts
from .candidate import Candidate
from .claims import Claimed, Claims
from .due import DueRows, claimable
from .failures import Failures
from .lost_rows import LostRows
from .outcomes import Outcomes
from .put_back import PutBack
from .reconnection import Reconnection
from .renewal import Renewer
from .rows import OpenRows, Row, RowId
from .suspects import Isolation, Neighbour
from .table import Ending, Table
from .timing import Timing
from .waiters import ASK_AGAIN

# Seconds that closing may take if the server does not answer.
CLOSING = 4.0
_KEEP_PLACE = 0.25  # seconds between two calls of `PumpControl.reserve_workers`


def pause_without_worker(since_claim: float) -> float:
    """Return the seconds that a source without an idle worker leaves new messages to others, until it looks again.

    A worker that begins to fill a batch does not call `on_idle`, so the source cannot wait for that call alone.
    """
    return min(0.25, max(0.001, since_claim))


class Home(Protocol):
    """The parts of a connection that these sources use."""

    closed: bool

    def available(self, queue: str) -> None:
        """Wake the other subscribers of a queue, because messages were given back."""

    def forget(self, source: Neighbour) -> None:
        """Note that a source was closed."""


class TableSource(Source, Generic[Row]):
    """One subscription to a table. A subclass sets `_claimer`. `lease` (see `term`) and `poll` are seconds."""

    _claimer: Claims[Row]
    _holds_lanes = False
    """Whether the open rows of a lane are what holds its key. Then they are lost together."""
    _stores_pauses = False
    """Whether the table can keep the pause and the attempt of a retry that waits in the process; see `put_back`."""
    _due: DueRows | None = None
    """Finds the rows that it should have claimed."""
    candidate: Candidate | None = None

    def __init__(self, home: Home, subscription: Subscription, table: Table[Row], lease: float, poll: float) -> None:
        self._home = home
        self.subscription = subscription
        self._table = table
        self._poll = poll
        self.longest_poll = 1.3 * poll
        self._polls = Polls(poll)
        self._is_polling = False  # no wake-up has caused the current claim
        self.out: OpenRows[Row] = OpenRows()
        self._outcomes = Outcomes(table, self.out, subscription.dead_letter is not None, self._free)
        self._outcomes.ends_late = not subscription.transactional
        self._renewer = Renewer(table, self.out, lease, self.lost, self._lose_what_lapsed)
        self._attempts_of_retried = Attempts(table, supervisor_of(self))
        self._chores = supervisor_of(self).child()  # these tasks end before the rows are given back
        self._failures = Failures()
        self._signal = asyncio.Event()
        self._timing = Timing()
        self._lost_rows: LostRows[Row] = LostRows(self._free)
        self._renewer.settling = lambda: [one.delivery for one in self._lost_rows.settling]
        self._broken_lanes: set[Hashable] = set()  # that have lost or returned rows since the last claim
        self._put_back = PutBack(self._store)
        self._lease = lease
        self._has_long_pause = False
        self._poll_at = 0.0
        self.isolation = Isolation(self, subscription, self.out, table, self._idle)
        self._reconnection: Reconnection[Row] = Reconnection(self, table, self._lost_rows, self._dropped)
        self._stopped = False
        self._closed = False

    @property
    def name(self) -> str:
        """The queue's name."""
        return self.subscription.name

    @property
    def pump(self) -> PumpControl:
        """The pump that handles the messages."""
        return self.subscription.pump

    async def begin(self) -> None:
        """Start renewing. Called once by `Connection.open`."""
        self._claimer.spared = self._spared
        self._claimer.returned = self._wake_for_returned
        self._claimer.slow = self._renewer.outage.answered
        self._claimer.unanswered.tasks = self._chores
        self._renewer.start(self._chores)

    # ------------------------------------------------------------------ fetch

    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """See `Source.fetch`."""
        self._check_open()
        while not self._stopped:
            began = time.monotonic()
            try:
                batch = await self._step_on_known_server(limit, max_bytes)
            except BrokerError:
                self._check_open()  # closing may have cut the statement off
                self._renewer.outage.failed(began)
                raise
            if batch:
                return batch
            self._check_open()
        return ()

    async def _step_on_known_server(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        reconnection = self._reconnection
        if reconnection.is_pending:
            await reconnection.start_over(self._register)
            self._timing.want_claim()
        elif reconnection.foreign and reconnection.awaits_handlers():
            await self._idle(asyncio.get_running_loop().time() + self._poll)
        else:
            batch = await self._step(limit, max_bytes)
            if not self._reconnection.is_pending:
                return batch
            await reconnection.take_back(cast("Sequence[Row]", batch))
        return ()

    async def _step(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """Claim at most once, or wait for something to claim. Return nothing if the caller should try again."""
        if self.isolation.waiting:
            return await self._deliver_suspects()
        if await self._was_held_up():
            return ()
        self._broken_lanes.clear()
        if not await self._may_claim():
            return ()
        if self._timing.is_caught_up and self.pump.defer_if_busy(self._has_others):
            await self._leave_to_others()
            return ()
        return await self._claim_for_pump(limit, max_bytes)

    async def _was_held_up(self) -> bool:
        """Wait for a suspect that runs alone, for the grace after an outage, or for a worker while claims are cautious.
        Return False if none of these prevents a claim."""
        loop = asyncio.get_running_loop()
        if self.isolation.current is not None or self.subscription.pump.solo.owner is not None:
            if await self.isolation.wait_over():
                self._timing.want_claim()
            return True

        outage = self._renewer.outage
        if outage.needs_probe:
            await self._table.renew([])
            outage.probed()
        if (grace := outage.grace_until - time.monotonic()) > 0:
            await self._idle(loop.time() + grace)
            return True

        if not self._claimer.full:
            return self._claimer.cautious and await self._waited_for_template()
        until = loop.time() + self._poll
        await self._idle(until)
        # If nothing was settled for a whole poll, some messages may wait for a retry while workers are idle.
        was_woken = loop.time() < until
        return was_woken or self._stopped

    async def _waited_for_template(self) -> bool:
        """Wait a moment, unless the template has a worker for this subscription. A plain subscriber never waits."""
        if self.pump.reserve_workers(self._signal.set):
            return False
        await self._idle(asyncio.get_running_loop().time() + _KEEP_PLACE)
        return True

    async def _claim_for_pump(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """Claim once, and plan the next claim. Return the rows that may begin. Suspects wait in `isolation`."""
        self._timing.claim_began(time.monotonic())
        self._signal.clear()
        self.isolation.claiming = True
        try:
            claimed = await self._claim(limit, max_bytes)
            if self._broken_lanes:
                await self._without_broken_lanes(claimed)
        finally:
            self.isolation.claiming = False
        if self._stopped and (claimed.deliveries or claimed.suspects):
            await self._claimer.give_back([*claimed.deliveries, *claimed.suspects])
            return ()
        self.isolation.waiting = claimed.suspects
        self.isolation.recovered = claimed.recovered
        self._timing.claim_ended(claimed.some, claimed.last)
        self._tell_candidate()
        await self._after_claim(claimed)
        if self._awaited_locks:
            self.wake(ASK_AGAIN)
        if claimed.deliveries and claimed.deliveries[0].claim.until - time.monotonic() < 2 * self._renewer.turn:
            self._lose_what_lapsed()  # the answer was slow, so part of the lease has passed
        return claimed.deliveries

    @property
    def _awaited_locks(self) -> Collection[str]:
        return () if self.subscription.locks is None else self.subscription.locks.awaited

    @property
    def _has_others(self) -> bool:
        """Whether other processes may claim the same messages, as far as the back end knows."""
        return self.candidate is not None and self.candidate.has_others

    async def _leave_to_others(self) -> None:
        """Wait for an idle worker."""
        self._timing.want_claim()
        self.pump.on_idle = self._signal.set
        pause = pause_without_worker(time.monotonic() - self._timing.claimed_at)
        await self._idle(asyncio.get_running_loop().time() + pause)

    def has_messages(self) -> bool:
        """See `Member.has_messages`."""
        return bool(self.out.rows)

    def keeps_failing(self) -> bool:
        """See `Member.keeps_failing`."""
        return self._failures.are_many(self.pump)

    def has_room(self) -> bool:
        """See `Member.has_room`."""
        return self.pump.has_idle_worker and not (self.pump.held[0] or self._stopped)

    def occupied(self) -> float | None:
        """See `Member.occupied`."""
        if self.has_room() and not self._timing.claim_is_due:
            return None
        return self._timing.claimed_at if self._timing.is_caught_up else -1.0

    def _tell_candidate(self) -> None:
        if self.candidate is not None:
            self.candidate.watch(self)

    async def _may_claim(self) -> bool:
        """Return True if it is time for a claim. Otherwise wait for a change first."""
        await self._end_what_was_lost()
        now = asyncio.get_running_loop().time()
        if not self._timing.wants_claim and now < self._poll_at:
            await self._idle(self._poll_at)
            return False
        self._is_polling = not self._timing.wants_claim
        self._poll_at = now + self._polls.pause(now)
        return True

    async def _claim(self, limit: int, max_bytes: int) -> Claimed[Row]:
        """Claim rows once, in the way of this form."""
        return await self._claimer.claim(limit, max_bytes)

    async def _without_broken_lanes(self, claimed: Claimed[Row]) -> None:
        """A claim goes on with the keys of open rows. If those have left meanwhile, it must not overtake them."""
        while early := [
            row for row in (*claimed.deliveries, *claimed.suspects) if row.lane in self._broken_lanes - {None}
        ]:
            lanes = {row.lane for row in early}
            claimed.deliveries = [row for row in claimed.deliveries if row.lane not in lanes]
            claimed.suspects = [row for row in claimed.suspects if row.lane not in lanes]
            with suppress(BrokerError):
                await self._claimer.give_back_or_abandon(early)

    async def _after_claim(self, claimed: Claimed[Row]) -> None:
        """Decide when to claim again. Must not raise if there are rows."""
        if claimed.deliveries and self._is_polling:
            self._polls.found(asyncio.get_running_loop().time())
        if claimed.some:
            self._timing.want_claim()
        elif not self._timing.wants_claim and (seconds := await self._next_due()) is not None:
            self.wake(seconds)

    async def _next_due(self) -> float | None:
        """Return the seconds until the next waiting row is due, or None."""
        return None

    def _free(self, priority: int, row_id: RowId) -> None:
        """Note that a row is available again, for claims that do not start at the first row."""

    async def _end_what_was_lost(self) -> None:
        """Before the next claim, handle lost rows: remove those that were handled, and return the attempt of those
        whose handler never began. Both happen only if no other process has them by now."""
        self._renewer.check()
        if self._lost_rows.unbegun or self._lost_rows.interrupted or self._claimer.abandoned:
            await self._lost_rows.give_back(self._claimer, self.pump)
        if self._outcomes.late:
            await self._outcomes.late.end_if_due()
        await self._store_put_back()

    def _spared(self) -> Mapping[RowId, str | None]:
        """See `Claims.spared`: rows without a lease that this process has handled, or still handles."""
        self._renewer.check()
        lapsed = {row.id: row.key for row in self._renewer.lapsed if self.out.rows.get(row.id) is row}
        if self.subscription.transactional:
            lapsed |= {row.id: row.key for row in self.out.unrenewed(time.monotonic())}
        return dict.fromkeys(self._outcomes.late) | self._lost_rows.spared(self.pump) | lapsed

    async def _deliver_suspects(self) -> Sequence[Delivery]:
        suspects = self.isolation.waiting
        if delivered := await self.isolation.deliver():
            return delivered
        self._timing.want_claim()
        try:
            await self._claimer.give_back_or_abandon(suspects)
        finally:
            self.isolation.waiting = []
        return ()

    async def _idle(self, until: float) -> None:
        timer = asyncio.get_running_loop().call_at(until, self._signal.set)
        try:
            await self._signal.wait()
        finally:
            timer.cancel()
            self._signal.clear()

    def wake(self, after: float = 0.0, rescan: bool = False) -> None:
        """Look for rows, now or in `after` seconds. `rescan`: they may be before the point where claims start to
        look."""
        if after > 0:  # 1 ms more, because a timer may fire slightly early
            self._poll_at = min(self._poll_at, asyncio.get_running_loop().time() + after + 0.001)
        else:
            self._timing.want_claim()
        self._timing_changed()

    def _timing_changed(self) -> None:
        self._tell_candidate()
        self._signal.set()

    # --------------------------------------------------------------- put back

    def put_back(self, taken: Sequence[Waiting]) -> None:
        """Return messages that have left the pump to the table, before the next claim."""
        if taken:
            self._put_back.add(taken)
            self._break_lanes([one.delivery for one in taken])
            self.wake()

    def _break_lanes(self, deliveries: Sequence[Delivery]) -> None:
        """Keep later rows of these lanes from the pump: those of a claim that is under way, and waiting suspects."""
        lanes = {delivery.lane for delivery in deliveries} - {None}
        self._broken_lanes |= lanes
        for suspect in self.isolation.waiting:
            suspect.lost = suspect.lost or suspect.lane in lanes

    async def _store(self, endings: Sequence[Ending[Row]]) -> None:
        await self._outcomes.end(endings)

    async def _store_put_back(self) -> None:
        if await self._put_back.store():
            self._after_settling()
            self._wake_for_returned()

    def _crowded(self) -> None:
        """Put all waiting messages back soon. For `PumpControl.on_crowded`."""
        asyncio.get_running_loop().call_soon(self._make_room)

    def _make_room(self) -> None:
        if not self._stopped:
            self.put_back(self.pump.take_waiting(lambda _: True, for_room=True))

    def _put_long_pauses_back(self) -> None:
        self._has_long_pause = False
        if not self._stopped:
            self.put_back(self.pump.take_waiting(lambda delivery: self.pump.pause_left(delivery) > self._lease))

    # ------------------------------------------------------------------- loss

    def _lose_what_lapsed(self) -> None:
        self._renewer.warn_if_late(self.subscription)
        self._renewer.lose_lapsed(self.pump)

    def lost(self, deliveries: Sequence[Row]) -> None:
        """Drop lost rows from the queue, so that no handler starts with them."""
        if not deliveries:
            return
        if self._holds_lanes:
            self._broken_lanes.update([row.lane for row in deliveries])
            neighbours = self.out.lose_lanes(deliveries)
            self._lost_rows.interrupt(neighbours, self.pump)
            deliveries = [*deliveries, *neighbours]
        self._table.log.warning("%r: the lease of %d messages in work has ended", self.subscription, len(deliveries))
        self._outcomes.any_lost = True
        self._after_settling()
        self.pump.hold()
        dropped = cast("Sequence[Row]", self.pump.release(drop=_is_lost))
        self._lost_rows.maybe_at_work += deliveries
        self._dropped(dropped)

    def _dropped(self, deliveries: Sequence[Row]) -> None:
        """Note rows that were lost before their handlers began."""
        self._lost_rows.add_unbegun(deliveries)

    # ----------------------------------------------------------------- settle

    def _after_settling(self) -> None:
        """Check whether an isolated suspect is settled, and whether a claim may continue."""
        if self.isolation.settled() or self._claimer.cautious:
            self._signal.set()

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """See `Source.settle`."""
        self._check_open()
        self._lost_rows.settling = settlements
        errors = await self._outcomes.settle(settlements)
        if self._lost_rows.interrupted:
            self._lost_rows.no_longer_interrupted([one.delivery for one in settlements])
        if self._outcomes.released:
            self._break_lanes([one.delivery for one in settlements if one.outcome is RELEASE])
        if self._claimer.expects_waiters and any(one.delivery.key is not None for one in settlements):
            self.wake()  # a lock is free
        self._note_settled()
        self._after_settling()
        self._wake_for_returned()
        return errors

    def _note_settled(self) -> None:
        self._lost_rows.settling = ()
        if self._lost_rows.maybe_at_work:
            self.wake()

    def _wake_for_returned(self) -> None:
        has_retries = self._outcomes.ready or self._outcomes.soonest is not None
        leaves_to_others = self._outcomes.released or (self._stopped and has_retries)
        if self._outcomes.ready:
            self._outcomes.ready = False
            self.wake()
        if self._outcomes.soonest is not None:
            after = self._outcomes.soonest
            self._outcomes.soonest = None
            self.wake(after)
        if leaves_to_others:
            self._outcomes.released = False
            self._home.available(self.name)

    def note_attempt(self, delivery: Delivery) -> None:
        """See `Source.note_attempt`."""
        self._attempts_of_retried.note(cast("Row", delivery))
        if self._stores_pauses and not self._has_long_pause and self.pump.pause_left(delivery) > self._lease:
            self._has_long_pause = True
            asyncio.get_running_loop().call_soon(self._put_long_pauses_back)

    def settled(self, ids: Sequence[RowId]) -> None:
        """Note that a handler's own transaction has ended these rows."""
        self.out.remove(ids)
        self._after_settling()

    async def commit_finished(self) -> None:
        """See `Source.commit_finished`."""
        await self.isolation.stand_aside()

    def belongs_to(self, connection: object) -> bool:
        """Return whether this connection has opened the source."""
        return connection is self._home

    # -------------------------------------------------------------------- end

    async def stop(self) -> None:
        """See `Source.stop`. The result of a claim that is under way is given back."""
        self._end()

    def _end(self) -> None:
        self._stopped = True
        self._tell_candidate()
        self.isolation.stop()
        self._signal.set()

    async def flush(self, deadline: float) -> None:
        """See `Source.flush`."""
        self._check_open()

    async def close(self) -> None:
        """See `Source.close`."""
        if self._closed:
            return
        self._closed = True
        self._end()
        self._home.forget(self)
        deadline = asyncio.get_running_loop().time() + CLOSING  # before the pump's own, so that it still disconnects
        try:
            try:
                await to_its_end(self._stop_tasks())  # a task that survived would renew for ever
            finally:
                self.isolation.close()
            async with asyncio.timeout_at(deadline):
                await self._attempts_of_retried.close()
                await self._give_back()
        except (BrokerError, TimeoutError) as error:
            text = "%r: what is out could not be given back, its leases end by themselves: %s"
            self._table.log.warning(text, self, str(error) or f"no answer within {CLOSING:g} s")
        finally:  # after a stall, the pump's deadline has passed too, and limits this step no more
            await to_its_end(self._let_go())

    async def _let_go(self) -> None:
        """Disconnect, and end the remaining tasks. If this were interrupted, a session could keep its claims."""
        try:
            async with asyncio.timeout(CLOSING):
                await self._disconnect()
        except TimeoutError:
            self._table.log.warning("%r: disconnecting had no answer within %g s", self, CLOSING)
        finally:
            await supervisor_of(self).close(CLOSING)

    async def _stop_tasks(self) -> None:
        await self._chores.close()

    async def _give_back(self) -> None:
        if self.subscription.ordered_by is not None:
            self._put_back.add(self.pump.take_waiting(lambda _: True))
        await self._store_put_back()
        # Rows that a handler's transaction has locked cannot be changed. Their lease expires.
        if rows := [d for d in self.out.rows.values() if d.id not in self.out.held]:
            await self._outcomes.give_back(rows, timeout=CLOSING / 2)
            self._home.available(self.name)
        await self._lost_rows.give_back(self._claimer, self.pump)
        await self._claimer.unanswered.look()

    async def _disconnect(self) -> None:
        """Close the connections of this source. Never raises."""

    async def reopen(self) -> None:
        """See `Source.reopen`. Rows stay valid as long as their leases last."""
        self._check_open()
        await self._register()  # the server may be another one, after a restore or a failover
        self._renewer.outage.probed()
        self._timing.want_claim()
        self._lose_what_lapsed()

    def reconnected(self, is_another: bool) -> None:
        """Note that a connection was replaced. `is_another`: the server is known to be another one, or restarted."""
        self._reconnection.note(is_another)
        self.wake()

    def waited(self, sent: float, answered: bool) -> None:
        """Note that a request for this source and others has failed or was slow, so that it knows of the outage."""
        if answered:
            self._renewer.outage.answered(sent)
        else:
            self._renewer.outage.failed(sent)
            self._renewer.outage.needs_probe = True

    async def _register(self) -> None:
        """Reach the server again. Raises `BrokerError`."""
        await self._table.renew([])

    def health(self) -> Health:
        """See `Source.health`."""
        if self._closed:
            return Health(False, "closed")
        if (renewing := self._renewer.trouble).text:
            return Health(False, renewing.text, renewing.state)
        refusal = self._outcomes.trouble
        return Health(True) if refusal is None else Health(False, refusal, "blocked")

    async def due_messages(self) -> Collection[Hashable]:
        """See `Source.due_messages`. A key with open rows here may rightly be passed over."""
        if self._due is None or self._must_wait:
            return ()
        spared = self._spared()
        permits = self.subscription.permits
        passed: set[str | None] = set(self._awaited_locks)
        if self.subscription.ordered_by is not None or (permits is not None and permits.by_key):
            passed = {*spared.values(), *[row.key for row in self.out.rows.values()]}
        return await claimable(self._due, {*spared, *self.out.rows}, [key for key in passed if key is not None])

    @property
    def _must_wait(self) -> bool:
        """Whether it has a reason to claim nothing, even for an idle worker."""
        if self.isolation.waiting or self.isolation.current is not None or self._reconnection.foreign:
            return True
        return self._claimer.full or self._renewer.outage.grace_until > time.monotonic()

    def _check_open(self) -> None:
        if self._closed or self._home.closed:
            raise BrokerClosed(f"the source of {self.subscription!r} was closed")

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.subscription!r})"


def _is_lost(delivery: Delivery) -> bool:
    return delivery.lost

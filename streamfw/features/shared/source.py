"""A `Reader` as the `Source` of a subscriber.

The runtime keeps the retry of an ordered message in its lane. Unless the pause is very short, the source takes it from
there with the messages behind it, and stores the pause. So waiting keys cost no process any room, and survive it.

If no key is free, the source continues the keys that it holds, which fills its batches. It gives such messages back if
it has lost or returned others meanwhile, because those may be earlier ones of the same keys.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Collection, Hashable, Mapping, Sequence
from contextlib import nullcontext
from functools import cached_property, partial
from typing import Final, cast

from streamfw.broker import Connection, Delivery, Health, Position, PumpControl, Settlement, Source, Subscription
from streamfw.brokerkit.leases.source import pause_without_worker
from streamfw.brokerkit.leases.suspects import Isolation, leading
from streamfw.brokerkit.leases.term import term_of
from streamfw.brokerkit.signal import Signal
from streamfw.brokerkit.suspects import PROCESS_DIED, cause_of_death, is_condemned, names
from streamfw.brokerkit.trouble import Trouble
from streamfw.contracts.logs import Logs, SharedDelivery
from streamfw.contracts.store.journals import JournalStore
from streamfw.contracts.supervisor import supervisor_of
from streamfw.errors import BrokerError, LeaseLost, SettleError, Unsupported
from streamfw.message import Outgoing, dead_letter_headers
from streamfw.outcome import ACK, Ack, DeadLetter, Drop, Release, Retry

from .leases import VOID, Leases
from .options import Shared
from .presence import Presence
from .reader import Reader, micros
from .requests import Finish, Note, Request, Return

log = logging.getLogger("streamfw.shared")

RUN: Final = 100  # messages of an ordered key per claim, unless a batch is larger
_SHORT: Final = 0.02  # seconds that a retry stays in its lane, and that a claim waits for a free key


class SharedSources(Logs, Connection):
    """The base of a connection whose logs can be shared. Its `open` and `close` call these methods."""

    @cached_property
    def shared_sources(self) -> list[SharedSource]:
        """The open ones."""
        return []

    async def open_shared(self, subscription: Subscription) -> SharedSource:
        """Open a subscription to a `Shared`."""
        shared = cast(Shared, subscription.source)
        store = shared.journals(self)
        opened = await self.open_log(shared.log, subscription)
        reader = await Reader.open(opened, store, subscription.group, supervisor_of(self))
        source = SharedSource(self, reader, subscription, term_of(shared.lease))
        try:
            await source.presence.begin()
        except BaseException:
            await source.close()
            raise
        return source

    async def create_shared(self, subscription: Subscription) -> None:
        """Create the journal of a `Shared` with its first position, without becoming a member of the group."""
        shared = cast(Shared, subscription.source)
        async with shared.connect_store() if shared.store else nullcontext(JournalStore.of(self)) as store:
            reader = await Reader.open(await self.open_log(shared.log, subscription), store, subscription.group)
            await reader.close()

    async def close_shared(self) -> None:
        """Close all of them."""
        await asyncio.gather(*[source.close() for source in self.shared_sources])


class SharedSource(Source):
    """See `Source`."""

    knows_backlog = True

    def __init__(self, host: SharedSources, reader: Reader, subscription: Subscription, lease: float) -> None:
        self._host = host
        self.reader = reader
        self.subscription = subscription
        self._lease = lease
        self.name = subscription.name
        if reader.replica.journal.poll < math.inf:
            self.longest_poll = reader.replica.journal.poll
        self._loop = asyncio.get_running_loop()
        self._changed = Signal()
        self._leases = Leases(reader, subscription, lease, self.wake)
        self._leases.renewer.start(supervisor_of(self))
        self._out = self._leases.out
        self.presence = Presence(reader, lease, supervisor_of(self))
        self._isolation = Isolation(self, subscription, self._out, self._leases, self._wait)
        self._hands = subscription.workers * (subscription.batch or 1)
        self._run = max(RUN, subscription.batch or 0) if subscription.ordered_by else 0
        self._burying = Trouble(log, f"{subscription!r}: publishing a dead letter")
        self._buried_until = 0.0
        self._claimed_at = 0.0
        self._caught_up = False
        self._retries: set[int] = set()
        self._put_back_soon: asyncio.TimerHandle | None = None
        self._follow_soon: asyncio.TimerHandle | None = None
        reader.replica.on_change.append(self._follow_later)
        self._cautious = False
        self._stopped = False
        self._closed = False
        self._repeating = False
        self._for_room = False
        host.shared_sources.append(self)
        subscription.pump.on_crowded = lambda: self._put_back_later(for_room=True)

    @property
    def pump(self) -> PumpControl:
        """The pump that handles the messages."""
        return self.subscription.pump

    def wake(self, after: float = 0.0, rescan: bool = False) -> None:
        """See `Neighbour.wake`."""
        self._isolation.settled()
        self._changed.set()

    async def _wait(self, until: float) -> None:
        await self._changed.wait_for(until - self._loop.time())

    # -- fetching

    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        self.reader.replica.check_open()
        isolation = self._isolation
        while not self._stopped:
            if isolation.current is not None:
                await isolation.wait_over()
            elif suspects := isolation.waiting:
                if delivered := await isolation.deliver():
                    return delivered
                isolation.waiting = []
                self._release(suspects)
            elif batch := await self._claim(limit, max_bytes):
                return batch
        return ()

    async def _claim(self, limit: int, max_bytes: int) -> Sequence[SharedDelivery]:
        if self._cautious:
            if self._idle_hands <= 0:
                await self._changed.wait_for(1.0)
            limit = max(1, min(limit, self._idle_hands))
        elif self._caught_up and self.pump.defer_if_busy(known=True):
            await self._leave_to_others()
            return ()
        leases = self._leases
        self._follow_later()
        receive = partial(self.reader.receive, limit, self._lease, run=self._run, max_bytes=max_bytes)
        batch = await receive(wait=math.inf)
        losses = None
        if not batch and (held := leases.followable(self._run)):
            losses = leases.losses
            batch = await receive(follows=held)
        replica = self.reader.replica
        self._claimed_at = self._loop.time()
        self._caught_up = replica.journal.poll < math.inf and len(batch) < limit and not replica.machine.ready
        await self.presence.follow_log()
        leases.check_if_due()
        if self._stopped or not batch or losses not in (None, leases.losses):
            self.reader.release([one.receipt for one in batch])
            return ()
        if self._run:
            for one in batch:
                one.lane = one.key
        self._leases.add(batch)
        self._cautious = any([one.recovered for one in batch])  # noqa: C419 - a list is faster
        return await self._with_care(batch) if self._cautious else batch

    async def _leave_to_others(self) -> None:
        """Leave new messages to the other processes until a worker is idle."""
        self.pump.on_idle = self._changed.set
        await self._changed.wait_for(pause_without_worker(self._loop.time() - self._claimed_at))

    @property
    def _idle_hands(self) -> int:
        """Messages that wait for a retry or a limit need no worker."""
        return self._hands - len(self._out.rows) + self.pump.held[0]

    def _follow_later(self) -> None:
        if self._run and self._follow_soon is None and self._out.rows:
            self._follow_soon = self._loop.call_later(_SHORT, self._follow)

    def _follow(self) -> None:
        """End a wait for free keys if held ones have more messages."""
        self._follow_soon = None
        replica = self.reader.replica
        idle = replica.receivers and not (replica.busy or replica.paused or replica.machine.backlog.ring)
        if idle and not (self._cautious or self.reader.limit_reached) and self._leases.followable(self._run):
            self.reader.interrupt()

    async def _with_care(self, batch: list[SharedDelivery]) -> Sequence[SharedDelivery]:
        """Apply the rules of `suspects` to a claim with messages whose process may have died."""
        attempts = self.subscription.attempts
        if dead := {one.id: one for one in batch if is_condemned(one.recovered, one.attempt, attempts)}:
            self._release([one for one in batch if one.id not in dead])
            for one in dead.values():
                await self._bury(one)
            return ()
        room = self._idle_hands + len(batch)
        count, suspects = leading(batch, self._hands, room)
        self._release(batch[count:])
        if not suspects:
            return batch[:count]
        self._isolation.waiting = batch[:count]
        self._isolation.recovered = max(one.recovered for one in batch[:count])
        return ()

    async def _bury(self, one: SharedDelivery) -> None:
        """End a message that has killed its process. If its letter is refused, it pauses and holds its key."""
        target = self.subscription.dead_letter
        group = self.subscription.group
        reason = cause_of_death(self.subscription.attempts)
        errors: list[Exception] = []
        outcome = DeadLetter(reason)
        try:
            outcome = await self.pump.ending(one, outcome)
        except BrokerError as error:
            errors.append(error)
        if target is not None and not errors:
            origin = (self.name, group, one.attempt, one.origin_headers())
            headers = dead_letter_headers(one.headers, reason, PROCESS_DIED, *origin, outcome.details, target)
            letter = Outgoing(
                name=target, body=one.body, message_id=one.message_id, key=one.key, headers=headers, stored=True
            )
            errors = [refusal for refusal in await self._host.publish([letter]) if refusal is not None]
        self._out.lose([one])
        if errors:
            self._burying.failed(errors[0])
            self._buried_until = self._loop.time() + 2 * self._lease  # another process may try next
            self.reader.replica.post([Return(one.claim.token, [one.id], micros(self._lease))])
            return
        self._burying.worked()
        self.reader.replica.post([Finish(one.claim.token, [one.id])])
        self.pump.ended(Drop() if target is None else outcome, 1)
        end = "discarded, because dead_letter=None" if target is None else f"moved to {target!r}"
        log.error("%r: message %s is %s: %s", self.subscription, names([one.message_id]), end, reason)

    def _release(self, deliveries: Sequence[SharedDelivery]) -> None:
        self.reader.release([one.receipt for one in self._leases.give_up(deliveries)])

    # -- settling

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        finished: dict[int, list[int]] = {}
        returned: dict[tuple[int, int, bool], list[int]] = {}
        deliveries = cast("list[SharedDelivery]", [settlement.delivery for settlement in settlements])
        for one, settlement in zip(deliveries, settlements, strict=True):
            outcome = settlement.outcome
            claim = one.claim.token
            if outcome is ACK or (isinstance(outcome, Ack | Drop)):
                if claim in finished:
                    finished[claim].append(one.id)
                else:
                    finished[claim] = [one.id]
            elif isinstance(outcome, Retry):
                returned.setdefault((claim, micros(outcome.after or 0.0), outcome.counted), []).append(one.id)
            elif isinstance(outcome, Release):
                returned.setdefault((claim, 0, False), []).append(one.id)
            else:
                raise Unsupported(f"a shared reader cannot settle with {outcome!r}")
        late = {(VOID.token, address) for address in finished.pop(VOID.token, ())}
        requests: list[Request] = [
            Return(claim, some, pause, counted) for (claim, pause, counted), some in returned.items()
        ]
        requests += [Finish(claim, some) for claim, some in finished.items()]
        repeating = self._repeating
        self._repeating = True
        results = cast("list[list[int]]", await self.reader.replica.submit(requests))
        self._repeating = False
        self._out.remove([one.id for one in deliveries if not one.lost])
        self.wake()
        if not repeating:  # otherwise the first try may have returned them
            late |= {(claim, address) for (claim, _, _), some in zip(returned, results) for address in some}  # noqa: B905
        if not late:
            return ()
        why = "its lease had ended, or its group was moved"
        return [LeaseLost(one, why) for one in deliveries if one.receipt in late]

    def note_attempt(self, delivery: Delivery) -> None:
        one = cast(SharedDelivery, delivery)
        self.reader.replica.post([Note(*one.receipt, one.attempt, 0)])
        self._retries.add(one.id)
        self._put_back_later()

    def _put_back_later(self, for_room: bool = False) -> None:
        if for_room:
            self._for_room = True
            self._retries.update([row.id for row in self._out.rows.values()])
        if self._put_back_soon is None:
            self._put_back_soon = self._loop.call_later(_SHORT, self._put_back)

    def _put_back(self) -> None:
        if self._put_back_soon is not None:
            self._put_back_soon.cancel()
        pump = self.pump
        retries = self._retries
        self._retries = set()
        self._put_back_soon = None
        for_room = self._for_room and not self._stopped
        self._for_room = False
        if not retries:
            return
        behind = []
        for waiting in pump.take_waiting(lambda one: cast(SharedDelivery, one).id in retries, for_room):
            one = cast(SharedDelivery, waiting.delivery)
            if not waiting.seconds:
                behind.append(one)
            elif self._out.lose([one]):
                pause = Return(one.claim.token, [one.id], micros(waiting.seconds), False, waiting.holds_key)
                self.reader.replica.post([pause])
        self._release(behind)
        self.wake()

    # -- the rest

    async def seek(self, to: Position) -> None:
        """See `Source.seek`. It moves all processes of the group."""
        await self.reader.seek(to)

    async def reopen(self) -> None:
        await self.reader.scanner.look()

    async def stop(self) -> None:
        self._stopped = True
        self.reader.stop()
        self._isolation.stop()
        self._retries.update([row.id for row in self._out.rows.values()])
        self._put_back()
        self._changed.set()

    async def flush(self, deadline: float) -> None:
        self.reader.replica.check_open()

    async def close(self) -> None:
        if self._closed:
            return
        self._closed = True
        await self.stop()
        self._isolation.close()
        self._host.shared_sources.remove(self)
        self._release(list(self._out.rows.values()))
        await self._leases.renewer.close()
        try:
            await self.presence.close()
        finally:
            await self.reader.close()

    def health(self) -> Health:
        reader = self.reader
        burying = self._burying.text if self._loop.time() < self._buried_until else ""
        if self._closed:
            return Health(False, "closed")
        if (error := reader.scanner.error) is not None:
            return Health.of_error(error)
        if problem := reader.replica.problem or reader.scanner.survey.problem or burying:
            return Health(False, problem, "blocked")
        if (renewing := self._leases.renewer.trouble).text:
            return Health(False, renewing.text, renewing.state)
        if limit := reader.limit_reached:
            machine = reader.replica.machine
            text = f"the group has reached its limit {limit}={getattr(machine.backlog.limits, limit):,}"
            return Health(machine.ready or bool(self._out.rows), text, "limited")
        return Health(True, "paused", "paused") if reader.replica.paused else Health(True)

    async def due_messages(self) -> Collection[Hashable]:
        """See `Source.due_messages`."""
        if self._isolation.waiting or self._isolation.current is not None:
            return ()
        return await self.reader.due_messages()

    def gauges(self) -> Mapping[str, float]:
        scanner = self.reader.scanner
        machine = self.reader.replica.machine
        parked = list(machine.backlog.parked.values())
        return {
            "lag": machine.backlog.waiting + sum(one.count for one in parked) + scanner.unscanned + machine.leased,
            "open": len(self._out.rows),
            "partitions": len(scanner.survey.bounds),
            "leased": machine.leased,
            "keys": len(machine.backlog.keys),
            "parked_keys": len(parked),
            "gone": scanner.gone,
            "limit_reached": float(bool(self.reader.limit_reached)),
        }

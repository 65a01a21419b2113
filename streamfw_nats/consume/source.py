"""The source of one group.

Theory of operation
    `Puller` asks for messages, and `Claims` holds them until they are settled. `Lease` renews them meanwhile.
    A first delivery goes straight to the pump, and its success costs only its acknowledgement.

    Anything else leaves a note in the bucket: a retry, a release, and the beginning of a redelivery. So a redelivery
    finds its attempt and its pause there, or the evidence of a crash for `Crashes`. The server's own count of
    deliveries is never the attempt.

    With an order, only the member with the lock pulls, and retries wait in its process. Before it delivers anything,
    and after any gap, `Recovery` collects all unfinished messages.

    A full server refuses every write to the bucket. The source then does without all keys except the lock.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Collection, Hashable, Sequence
from contextlib import suppress
from itertools import takewhile
from typing import Final

from streamfw.broker import Delivery, Health, Settlement, Source, Subscription
from streamfw.brokerkit import (
    BrokerClosed,
    BrokerError,
    BrokerUnavailable,
    SettleError,
    Signal,
    Trouble,
    is_for,
    keep_leaving,
    supervisor_of,
    term_of,
)
from streamfw_nats.client import log
from streamfw_nats.errors import Full
from streamfw_nats.group import Group
from streamfw_nats.jetstream import ConsumerInfo
from streamfw_nats.names import NatsConsumer, is_unasked_letter
from streamfw_nats.topology import Topology

from .claims import Claims
from .crashes import LOOK, Crashes
from .delivery import NatsDelivery
from .lease import Lease
from .members import Members
from .pulls import Puller
from .recovery import Recovery

TICK: Final = 0.25  # seconds between two rounds of the chores, and two looks of a standby at the lock
_LONGEST_PULL: Final = 5.0  # seconds
_REOPENING: Final = 5.0  # seconds
_CLOSING: Final = 4.5  # seconds; the runtime waits for 5


class NatsSource(Source):
    """See `Source`. `on_close` is called with the source."""

    def __init__(
        self,
        topology: Topology,
        group: Group,
        consumer: ConsumerInfo,
        subscription: Subscription,
        on_close: Callable[[Source], None],
    ) -> None:
        self._group = group
        self._subscription = subscription
        self._on_close = on_close
        self._client = group.jetstream.client
        self._pump = subscription.pump
        self._ordered = subscription.ordered_by is not None
        self._joined = "" if subscription.source is None else group.durable
        members = Members(group, term_of(self._client.settings.lease), self._ordered)
        self._members = members
        claims = Claims(group, subscription, members.me.name)
        self._claims = claims
        self._puller = Puller(group, self._receive)
        self._recovery = Recovery(group, members, claims, self._puller, bool(self._joined) or not group.bucket)
        self._lease = Lease(
            topology, group, subscription, consumer, members, claims, self._cut_off, supervisor_of(self)
        )
        self._crashes = Crashes(subscription, claims, lambda: self._stopped)
        self._trouble = Trouble(log, f"keeping the notes of {subscription.name!r}")
        self._lock_trouble = Trouble(log, f"taking the lock of {subscription.name!r}")
        self._chore = Signal()
        self._chores = supervisor_of(self).child()
        self._looked_at = time.monotonic()
        self._skipped: list[NatsDelivery] = []  # requeued for other groups, or their dead letters
        self._pattern = ""  # the filters of a `NatsConsumer` that passes over dead letters
        self._is_plain = True  # no message in `Claims.ready` needs a look at its note
        self._has_backlog = False
        self._is_limited = False
        self._stands_by = False
        self._stopped = False
        self._closed = False
        self._fetch_ended: float | None = None  # None during a fetch
        self._discards_read = 0.0

    async def begin(self) -> None:
        """Join the group. Raises `BrokerError`."""
        if isinstance(source := self._subscription.source, NatsConsumer):
            stream = await self._group.jetstream.stream(source.stream)
            if stream is not None and stream.config.retention != "workqueue":  # there, passing over would delete
                self._pattern = " ".join([source.subject, *self._lease.consumer.config.filters])
        floor = self._lease.consumer.ack_floor.stream_seq
        await self._lease.begin()
        await self._members.look()
        # A process may have died between an acknowledgement and the deletion of its note.
        await self._group.delete([f"note.{one}" for one in await self._group.noted() if one <= floor])
        self._chores.repeat("keeping the notes", self._do_chores, retry=TICK, trouble=self._trouble)

    # -- fetching

    def _receive(self, delivery: NatsDelivery) -> None:
        if self._ordered:
            delivery.lane = delivery.key
            self._recovery.count(delivery)
        self._has_backlog = delivery.backlog > 0
        if delivery.may_ask and not self._is_wanted(delivery):
            self._skipped.append(delivery)
            delivery.finishing = True
        if delivery.unexplained or delivery.finishing:
            self._is_plain = False
        delivery.joined = self._joined
        self._claims.add(delivery)

    def _is_wanted(self, delivery: NatsDelivery) -> bool:
        if self._pattern and is_unasked_letter(self._pattern, delivery.name, delivery.headers):
            return False
        return is_for(delivery, self._group.durable)

    def _cut_off(self) -> None:
        self._recovery.was_cut = True
        self._puller.close()

    async def fetch(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """See `Source.fetch`."""
        self._client.check_open()
        self._fetch_ended = None
        try:
            while not self._stopped:
                if batch := await self._step(limit, max_bytes):
                    return batch
        except BrokerError:
            self._lease.doubt()
            if not self._stopped:
                raise
        finally:
            self._fetch_ended = time.monotonic()
        return ()

    async def _step(self, limit: int, max_bytes: int) -> Sequence[Delivery]:
        """Return messages, or do the one thing that is needed first."""
        puller = self._puller
        recovery = self._recovery
        if puller.failure is not None:
            recovery.was_cut = True
            puller.raise_failure()
        wire = await self._lease.wire()
        if self._stopped:
            return ()
        if not self._lease.may_pull or self._crashes.must_wait:
            await puller.changed.wait_for(LOOK)
        elif self._ordered and not self._members.has_lock:
            await self._take_turn()
        elif self._members.other_sweeps:
            await puller.changed.wait_for(TICK)
            await self._look_for_the_dead()
        elif recovery.was_cut or recovery.has_gap:
            await self._claims.store_changes()
            await recovery.run(wire)
        elif self._claims.ready:
            return await self._deliver(limit, max_bytes)
        elif puller.is_open:
            await puller.changed.wait_for(_LONGEST_PULL)
            await self._look_at_limit()
        elif not self._has_backlog and not self._ordered and self._pump.defer_if_busy(bool(self._members.others)):
            self._pump.give_back_unbegun()
            self._pump.on_idle = puller.changed.set
            await puller.changed.wait_for(TICK)
        else:
            config = self._lease.consumer.config
            puller.request(wire, config, limit, max_bytes, min(_LONGEST_PULL, config.lease / 4))
        return ()

    async def _take_turn(self) -> None:
        """The cancelled handlers of an earlier turn must have ended, which takes time in a thread."""
        is_busy = any(one.lost for one in self._pump.at_work())
        try:
            self._stands_by = is_busy or not await self._members.take_lock(self._lease.patience)
        except Full as error:
            self._stands_by = True
            self._lock_trouble.failed(str(error))  # as text, so that the state is "blocked" and not "away"
        else:
            self._lock_trouble.worked()
        self._recovery.has_gap = True
        if self._stands_by and not self._stopped:
            await self._puller.changed.wait_for(TICK)

    async def _look_at_limit(self) -> None:
        """A consumer that has reached ``max_ack_pending`` looks like an empty one."""
        self._is_limited = False
        if self._puller.is_empty and (most := self._lease.consumer.config.max_ack_pending) > 0:
            info = await self._group.info()
            self._is_limited = info.num_pending > 0 and info.num_ack_pending >= most

    async def _deliver(self, limit: int, max_bytes: int) -> Sequence[NatsDelivery]:
        claims = self._claims
        batch = _within(claims.ready[:limit], max_bytes)
        if self._is_plain:
            del claims.ready[: len(batch)]
            return batch
        if not await self._sort_out():
            return ()
        if batch[0].crashes:
            batch = await self._after_a_crash(batch)
        else:
            batch = list(takewhile(lambda one: not one.crashes, batch))
            await claims.note_holder([one for one in batch if not one.needs_note])
        self._lease.check()
        if any(one.lost for one in batch):
            self._crashes.isolator.end()
            return ()
        claims.take(batch)
        self._is_plain = not claims.ready
        for one in batch:
            self._pump.postpone(one, one.due - time.time())
        return batch

    async def _sort_out(self) -> bool:
        """Read notes, and remove the messages that must not be delivered. Return True if there was nothing to do."""
        claims = self._claims
        now = time.time()
        if self._skipped:
            skipped = [one for one in self._skipped if claims.holds(one)]
            count = len(self._skipped)
            await claims.acknowledge(await self._lease.wire(), skipped)
            claims.take(skipped)
            del self._skipped[:count]
        elif any(one.unexplained for one in claims.ready):
            await claims.explain()
        elif not self._ordered and (early := [one for one in claims.ready if one.due > now]):
            await self._give_back(early)
        else:
            return True
        return False

    async def _after_a_crash(self, batch: Sequence[NatsDelivery]) -> list[NatsDelivery]:
        if self._crashes.room > 0 or batch[0].crashes > 1:
            return await self._crashes.first_of(batch)
        if not self._ordered and self._members.others:  # one of them may be idle
            await self._give_back(self._claims.ready)
        while self._crashes.room <= 0 and not self._stopped:
            self._pump.on_idle = self._puller.changed.set
            await self._puller.changed.wait_for(LOOK)
        return []

    async def _give_back(self, deliveries: Sequence[NatsDelivery]) -> None:
        """Return messages that the pump never had. After an error, they are lost like those of a failed pull."""
        deliveries = [one for one in deliveries if not one.finishing]
        self._claims.take(deliveries)  # before any suspension, in which a fetch could begin
        try:
            await self._claims.give_back(await self._lease.wire(), deliveries)
        except BaseException:
            self._claims.lose([one for one in deliveries if self._claims.holds(one)], unbegun=True)
            self._recovery.was_cut = True
            raise

    async def reopen(self) -> None:
        """See `Source.reopen`. Deliveries survive a broken connection, for as long as their lease does.

        It keeps trying for a while, because the runtime's pauses grow quickly, and would outlast the outage.
        """
        end = time.monotonic() + _REOPENING
        while not self._stopped:
            try:
                await self._lease.wire()
                return
            except BrokerUnavailable:
                if time.monotonic() >= end:
                    raise
            await self._puller.changed.wait_for(2 * TICK)

    # -- settling

    async def settle(self, settlements: Sequence[Settlement]) -> Sequence[SettleError]:
        """See `Source.settle`."""
        self._client.check_open()
        if self._closed:
            raise BrokerClosed(f"the source of {self._subscription.name!r} was closed")
        try:
            self._lease.check()
            errors = await self._claims.settle(await self._lease.wire(), settlements)
        except BrokerError:
            self._lease.doubt()
            if self._ordered:  # a NAK may be lost, and no later message may overtake it
                self._recovery.has_gap = True
            raise
        if self._claims.has_changes:
            self._chore.set()
        return errors

    def note_attempt(self, delivery: Delivery) -> None:
        """See `Source.note_attempt`."""
        assert isinstance(delivery, NatsDelivery)
        delivery.due = time.time() + self._pump.pause_left(delivery)
        delivery.crashes = 0
        self._claims.note_later(delivery)
        self._chore.set()

    async def commit_finished(self) -> None:
        """See `Source.commit_finished`."""
        await self._claims.store_changes()

    # -- chores

    async def _do_chores(self) -> None:
        if not self._claims.has_changes:
            await self._chore.wait_for(TICK)
        await self._claims.store_changes()
        await self._give_back_leftovers()
        await self._drop_discarded()
        shortest_term = min(one.term for one in (self._members.me, *self._members.others))
        if time.monotonic() - self._looked_at > shortest_term / 4:
            await self._look_for_the_dead()
            self._looked_at = time.monotonic()

    async def _give_back_leftovers(self) -> None:
        """Messages that have arrived after their fetch would wait here for a busy pump, while others are idle."""
        is_unwanted = self._fetch_ended is not None and time.monotonic() - self._fetch_ended > TICK
        if is_unwanted and self._claims.ready and not self._ordered:
            await self._give_back(self._claims.ready)

    async def _drop_discarded(self) -> None:
        """Drop the messages that an operator has removed while they waited here."""
        if self._ordered and self._pump.held[0] and time.monotonic() - self._discards_read > TICK:
            self._discards_read = time.monotonic()
            entry = await self._group.marks("discarded")
            held = filter(None, map(self._claims.open.get, entry.value.sequences))
            if discarded := [one for one in held if one.timestamp <= entry.time]:
                self._claims.lose(discarded)
                self._lease.drop_lost()

    async def _look_for_the_dead(self) -> None:
        """The server is late to deliver the messages of a member whose lease was shorter than ``ack_wait``."""
        dead = await self._members.look()
        if not self._ordered and any(one.term < self._lease.consumer.config.lease - TICK for one in dead):
            self._recovery.has_gap = True
            self._puller.changed.set()

    # -- ending

    async def stop(self) -> None:
        """See `Source.stop`."""
        if not self._stopped:
            self._stopped = True
            self._lease.is_draining = True
            self._puller.changed.set()
            with suppress(BrokerError, TimeoutError):
                async with asyncio.timeout(_CLOSING / 2):
                    await self._puller.finish()
            self._puller.close()

    async def flush(self, deadline: float) -> None:
        """See `Source.flush`. Outcomes are stored when `settle` returns, but not the notes of waiting retries."""
        self._client.check_open()
        with suppress(BrokerError, TimeoutError):
            async with asyncio.timeout_at(deadline):
                await self._claims.store_changes()

    async def close(self) -> None:
        """See `Source.close`."""
        if self._closed:
            return
        self._closed = True
        has_left = False
        try:
            await self.stop()
            await self._crashes.isolator.close()
            await self._chores.close()
            async with asyncio.timeout(_CLOSING):
                await self._leave()
            has_left = True
        except (BrokerError, TimeoutError) as error:
            if self._claims.open:
                text = "%d messages of %r come again after their lease, because they cannot be released: %s"
                log.warning(text, len(self._claims.open), self._subscription.name, str(error) or "no answer")
        finally:
            await supervisor_of(self).close()
            await self._lease.close()
            self._on_close(self)
            # Without an order, only the death of a member lets others look for its messages.
            if not has_left and (self._ordered or not self._claims.open):
                keep_leaving(self._client.tasks, self._members.leave, self._members.me.term)

    async def _leave(self) -> None:
        claims = self._claims
        wire = await self._lease.wire()
        self._lease.check()
        await claims.acknowledge(wire, [one for one in claims.open.values() if one.finishing])
        await claims.give_back(wire, [one for one in claims.open.values() if not one.overdue])
        await self._lease.close()
        await self._members.leave()
        await claims.store_changes()

    # -- observing

    def health(self) -> Health:
        """See `Source.health`."""
        if self._closed:
            return Health(False, "the source was closed")
        for trouble in (self._lock_trouble, self._lease.trouble, self._trouble):
            if (text := trouble.text) is not None:
                return Health(False, text, trouble.state)
        if self._stands_by:
            return Health(True, "standing by: another process handles this ordered subscription", "standby")
        if self._is_limited:
            most = self._lease.consumer.config.max_ack_pending
            text = f"{self._group} has reached max_ack_pending={most}, which counts waiting retries too: set it to -1"
            return Health(bool(self._claims.open), text, "limited")
        return Health(True)

    async def due_messages(self) -> Collection[Hashable]:
        """See `Source.due_messages`. The mark changes with each delivery to any process."""
        if self._stands_by or self._is_limited or self._crashes.must_wait:
            return ()
        info = await self._group.info()
        return [info.delivered.consumer_seq] if info.num_pending or self._claims.ready else ()


def _within(deliveries: list[NatsDelivery], max_bytes: int) -> list[NatsDelivery]:
    """Return the first deliveries whose bodies fit, and at least one."""
    size = 0
    for count, delivery in enumerate(deliveries):
        size += len(delivery.body)
        if size > max_bytes:
            return deliveries[: max(1, count)]
    return deliveries

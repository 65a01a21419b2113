"""`Reader`: claims and settlements of one group on one log, for any number of concurrent callers."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection, Hashable, Iterable, Mapping, Sequence
from datetime import datetime
from functools import cached_property, partial
from typing import Self, TypeAlias, cast

from streamfw.broker import Position, QueueStatus
from streamfw.brokerkit.leases import rows
from streamfw.contracts.logs import OFFSET_BITS, ReadableLog, SharedDelivery, Unreadable, is_for, only_for
from streamfw.contracts.store.journals import Journal, JournalStore
from streamfw.contracts.supervisor import Supervisor

from .handover import recover, take_over
from .inspection import status_of
from .machine import Grant, Standing
from .replica import Receiver, Replica
from .requests import Claim, Extend, Finish, Held, Request, Return, Seek
from .returned import Returned
from .scanner import REST, Scanner

Receipt: TypeAlias = tuple[int, int]
"""See `SharedDelivery.receipt`."""
Mover: TypeAlias = Callable[[Sequence[SharedDelivery]], Awaitable[object]]


def micros(seconds: float) -> int:
    """Convert to the journal's unit. It rounds down, so that pauses end on time under a virtual clock."""
    return max(0, int(seconds * 1e6) - 2)


def by_claim(receipts: Iterable[Receipt]) -> dict[int, list[int]]:
    """Group addresses by their claims."""
    found: dict[int, list[int]] = {}
    for claim, address in receipts:
        found.setdefault(claim, []).append(address)
    return found


def position_mistake(to: object) -> str:
    """Return why something is not a `Position`, or an empty string."""
    if isinstance(to, datetime):
        return "" if to.tzinfo else "a time without a time zone means another moment on each machine"
    offsets = isinstance(to, Mapping) and all(type(n) is int and n >= 0 for pair in to.items() for n in pair)
    valid = offsets or to in ("earliest", "latest")
    return "" if valid else "'earliest', 'latest', a datetime or offsets by partition are needed"


class Reader:
    """Created by `open`. Changes are durable when a method returns, and concurrent calls share one statement.

    Methods raise `BrokerError`, which is `Removed` if the log or the group was deleted. After a transient one, they
    can be called again. Times are seconds.
    """

    def __init__(self, log: ReadableLog, journal: Journal, group: str) -> None:
        self.log = log
        self.group = group
        what = f"group {group!r} of {log.name!r}"
        self.replica = Replica(journal, what)
        self.replica.on_reset.append(log.forget)
        if log.outlives_store:
            self.replica.on_loss = partial(recover, log, self.replica)
        log.cache_for(lambda: self.replica.machine.unfinished())
        log.check_terms(lambda: self.replica.machine.backlog.current_terms())
        self.scanner = Scanner(log, self.replica, what)
        self._label = only_for(log.name, group)
        self._loop = asyncio.get_running_loop()
        self._stopped = False

    @classmethod
    async def open(cls, log: ReadableLog, store: JournalStore, group: str, owner: Supervisor | None = None) -> Self:
        """Join a group, which is created if necessary. The reader closes the log, also if this fails."""
        try:
            journal = await store.open_journal(log.identity, group)
        except BaseException:
            await log.close()
            raise
        return await cls.join(log, journal, group, store, owner)

    @classmethod
    async def join(
        cls,
        log: ReadableLog,
        journal: Journal,
        group: str,
        store: JournalStore | None = None,
        owner: Supervisor | None = None,
    ) -> Self:
        """Like `open`, for the group of this journal. Without a `store`, the group has no other positions."""
        reader = None
        tasks = Supervisor(owner)
        try:
            reader = cls(log, journal, group)
            reader.replica.start(tasks)
            if store is not None:
                await take_over(log, reader.replica, store, group)
            reader.scanner.start(tasks)
            await reader.scanner.look()
        except BaseException:
            await (reader or log).close()
            raise
        return reader

    async def receive(
        self,
        limit: int,
        lease: float,
        *,
        wait: float = 0.0,
        run: int = 0,
        greedy: bool = False,
        returned: bool = False,
        claim: int | None = None,
        follows: Sequence[Held] = (),
        attempts: int | None = None,
        move: Mover | None = None,
        max_bytes: int = 64 * 1024 * 1024,
    ) -> list[SharedDelivery]:
        """Claim up to `limit` messages for `lease`, and wait at most `wait` for one. Without a wait, the result is
        empty only after a new look at the log. A cancelled call releases what it has claimed.

        - `run`: if not 0, keys are ordered, and each gives at most so many messages. `greedy`: one key after another.
        - `returned`: also take messages that have come back while later ones of their key are leased.
        - `claim`: a number from 1 to 2**63 - 1. While its lease lasts, a repeat gets the same messages.
        - `follows`: take only further messages of these keys, which the caller holds.
        - `attempts`: messages that were claimed so often are passed to `move` instead, if there is one, and finished.
          If `move` raises, they stay leased and hold their keys, and the error is raised.
        """
        deadline = self._loop.time() + wait
        while not self._stopped:
            reserved = min(limit, len(self._returned.addresses())) if returned else 0
            request = Claim(claim or rows.new_token(), limit - reserved, micros(lease), run, greedy, list(follows))
            receiver = Receiver(request, claim is not None or bool(follows))
            grant = None
            receiver.sent = self._loop.time()
            try:
                grant = await self._granted(receiver, 0.0 if reserved else deadline)
                if returned:
                    grant = await self._returned.add_to(grant, request, limit)
                    if grant is None and (reserved or self._loop.time() < deadline):  # another receiver was faster
                        continue
                if grant is None:
                    break
                found = await self._read(grant, rows.Claim(request.claim, receiver.sent + lease), max_bytes)
            except BaseException:
                receiver.granted.cancel()
                self.replica.leave(receiver)
                if not receiver.granted.cancelled() and not receiver.granted.exception():
                    self.replica.post([Return(request.claim, grant.addresses if returned and grant else None)])
                raise
            if attempts is not None and grant.tried:
                found = await self._without_exhausted(found, attempts, move)
            if found:
                return found
        return []

    @cached_property
    def _returned(self) -> Returned:
        return Returned(self.replica)

    async def _granted(self, receiver: Receiver, deadline: float) -> Grant | None:
        replica = self.replica
        scanner = self.scanner
        if receiver.claim.follows:
            replica.enter(receiver)
            replica.hurry(receiver)
            return await receiver.granted
        waits = deadline > self._loop.time()
        # A caller with a deadline expects all that was published before its call, and not only the indexed part.
        few = replica.machine.backlog.waiting < receiver.claim.limit
        if looked := deadline < math.inf and (few if replica.promising else not waits):
            await self._look_for_work()
        while not self._stopped:
            replica.enter(receiver)
            scanner.used()
            timer = self._loop.call_at(deadline, replica.hurry, receiver) if waits and deadline < math.inf else None
            if not waits:
                replica.hurry(receiver)
            try:
                grant = await receiver.granted
            finally:
                if timer is not None:
                    timer.cancel()
            if grant or waits or looked:
                return grant
            receiver.granted = self._loop.create_future()
            looked = True
            await self._look_for_work()
        return None

    async def _look_for_work(self) -> None:
        """Scan until there is something to claim. The bound is for a flood that is as fast as the scan."""
        for _ in range(100):
            await self.scanner.look()
            if self.replica.promising or self.replica.machine.backlog.full or not self.scanner.unscanned:
                return

    async def _read(self, grant: Grant, claim: rows.Claim, max_bytes: int) -> list[SharedDelivery]:
        machine = self.replica.machine
        addresses = grant.addresses
        seeks = machine.seeks
        records: Sequence[SharedDelivery | None] = ()
        while addresses and not records:
            try:
                records = await self.log.read(addresses, claim, max_bytes)
            except Unreadable as error:
                addresses = self._postpone_partition(claim.token, addresses, error.partition)
        if self.replica.machine.seeks != seeks:
            self.replica.post([Return(claim.token)])
            return []
        if len(records) < len(addresses):
            self.replica.post([Return(claim.token, addresses[len(records) :])])
        found = [one for one in records if one is not None and (not one.may_ask or is_for(one, self.group))]
        if len(found) < len(records):
            self._finish_skipped(claim.token, addresses[: len(records)], found)
            self.scanner.lost(sum(one is None for one in records))
        self._add_history(found, grant)
        return found

    def _postpone_partition(self, claim: int, addresses: list[int], partition: int) -> list[int]:
        """Give the messages of an unreadable partition back with a pause, and return the other addresses."""
        stuck = [address for address in addresses if address >> OFFSET_BITS == partition]
        self.replica.post([Return(claim, stuck, micros(REST))])
        return [address for address in addresses if address >> OFFSET_BITS != partition]

    def _finish_skipped(self, claim: int, addresses: list[int], found: Sequence[SharedDelivery]) -> None:
        """Finish the messages that the log has dropped, or that are meant for another group."""
        kept = {delivery.id for delivery in found}
        self.replica.post([Finish(claim, [address for address in addresses if address not in kept])])

    def _add_history(self, found: Sequence[SharedDelivery], grant: Grant) -> None:
        """Tell each delivery its reader, its earlier attempts and the time of its first claim."""
        label = self._label
        at = grant.at / 1e6
        tried = grant.tried
        for one in found:
            one.reader = label
            one.first_claimed = at
            if tried and one.id in tried:
                one.attempt, one.recovered, first = tried[one.id]
                one.first_claimed = first / 1e6

    async def _without_exhausted(
        self, found: list[SharedDelivery], attempts: int, move: Mover | None
    ) -> list[SharedDelivery]:
        rest = [one for one in found if one.attempt <= attempts]
        if exhausted := [one for one in found if one.attempt > attempts]:
            try:
                if move is not None:
                    await move(exhausted)
                await self.finish([one.receipt for one in exhausted])
            except BaseException:
                self.release([one.receipt for one in rest])
                raise
        return rest

    async def finish(self, receipts: Sequence[Receipt], *, late: bool = True) -> set[Receipt]:
        """End messages. Return the receipts that had expired; without `late`, their messages stay. A message that is
        already finished is no error."""
        claims = by_claim(receipts)
        results = await self.replica.submit([Finish(claim, some, late) for claim, some in claims.items()])
        expired = zip(claims, cast("list[list[int]]", results), strict=True)
        return {(claim, address) for claim, some in expired for address in some}

    async def extend(self, changes: Sequence[tuple[Receipt, float]], *, late: bool = False) -> list[Standing]:
        """Let the lease of each message end so long from now. With 0 it is available at once, and its attempt counts.
        Return the standing of each before. An expired one is changed only with `late`."""
        requests: list[Request] = [Extend(*receipt, micros(seconds), late) for receipt, seconds in changes]
        return cast("list[Standing]", await self.replica.submit(requests))

    def release(self, receipts: Iterable[Receipt]) -> None:
        """Give messages back without counting their attempts. This is written before all later calls."""
        if claims := by_claim(receipts):
            self.replica.post([Return(claim, some) for claim, some in claims.items()])

    async def seek(self, to: Position) -> None:
        """Move the whole group, and forget its claims and attempts there. Raises `ValueError` for a wrong position."""
        if mistake := position_mistake(to):
            raise ValueError(f"seek to {to!r}: {mistake}")
        await self.replica.submit([Seek(await self.log.locate(to))])
        self.scanner.grown()

    async def status(self) -> QueueStatus:
        """Return the current counts of the group."""
        await self.replica.submit([])
        return await status_of(self.log, self.replica, self.group)

    async def due_messages(self) -> Collection[Hashable]:
        """See `Source.due_messages`: the next indexed message, an ended lease, and records that nobody has indexed.
        It asks the log itself, because the scanner or the exchange with the journal may be what hangs."""
        before = self.replica.machine
        survey = await self.log.survey(dict(before.backlog.scanned), before.epoch, 0)
        replica = self.replica
        machine = replica.machine
        backlog = replica.machine.backlog
        if survey.paused or survey.problem or self.limit_reached:
            return ()
        if machine.ready:
            key = backlog.ring[0]
            return [("indexed", tuple(key.waiting[:1]), machine.leased)]
        marks: list[Hashable] = []
        if (until := machine.next_due()) is not None and replica.time_of(until) <= self._loop.time():
            marks.append(("lease", until))
        for start, end in survey.bounds:
            if (first := max(start, backlog.position(end >> OFFSET_BITS))) < end:
                marks.append(("log", first))
        return marks

    @property
    def has_work(self) -> bool:
        """True if it exchanges or scans, or if a message can be claimed."""
        return self.replica.busy or self.scanner.busy or self.replica.promising

    @property
    def limit_reached(self) -> str:
        """The name of a field of `Limits` that holds back claims or scans now, or an empty string."""
        machine = self.replica.machine
        backlog = machine.backlog
        limits = machine.backlog.limits
        if machine.leased >= limits.leased:
            return "leased"
        if machine.leased >= limits.leased_per_key and backlog.waiting and not backlog.ring:
            return "leased_per_key"
        return "" if not backlog.full else "keys" if len(backlog.keys) >= limits.keys else "waiting"

    def stop(self) -> None:
        """End all waiting and later receives."""
        self._stopped = True
        self.interrupt()

    def interrupt(self) -> None:
        """End the waiting receives."""
        for receiver in list(self.replica.receivers):
            self.replica.leave(receiver)

    async def close(self) -> None:
        """Stop, and free everything. Claimed messages stay leased."""
        self.stop()
        try:
            await self.scanner.close()
            await self.replica.close()
        finally:
            await self.log.close()

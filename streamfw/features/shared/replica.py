"""One process's copy of a group's state, and its exchange with the journal.

Theory of operation
    One task writes all waiting requests as one row, and applies the rows that come back. A waiting receiver adds its
    claim to any row, and causes a row of its own only if the state promises a message. So an idle process only reads.

    A row may be stored although its answer is lost. Requests name their claim, so a repeat does no harm, and the claims
    of such a row are returned with the next one.

If the copies of the processes ever differ, they load the state again, and health fails for a minute.
"""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
from collections.abc import Awaitable, Callable
from itertools import islice
from typing import Final

import msgspec

from streamfw.brokerkit.signal import Signal
from streamfw.contracts.logs import Scan
from streamfw.contracts.store.journals import Journal, Tail
from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import BrokerClosed, BrokerError, BrokerRefused, BrokerUnavailable
from streamfw.util.cancellation import ended

from . import snapshots
from .machine import Grant, Machine, Result
from .requests import Claim, Extend, Refill, Request, Return, Row, Seek, decode_row, encode_row, validate

log = logging.getLogger("streamfw.shared")

SNAPSHOT_AFTER = 1 << 20  # bytes of the journal, unless the state is larger
_ROW: Final = 200  # bytes that a row counts beside its data
_CLAIMS: Final = 64  # per row
_SLICE: Final = 100  # rows that are loaded in one turn of the loop
_DIGESTS: Final = 1024  # rows for which the digest is remembered
_UNWELL: Final = 60.0  # seconds of failing health after replicas have disagreed


def _describes_log(request: Request) -> bool:
    return isinstance(request, Scan | Refill) or (isinstance(request, Seek) and bool(request.epoch))


class _Call(msgspec.Struct):
    """Requests for the next row. Posted ones have no `answer`, because no caller waits for them."""

    requests: list[Request]
    answer: asyncio.Future[list[Result]] | None = None


class Receiver:
    """A caller that waits for messages. `sent` is the loop's time before its claim was written."""

    __slots__ = ("claim", "granted", "impatient", "repeats", "sent", "under_way")

    def __init__(self, claim: Claim, repeats: bool) -> None:
        self.claim = claim
        self.repeats = repeats
        self.granted: asyncio.Future[Grant | None] = asyncio.get_running_loop().create_future()
        self.impatient = False
        self.under_way = False
        self.sent = 0.0


class Replica:
    """`on_change` is called after each exchange, and `on_reset` after a seek or a reload. `on_loss` gets the former
    state if the store has lost rows, and may `write` before any claim does."""

    def __init__(self, journal: Journal, what: str) -> None:
        self.journal = journal
        self.what = what
        self.machine = Machine()
        self.writer = secrets.randbits(32) | 1
        self.seen = 0
        self._stamp = 0
        self._weight = 0
        self.receivers: dict[Receiver, None] = {}
        self.paused = False
        self.busy = False
        self.on_change: list[Callable[[], None]] = []
        self.on_reset: list[Callable[[], None]] = []
        self.on_loss: Callable[[Machine], Awaitable[None]] | None = None
        self._written: tuple[int, int] | None = None  # the last row that is known to be durable, and its time
        self._loop = asyncio.get_running_loop()
        self._calls: list[_Call] = []
        self._digests: dict[int, int] = {}
        self._signal = Signal()
        self._clock = (0.0, 0)  # the same moment for the loop and for the machine
        self._disagreed = -math.inf
        self._stale = False
        self._loaded = False
        self._closed = False
        self._was_ready = False
        self._task: asyncio.Task[None] | None = None

    def start(self, tasks: Supervisor) -> None:
        """Begin to serve requests."""
        self.journal.watch(self._notified)
        self._task = tasks.repeat(f"keeping the journal of {self.what}", self._step)

    def _notified(self) -> None:
        self._stale = True
        if self.receivers:
            self._signal.set()

    def time_of(self, moment: int) -> float:
        """Convert a time of the machine to the loop's clock."""
        return self._clock[0] + (moment - self._clock[1]) / 1e6

    @property
    def promising(self) -> bool:
        """True if a claim would probably get a message."""
        return not self.paused and (self.machine.ready or self._until_due() <= 0)

    def _until_due(self) -> float:
        due = self.machine.next_due()
        return math.inf if due is None else self.time_of(due) - self._loop.time()

    @property
    def problem(self) -> str:
        """A reason to fail health, or an empty string."""
        return "replicas of its state disagreed" if self._loop.time() < self._disagreed + _UNWELL else ""

    # -- callers

    def check_open(self) -> None:
        """Raise `BrokerClosed` after `close`."""
        if self._closed:
            raise BrokerClosed(f"{self.what}: its reader was closed")

    async def submit(self, requests: list[Request]) -> list[Result]:
        """Return the results when the requests are durable. Without requests, only catch up with the journal."""
        self.check_open()
        validate(requests)
        answer: asyncio.Future[list[Result]] = self._loop.create_future()
        self._calls.append(_Call(requests, answer))
        self._signal.set()
        return await answer

    def post(self, requests: list[Request]) -> None:
        """Write requests before all later ones, and repeat that until it works."""
        validate(requests)
        self._calls.append(_Call(requests))
        self._signal.set()

    def enter(self, receiver: Receiver) -> None:
        """Let a receiver wait for its grant."""
        self.check_open()
        validate([receiver.claim])
        self.receivers[receiver] = None
        self._signal.set()

    def leave(self, receiver: Receiver) -> None:
        """End the wait of a receiver, after its claim if that is being written."""
        receiver.impatient = True
        if not receiver.under_way:
            self._grant(receiver, None)

    def hurry(self, receiver: Receiver) -> None:
        """Like `leave`, after one more claim if that is promising."""
        receiver.impatient = True
        if not (self.promising or receiver.repeats):
            self.leave(receiver)

    def _grant(self, receiver: Receiver, grant: Grant | None) -> None:
        self.receivers.pop(receiver, None)
        if not receiver.granted.done():
            receiver.granted.set_result(grant)
        elif grant is not None:
            self.post([Return(receiver.claim.claim)])

    def fail_receivers(self, error: Exception) -> None:
        """Raise an error in all waiting receivers."""
        receivers = self.receivers
        self.receivers = {}
        for receiver in receivers:
            if not receiver.granted.done():
                receiver.granted.set_exception(error)

    def pause(self, paused: bool) -> None:
        """Stop or resume claims."""
        if paused != self.paused:
            self.paused = paused
            self._signal.set()

    # -- the journal

    async def _step(self) -> None:
        if self._is_worth_claiming():
            receivers = list(islice(self.receivers, _CLAIMS))
        else:
            receivers = [] if self.paused else [receiver for receiver in self.receivers if receiver.repeats]
            self._dismiss_impatient(but=receivers)

        if self._calls or receivers or (self._stale and self.receivers):
            self.busy = True
            try:
                worked = await self._serve(receivers)
            finally:
                self.busy = False
            for callback in self.on_change:
                callback()
            # Callers that were just answered may add to the next row.
            await asyncio.sleep(0 if worked else 0.1)
        elif self.receivers and not self.paused and (seconds := self._until_due()) < math.inf:
            await self._signal.wait_for(seconds)
        else:
            await self._signal.wait()

    def _is_worth_claiming(self) -> bool:
        """Return whether claims would probably get messages, or can join a row that is written anyway."""
        if self.paused:
            return False
        return self.promising or any(call.requests for call in self._calls)

    def _dismiss_impatient(self, but: list[Receiver]) -> None:
        for receiver in list(self.receivers):
            if receiver.impatient and receiver not in but:
                self._grant(receiver, None)

    async def _serve(self, receivers: list[Receiver]) -> bool:
        """Write the waiting calls and these receivers' claims as one row. Return whether that has worked."""
        calls = self._calls[:]
        self._stale = False
        requests = [request for call in calls for request in call.requests]
        for receiver in receivers:
            receiver.under_way = True
            receiver.repeats = False
            receiver.sent = self._loop.time()
            requests.append(receiver.claim)
        try:
            results = iter(await self.write(requests))
        except Exception as error:  # any error belongs to the callers
            self._fail(calls, receivers, error)
            return False

        del self._calls[: len(calls)]
        for call in calls:
            mine = list(islice(results, len(call.requests)))
            if call.answer is not None and not call.answer.done():
                call.answer.set_result(mine)
        for receiver, grant in zip(receivers, results, strict=True):
            receiver.under_way = False
            if isinstance(grant, Grant) and grant.addresses:
                self._grant(receiver, grant)
            elif receiver.impatient:
                self._grant(receiver, None)
        if requests:
            await self._after_writing(requests)
        return True

    def _fail(self, calls: list[_Call], receivers: list[Receiver], error: Exception) -> None:
        """Raise the error of a row in its callers. After a transient one, the next row repeats the posted requests,
        and returns the claims, which may have been stored."""
        self._calls[: len(calls)] = [call for call in calls if call.answer is None]
        if receivers and len(self._calls) < 1000:  # bounded in a long outage; other claims expire
            self.post([Return(receiver.claim.claim) for receiver in receivers])
        is_transient = isinstance(error, BrokerError) and error.transient
        if not is_transient:
            self._calls = [call for call in self._calls if call.answer is not None]

        for call in calls:
            if call.answer is not None and not call.answer.done():
                call.answer.set_exception(error)
        self.fail_receivers(error)

    async def _after_writing(self, requests: list[Request]) -> None:
        if (self.machine.ready and not self._was_ready) or any(type(one) in (Return, Extend) for one in requests):
            self.journal.notify()
            self._stale = False
        if not self._weight and self._loaded:  # this row has crossed the threshold
            try:
                await self.journal.save(self.seen, self._stamp, snapshots.dump(self.machine))
            except BrokerError as error:
                log.warning("%s: a snapshot was not stored, and the next one replaces it: %s", self.what, error)

    async def write(self, requests: list[Request]) -> list[Result]:
        """Append one row. After `start`, only its task may call this."""
        for _ in range(5):
            if not self._loaded:
                await self._reload()
                # A store that has lost rows may also have lost the records that were scanned.
                requests = [Refill(0, 0, {}) if _describes_log(one) else one for one in requests]
            row = encode_row(Row(self.writer, self.seen, self.machine.digest, requests)) if requests else None
            tail = await self.journal.exchange(self.seen, self._stamp, row)
            self._loaded = False
            if tail is None:
                continue
            seeks = self.machine.seeks
            results, self._loaded = self._apply(tail)
            if not self._loaded:
                if not self.problem:
                    log.error("%s: replicas disagree before row %d, so this one is loaded again", self.what, self.seen)
                self._disagreed = self._loop.time()
                raise BrokerUnavailable(f"{self.what}: {self.problem}")
            if requests:
                self._written = self.seen, self._stamp
            if self.machine.seeks != seeks:
                self._reset()
            return results if requests else []
        raise BrokerUnavailable(f"{self.what}: this process cannot keep up with the journal")

    async def _reload(self) -> None:
        """Load, and notice a restore. Only a row before the oldest snapshot may be gone otherwise."""
        before = self.machine
        written = self._written
        lost = (
            written is not None
            and await self.journal.exchange(*written, None) is None
            and any(seen <= written[0] for seen, _, _ in await self.journal.snapshots())
        )
        await self.load()
        self._reset()
        if lost:
            self._written = None
            log.warning("%s: the store has lost rows, as after a restore: finished messages may come again", self.what)
            if self.on_loss is not None:
                await self.on_loss(before)

    def _reset(self) -> None:
        for callback in self.on_reset:
            callback()

    def _apply(self, tail: Tail) -> tuple[list[Result], bool]:
        """Return the results of the last row, and False if a writer had another state than this replica."""
        machine = self.machine
        digests = self._digests
        agreed = True
        received = self._loop.time()
        results: list[Result] = []
        for at, data in zip(tail.times, tail.rows, strict=True):
            self._was_ready = machine.ready
            try:
                results = machine.apply(at, row := decode_row(data))
            except (ValueError, LookupError, OverflowError) as error:  # the last two: it contradicts the state
                raise self._damaged(f"row {self.seen + 1}", error) from error
            agreed = agreed and digests.get(row.seen, row.digest) == row.digest
            self.seen = self.seen + 1
            self._stamp = at
            digests[self.seen] = machine.digest
            digests.pop(self.seen - _DIGESTS, None)
            self._weight += len(data) + _ROW
            if self._weight > SNAPSHOT_AFTER:
                size = 16 * (machine.backlog.waiting + machine.leased) + 64 * len(machine.backlog.keys)
                self._weight *= self._weight <= size
        self._clock = (received, machine.now + max(0, tail.now - machine.wall))
        return results, agreed

    async def load(self) -> None:
        """Read the newest intact snapshot and the rows after it."""
        for _ in range(5):
            damage = None
            for seen, stamp, data in await self.journal.snapshots():
                try:
                    machine = snapshots.load(data) if data else Machine()
                except ValueError as error:
                    damage = error
                    log.warning("%s: the snapshot at row %d is damaged: %s", self.what, seen, error)
                    continue
                if (tail := await self.journal.exchange(seen, stamp, None)) is None:
                    break
                self.machine = machine
                self.seen = seen
                self._stamp = stamp
                self._weight = 0
                self._digests = {seen: machine.digest}
                for first in range(0, len(tail.rows) + 1, _SLICE):
                    await asyncio.sleep(0)  # a long journal must not block the other subscribers
                    self._apply(Tail(tail.times[first : first + _SLICE], tail.rows[first : first + _SLICE], tail.now))
                self._loaded = True
                return
            else:
                raise self._damaged("each snapshot", damage)
        raise BrokerUnavailable(f"{self.what}: this process cannot keep up with the journal")

    def _damaged(self, part: str, error: Exception | None) -> BrokerRefused:
        return BrokerRefused(
            f"{self.what}: {part} of its journal is damaged ({error}): restore the database, or read the log again "
            "under another group name"
        )

    async def close(self) -> None:
        """Try once to write what waits, and stop."""
        try:
            for receiver in list(self.receivers):
                self.leave(receiver)
            async with asyncio.timeout(4.0):
                while self._task is not None and (self._calls or self.busy):
                    await self.submit([])
        except (BrokerError, TimeoutError) as error:
            log.debug("%s: claims are left to expire: %s", self.what, error)
        finally:
            self._closed = True
            self.journal.close()
            closed = BrokerClosed(f"{self.what}: its reader was closed")
            self.fail_receivers(closed)
            for call in self._calls:
                if call.answer is not None and not call.answer.done():
                    call.answer.set_exception(closed)
            await ended([self._task] if self._task else [])

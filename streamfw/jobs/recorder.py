"""The records of one subscriber: reads them before its handler, and notes how its messages end.

Theory of operation
    One read serves the workers that wait and the next ready messages, for `Records.read_ahead` seconds. A cancellation
    returns only after that time, so no handler begins after it.

    A message whose job has ended gets the same outcome again, without its handler. A dead letter carries the next
    *round* in a header, which tells a requeued message from a repeated delivery.

A firing, a request, a forwarded message, and a message from a program without `Jobs` get their record only here. In an
own table, a job that has failed for the last time runs once more if its process is killed before the row is marked as
dead.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, Final

from msgspec import Struct
from msgspec.structs import replace

from streamfw.broker import Delivery, Routed, Settlement
from streamfw.brokerkit.combining import Combined
from streamfw.brokerkit.own_tables.options import QueueTable
from streamfw.codec import JsonCodec
from streamfw.component import Component, UsingSubscriber
from streamfw.contracts.slot import SLOT, Slot
from streamfw.contracts.store.jobs import OPEN, Record
from streamfw.errors import ArgumentError, BrokerError, Unsupported
from streamfw.message import JOB, REPLY_TO, Message, MessageBatch
from streamfw.outcome import (
    ACK,
    SETTLED,
    DeadLetter,
    Drop,
    NotBegun,
    NotYet,
    Outcome,
    Release,
    Retry,
    with_details,
)
from streamfw.outcome.asking import keeps_writes, messages_of
from streamfw.outcome.reading import MAY_SUCCEED, Uncalled, is_value
from streamfw.unit_of_work import add_step
from streamfw.util.printable import one_line
from streamfw.vocabulary.dropped_outcomes import stores_result
from streamfw.vocabulary.middleware import Call, Next

from . import history
from .keeper import Attempt, Keeper
from .keys import key_of, run_key
from .kinds import GONE, LETTER, NOT_STORED, JobRecord, Report
from .progress import PROGRESS, Progress

logger = logging.getLogger("streamfw")
ROUND: Final = "streamfw-job-round"
MOST_BYTES: Final = 1024 * 1024  # of a result
_AHEAD: Final = 500  # ready messages of one read, at most
_TURN: Final = 5.0  # seconds for which a copy waits for the outcome of a message that was handled
_JSON: Final = JsonCodec()
_FOREIGN: Final = (
    "%s: message %s is handled without a record, because its id is that of a job of %r in group %r: give each job its "
    "own id, and let only one group of a name have Jobs"
)
_NO_RESULT: Final = "%s: firing %s has the result None: %s"
_SENT: Final = "%s: job %s is done, and its result was passed on, but %s"
_REUSED: Final = "%s: message %s is not handled, because a job with its id was %s before: give each job its own id"


class Cancelled(Drop):
    """The job was cancelled."""


class _Read(Struct, gc=False):
    """A read of one id, valid `until` a monotonic time. `record`: the job or set with this id. `report`: that of its
    handler, if a history is kept."""

    until: float
    record: Record | None = None
    report: Report | None = None


_UNREAD: Final = _Read(until=0.0)


class _Lookup(Struct, gc=False):
    """One read for each job of a call. `busy`: the keys that must wait for a copy. `began`: a monotonic time."""

    reads: Sequence[_Read]
    busy: Collection[str]
    began: float


def job_name(name: str, source: object, names: Collection[str]) -> str:
    """Return the name under which a subscriber's jobs are published. Another name may lead to its source."""
    if name not in names and isinstance(source, Routed):
        with suppress(ValueError, Unsupported):  # the broker reports wrong bindings
            return next((one for one in sorted(names) if source.route(one) is not None), name)
    return name


class JobRecorder:
    """Implements `Recorder`. `eager`: a success is stored before its handler's call returns,
    because an inbox marks the message then. `publishes`: the subscriber publishes the results of its handler."""

    ready: Iterable[Delivery] = ()

    def __init__(self, keeper: Keeper, using: UsingSubscriber, eager: bool, publishes: bool = False) -> None:
        self._publishes = publishes
        self._keeper = keeper
        self._where = using.where
        self._eager = eager
        self._components = [one for one in using.middleware if isinstance(one, Component)]
        subscription = using.subscription
        self._name = job_name(subscription.name, subscription.source, keeper.sender.names)
        self._group = one_line(subscription.group)
        self._rows = isinstance(subscription.source, QueueTable)
        self._detailed = keeper.sender.detailed
        self._attempts: dict[int, Attempt] = {}
        self._known: dict[str, _Read] = {}
        self._count_until = 0.0
        self._used = 0
        self._used_before = 0
        self._warned = set[str]()
        self._read = Combined(self._read_ahead)
        self._by_hand = self._name in keeper.by_hand
        self._key = _key_if_marked if self._by_hand else _key
        if not self._by_hand:
            keeper.handled.add(self._name)
            keeper.sets.unrecorded.discard(self._name)

    # -- before and around the handler

    def around(self, call: Call) -> Call:
        """Return `call` for the messages whose jobs are open. It can be cancelled."""

        async def call_recorded(message: Any) -> Any:
            batch = isinstance(message, MessageBatch)
            slot = SLOT.get()
            deliveries: Sequence[Delivery] = message.messages if batch else (message,)
            progress = Progress(deliveries[0].message_id)
            attempts: list[Attempt] = []
            try:
                instead = await self._admit(deliveries, slot, progress, attempts)
            except BrokerError as error:
                return NotBegun(error)
            if instead or (slot.deadline and slot.waited_too_long()):
                return _without_call(deliveries, instead) if batch else instead.get(id(message), NotYet(0.0))
            for one in attempts:
                self._attempts[id(one.delivery)] = one
                self._keeper.attempts[one.record.key] = one
            if batch:
                _mark_copies(attempts)
            token = PROGRESS.set(progress)
            details_token = history.CURRENT.set(attempts[0].details) if self._detailed and attempts else None
            try:
                return await call(message)
            except (Exception, asyncio.CancelledError) as error:
                if not progress.cancelled or keeps_writes(message, error):
                    raise
                instead = {id(one.delivery): Cancelled() for one in attempts if one.cancelled is not None}
                return _without_call(deliveries, instead) if batch else Cancelled()
            finally:
                PROGRESS.reset(token)
                if details_token is not None:
                    history.CURRENT.reset(details_token)
                for one in attempts:
                    one.returned = slot.clock()

        return call_recorded

    def before_limits(self, call: Call) -> Call:
        """Return `call` without the messages whose jobs have ended, so that they use up no limit."""

        async def call_if_open(message: Any) -> Any:
            batch = isinstance(message, MessageBatch)
            deliveries: Sequence[Delivery] = message.messages if batch else (message,)
            try:
                instead = await self._admit(deliveries, SLOT.get(), None, [])
            except BrokerError as error:
                return NotBegun(error)
            if instead:
                return _without_call(deliveries, instead) if batch else instead[id(message)]
            return await call(message)

        return call_if_open

    async def _admit(
        self, deliveries: Sequence[Delivery], slot: Slot, progress: Progress | None, attempts: list[Attempt]
    ) -> dict[int, Outcome]:
        """Fill `attempts`, and return the outcomes of the messages that the handler must not get. Without
        `progress`, the records stay known for the next call."""
        jobs = [(one, key) for one in deliveries if (key := self._key(one)) is not None]
        self._used += len(jobs)
        lookup = await self._look_up(jobs, slot)

        instead: dict[int, Outcome] = {}
        started = self._keeper.clock.now()
        for (delivery, key), read in zip(jobs, lookup.reads, strict=True):
            if delivery.lost or key in lookup.busy:
                instead[id(delivery)] = NotYet(0.05)
                continue
            if progress is None and lookup.began < read.until:
                self._known[key] = read

            old = read.record
            if old is not None and self._is_foreign(old):  # the handler gets the message, without a record
                self._warn_once(_FOREIGN, delivery, old.name, old.owner)
                continue

            new = JobRecord(key, self._name, "retrying", 0, self._group, _attempt(delivery), started=started)
            new.round = self._round_of(delivery, key, old)
            runs = self._runs_with(new, old, read.report) if self._detailed else None
            if old is not None and old.state not in OPEN:
                if not _is_requeued(new, old):
                    instead[id(delivery)] = self._repeat_end(delivery, old)
                    continue
                await self._reopen(new, runs)

            if progress is not None:
                if self._detailed:
                    _add_details(new, old, delivery, started)
                attempts.append(Attempt(delivery, new, slot, progress, known=old is not None, runs=runs))
        return instead

    async def _look_up(self, jobs: Sequence[tuple[Delivery, str]], slot: Slot) -> _Lookup:
        """Take the records that were read ahead. If one is missing or stale, read them all."""
        if self._detailed and any(self._lacks_attempt(key) for _, key in jobs):
            slot.wait()
            await self._keeper.flush()
            slot.begin(in_thread=False)

        busy = [key for delivery, key in jobs if self._is_busy(key, delivery)]
        now = time.monotonic()
        reads: Sequence[_Read] = [self._known.pop(key, _UNREAD) for _, key in jobs]
        any_may_begin = len(busy) < len(jobs)
        if any_may_begin and min([read.until for read in reads]) <= now:
            slot.wait()
            reads = await self._read([key for _, key in jobs])
            slot.begin(in_thread=False)
            busy += [key for delivery, key in jobs if self._is_busy(key, delivery)]  # a copy may have begun meanwhile
        return _Lookup(reads, busy, now)

    def _round_of(self, delivery: Delivery, key: str, old: Record | None) -> int:
        """Return the round that a delivery belongs to. An open job stays in its round."""
        if old is not None:
            if old.state in OPEN:
                return old.round
            if self._rows and old.state in ("dead", "expired"):  # a requeued row has no round
                return old.round + 1
        return _round(delivery, key)

    async def _reopen(self, new: JobRecord, runs: list[history.Run] | None) -> None:
        """Store a requeued job as open again, with the history before this attempt."""
        earlier = None if runs is None else history.encoded(runs[:-1])
        await self._keeper.ledger.records.put([replace(new, keep=self._keeper.sender.keep_open, history=earlier)])

    def _repeat_end(self, delivery: Delivery, ended: Record) -> Outcome:
        """Return the outcome for a message whose job has ended, and tell the components of a success."""
        expects_message = (ended.keep or math.inf) > self._keeper.sender.keep  # such a cancellation is kept for longer
        if delivery.timestamp > ended.changed and not expects_message:
            self._warn_once(_REUSED, delivery, ended.state)
        if ended.state == "done":
            for component in self._components:
                component.message_ended(delivery, ACK)
        return _repeated(ended)

    def _runs_with(self, new: JobRecord, old: Record | None, report: Report | None) -> list[history.Run]:
        run = history.begun(new)
        return [*history.runs_of(old, report, runs_on=False, before=run), run]

    def _lacks_attempt(self, key: str) -> bool:
        """Return whether the stored history of an open job lacks an attempt that has ended in this process."""
        return key in self._keeper.pending and self._keeper.pending[key].state in OPEN

    def _warn_once(self, text: str, delivery: Delivery, *values: str) -> None:
        if text not in self._warned:
            self._warned.add(text)
            logger.warning(text, self._where, one_line(delivery.message_id), *values)

    def _is_foreign(self, record: Record) -> bool:
        """Return whether a record is of another name, or was ended by another group."""
        if record.name != self._name:
            return True
        if record.state in OPEN or record.state == "cancelled":
            return False
        return record.owner != self._group

    def _is_busy(self, key: str, delivery: Delivery | None = None) -> bool:
        """Return whether this process handles a copy of a message, or has not stored its end yet."""
        if (other := self._keeper.attempts.get(key)) is not None and other.delivery is not delivery:
            return other.returned is None or other.slot.clock() - other.returned < _TURN
        return key in self._keeper.pending and self._keeper.pending[key].state not in OPEN

    async def _read_ahead(self, keys: Sequence[str]) -> list[_Read]:
        """Return the reads of these keys. If the store is asked, also read those of the next ready messages."""
        began = time.monotonic()
        until = began + self._keeper.ledger.records.read_ahead
        if began >= self._count_until:
            self._count_until = until
            self._used_before = self._used
            self._used = 0

        known = {key: read for key, read in self._known.items() if began < read.until}
        if missing := {key for key in keys if key not in known}:
            fresh = await self._read_from_store(missing.union(self._keys_ahead(known)), until)
            known = {key: known[key] for key in known.keys() & {*self._known, *keys}}  # others were used meanwhile
            known |= fresh
        answers = [known[key] for key in keys]
        self._known = {key: known[key] for key in known.keys() - keys if not self._is_busy(key)}
        return answers

    def _keys_ahead(self, known: Collection[str]) -> list[str]:
        """Return the keys to read ahead: twice as many as the handlers have lately used in the time that a read lasts.
        Leave out the records that this process is about to change."""
        if not self._keeper.ledger.records.read_ahead:
            return []
        count = min(_AHEAD, 2 * max(self._used, self._used_before) + 8)
        unread = {key for key in map(self._key, islice(self.ready, count)) if key is not None and key not in known}
        idle = [key for key in unread if not self._is_busy(key)]
        if self._detailed:
            return [key for key in idle if not self._lacks_attempt(key)]
        return idle

    async def _read_from_store(self, keys: Collection[str], until: float) -> dict[str, _Read]:
        run_keys = [run_key(key) for key in keys] if self._detailed else []
        asked = self._keeper.clock.ticks()
        rows = await self._keeper.ledger.records.read([*keys, *run_keys])
        if rows:
            self._keeper.clock.note(rows[0].changed + rows[0].age, asked)
        found = {row.key: row for row in rows}
        reports = Report.among(found.values()) if run_keys else {}
        return {key: _Read(until, found.get(key), reports.get(key) if reports else None) for key in keys}

    # -- as middleware

    @stores_result
    async def keep_result(self, message: Message, call_next: Next) -> object:
        """Keep the value that the handler of a single message returns."""
        attempt = self._attempts.get(id(message))
        if attempt is None:
            return await call_next(message)
        attempt.record.value = None  # of an earlier call
        result = await call_next(message)
        if result is not None and is_value(result):
            self._put_result(attempt.record, result, attempt.delivery)
        return result

    async def store_success(self, message: Any, call_next: Next) -> object:
        """Store the end in a transaction of the store, or before the mark of an inbox. This is the outermost
        middleware, so only the commit can still change the verdict."""
        try:
            result = await call_next(message)
        except MAY_SUCCEED as raised:
            result = raised
        batch = isinstance(message, MessageBatch)
        attempts = [one for one in map(self._attempts.get, map(id, messages_of(message))) if one is not None]
        if not attempts or SLOT.get().phase == "refused" or not keeps_writes(message, result):
            return result
        if message.unit is not None and (records := self._keeper.sender.joined()) is not None:
            ends = {one.record.key: self._ended(one, ACK) for one in attempts}
            written = await records.put(list(ends.values()))
            if len(written) < len(ends):  # cancelled meanwhile, or done by a copy: roll back, and read again
                return NotYet(0.0)
            await add_step(partial(self._committed, attempts, set(written.values())))
        elif message.unit is not None:
            await add_step(partial(_overrule_cancellations, attempts))
        elif self._eager and not batch:
            await self._store_at_once(attempts[0])
        return result

    def _put_result(self, record: JobRecord, result: object, delivery: Delivery) -> None:
        try:
            record.value = _encoded(result)
        except DeadLetter as refusal:
            if self._by_hand:  # it must not fail only when it is fired by hand
                self._warn_once(_NO_RESULT, delivery, refusal.reason)
            elif self._publishes or _asks_for_reply(delivery):  # others have the result, and a requeue would repeat it
                record.error = one_line(f"{NOT_STORED}{refusal.reason}"[:1024])
                self._warn_once(_SENT, delivery, record.error)
            else:
                raise

    async def _committed(self, attempts: Sequence[Attempt], tags: set[str | None]) -> None:
        for one in attempts:
            one.stored = True
        await self._keeper.check_sets(tags)

    async def _store_at_once(self, attempt: Attempt) -> None:
        self._keeper.pending[attempt.record.key] = self._ended(attempt, ACK)
        while not attempt.stored:
            try:
                await self._keeper.flush()
                attempt.stored = True
            except BrokerError as error:
                if not error.transient:
                    raise
                await asyncio.sleep(1.0)

    # -- after the handler

    def told(self, message: Message, error: BaseException | None, outcome: Outcome) -> None:
        """Put the error of a failed attempt into its history. See `Policy`."""
        attempt = self._attempts.get(id(message))
        if attempt is not None and outcome is ACK:  # by a rule
            attempt.record.value = None
        elif attempt is not None and attempt.runs is not None and not isinstance(outcome, Release | Cancelled):
            attempt.runs[-1] = history.failed(attempt.runs[-1], outcome if error is None else error)

    def note(self, delivery: Delivery, outcome: Outcome) -> Outcome:
        """See `Recorder.note`."""
        record = self._noted(delivery, ACK if outcome is SETTLED else outcome)
        if record is not None and isinstance(outcome, Retry | Release):
            self._keeper.flush_soon()
        if record is None or not isinstance(outcome, DeadLetter):
            return outcome
        return with_details(outcome, {ROUND: record.next_round})

    async def store(self, settlements: Sequence[Settlement]) -> None:
        """See `Recorder.store`."""
        for one in settlements:
            if one.outcome is ACK:
                self._noted(one.delivery, ACK)
        if self._by_hand and not any(one.name == self._name for one in self._keeper.pending.values()):
            return  # regular firings do not depend on the store
        await self._keeper.flush()

    def _noted(self, delivery: Delivery, outcome: Outcome) -> JobRecord | None:
        """Add the record for an outcome to the pending ones, and return it."""
        keeper = self._keeper
        if (attempt := self._attempts.pop(id(delivery), None)) is not None:
            if keeper.attempts.get(attempt.record.key) is attempt:
                del keeper.attempts[attempt.record.key]
            if attempt.reported is not None:
                stopped = attempt.report("waiting", keeper.sender.keep)
                keeper.pending[stopped.key] = stopped
        if attempt is not None and (attempt.stored or (attempt.is_copy and outcome is ACK)):
            return None
        if isinstance(outcome, Release):
            if attempt is None or attempt.runs is None or isinstance(outcome, NotBegun | NotYet):
                return None
            record = self._ended(attempt, outcome)  # a drain has interrupted it, which only the history notes
        elif attempt is not None:
            record = self._ended(attempt, outcome)
        elif (key := self._key(delivery)) is not None:
            record = JobRecord(key, self._name, "waiting", _round(delivery, key), self._group, _attempt(delivery))
            self._fill(record, outcome)
            if record.state in ("cancelled", "expired"):  # before this attempt
                record.attempt -= 1
        else:
            return None
        if (earlier := keeper.pending.get(record.key)) is None or earlier.state in OPEN or earlier.round < record.round:
            keeper.pending[record.key] = record
        return record

    def _ended(self, attempt: Attempt, outcome: Outcome) -> JobRecord:
        record = replace(attempt.record, progress=attempt.progress.reported)
        self._fill(record, outcome)
        if attempt.runs is not None:
            counted = outcome.counted if isinstance(outcome, Retry) else not isinstance(outcome, Release)
            record.history = history.encoded([*attempt.runs[:-1], replace(attempt.runs[-1], counted=counted)])
        return record

    def _fill(self, record: JobRecord, outcome: Outcome) -> None:
        sender = self._keeper.sender
        if outcome is ACK:
            record.state = "done"
            record.keep = sender.keep
            return
        record.value = None
        record.keep = sender.keep
        error = str(outcome)
        if isinstance(outcome, Retry):
            record.state = "retrying"
            record.keep = sender.keep_open + (outcome.after or 0.0)
            error = outcome.error
        elif isinstance(outcome, Release):
            record.state = "waiting"
            record.keep = sender.keep_open
            error = ""
        elif outcome.expired:
            record.state = "expired"
            record.value = LETTER if isinstance(outcome, DeadLetter) else None
        elif isinstance(outcome, DeadLetter):
            record.state = "dead"
            error = outcome.reason
        elif isinstance(outcome, Cancelled):
            record.state = "cancelled"
            record.value = GONE
        else:
            record.state = "dropped"
        record.error = one_line(error[:1024])


def _is_requeued(new: JobRecord, ended: Record) -> bool:
    """Return whether a message continues a job after its end. A cancellation holds for all rounds."""
    return new.round > ended.round and ended.state != "cancelled"


def _add_details(new: JobRecord, old: Record | None, delivery: Delivery, started: float) -> None:
    new.created = started if old is None else old.created
    if old is None or old.history is None:  # its publisher keeps no details
        new.input = bytes(delivery.body)


def _without_call(deliveries: Sequence[Delivery], instead: dict[int, Outcome]) -> Uncalled:
    """Return the outcomes of a batch whose other messages come again at once, without using an attempt."""
    return Uncalled(instead.get(id(one)) or NotYet(0.0) for one in deliveries)


def _mark_copies(attempts: Sequence[Attempt]) -> None:
    """Mark the messages that repeat a job within their batch. Middleware such as an inbox leaves a copy out, which
    acknowledges the copy even if the handler fails. So only the first message can tell that the job is done."""
    keys: set[str] = set()
    for one in attempts:
        one.is_copy = one.record.key in keys
        keys.add(one.record.key)


def _overrule_cancellations(attempts: Sequence[Attempt]) -> None:
    """Let the ends of these jobs replace a cancellation. Their transaction, which is in another database than the
    records, has committed."""
    for one in attempts:
        one.record.round += 1


def _key(delivery: Delivery) -> str | None:
    """Return the key of a message, or None if it has no id of its own."""
    if not delivery.message_id or delivery.local_id or delivery.timed_id or delivery.id_is_position():
        return None
    return key_of(delivery.message_id)


def _key_if_marked(delivery: Delivery) -> str | None:
    """Like `_key`, for a firing by `App.fire`."""
    return _key(delivery) if JOB in delivery.headers else None


def _attempt(delivery: Delivery) -> int:
    """Return the attempt within the range of its column. A foreign message can claim any number."""
    return min(delivery.attempt, 2**31 - 1)


def _round(delivery: Delivery, key: str) -> int:
    """Return the round in the headers. It names its job, because a handler may pass its headers on."""
    try:
        number, _, job = delivery.headers.get(ROUND, "").partition(" ")
    except ArgumentError:
        return 0
    return int(number) if job == key and number.isascii() and number.isdigit() and len(number) < 9 else 0


def _asks_for_reply(delivery: Delivery) -> bool:
    try:
        return delivery.may_ask and delivery.headers.get(REPLY_TO) is not None
    except ArgumentError:
        return False


def _repeated(ended: Record) -> Outcome:
    """Return the outcome for another delivery of a job. The first one's dead letter may never have been made."""
    if ended.state == "dead":
        return DeadLetter(ended.error)
    return ACK if ended.state == "done" else Cancelled() if ended.state == "cancelled" else Drop()


def _encoded(result: object) -> bytes:
    try:
        value = _JSON.encode(result)
    except Exception as error:
        raise DeadLetter(f"the result of a job is stored as JSON, and this one cannot be encoded: {error}") from error
    if len(value) > MOST_BYTES:
        raise DeadLetter(
            f"a result of {len(value)} bytes, and at most {MOST_BYTES} are stored: return where it is kept"
        )
    return value

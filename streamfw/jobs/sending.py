"""Makes the records of published jobs.

A record is added after its message was accepted, or in the same transaction. So a publisher that dies leaves no record
without a message. If the handler is faster than the publisher, its own write makes the record.
"""

from __future__ import annotations

import logging
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from typing import Final, cast

from streamfw.broker import Connection, UnitOfWork
from streamfw.brokerkit.combining import Combined
from streamfw.brokerkit.store.caller_unit import CallerUnit, ComingJob
from streamfw.contracts.store.few_connections import own_transaction
from streamfw.contracts.store.jobs import JobStore, Record, Records
from streamfw.errors import BrokerError, NotRunning, OutcomeUnknown, Rejected
from streamfw.errors.publishes import WHILE_RUNNING
from streamfw.message import JOB, Outgoing, Placed
from streamfw.outbox.outbox import Outbox
from streamfw.outbox.unit import OutboxUnit
from streamfw.outcome import ACK
from streamfw.unit_of_work import CURRENT_STEPS, CURRENT_UNIT, Steps, add_step
from streamfw.util.addresses import parts_of

from .history import NO_RUNS
from .keys import is_id, key_of, unique_tag
from .kinds import GONE, JobRecord
from .ledger import Ledger
from .path import JobPath
from .removals import PROMPT, end_noted

logger = logging.getLogger("streamfw")
# The record of an unfinished job stays this many seconds longer than `keep`, because its message may still come.
WAIT: Final = 30 * 86400.0
# The limits for one write of records.
_ROWS = 5000
_BYTES = 2 * 1024 * 1024


async def add_all(records: Records, rows: Sequence[Record]) -> None:
    """Add any number of records."""
    for some in in_groups(rows, _ROWS):
        await records.add(some)


def in_groups(records: Sequence[Record], most: int) -> Iterator[Sequence[Record]]:
    """Split records into writes of at most `most` rows and a few megabytes."""
    first = 0
    size = 0
    for place, one in enumerate(records, 1):
        if one.value or one.progress or one.history:
            size += sum(len(part) for part in (one.value, one.progress, one.history, one.input) if part)
        if size > _BYTES or place - first >= most:
            yield records[first:place]
            first = place
            size = 0
    if rest := records[first:]:
        yield rest


async def _cancel_replaced(records: Records, message: Outgoing) -> None:
    """Cancel the jobs of the messages that the broker has removed for this one."""
    assert message.unique is not None
    for identity in sorted(set(message.unique.replaced) - {message.message_id}):
        await records.cancel_one(key_of(identity), message.name)


async def _must_replace(records: Records, message: Outgoing, placed: Placed) -> bool:
    """Return whether the broker has discarded `message` in favour of the message of a cancelled job.

    If so, prepare `message` to be sent again, this time to replace that other message.
    """
    unique = message.unique
    if unique is None or unique.if_waiting == "replace" or not await records.is_cancelled(key_of(placed.message_id)):
        return False
    unique.if_waiting = "replace"
    unique.placed = None
    return True


async def cancel_discarded(store: Callable[[], Connection], message: Outgoing, placed: Placed) -> None:
    """Cancel the jobs whose unique messages the broker has discarded when a relay forwarded `message`.

    This also works in an app without `Jobs`.
    """
    if placed.how == "new" or (placed.how == "kept" and placed.message_id == message.message_id):
        return
    records = JobStore.of(store()).jobs()
    for record in await records.read([key_of(message.message_id)]):
        if record.name != message.name or record.tag is None or is_id(record.tag):
            continue
        if placed.how == "kept":
            if not await _must_replace(records, message, placed):
                await records.cancel(record.key)
        elif message.unique is not None and message.message_id in message.unique.replaced:
            # The message has replaced itself, so the relay has sent it twice. The lost first answer named the replaced
            # job, which is most likely the previous job with this unique key.
            await records.cancel(record.tag, but=record.key)
        await _cancel_replaced(records, message)


class Sender:
    """Keeps the records of an app's jobs in step with their messages.

    - `store`: the name of the broker that has the records. `twin`: a second name of the same database, if there is one.
    - `keep`: the seconds for which the record of a finished job stays.
    - `names`: the names whose messages are jobs.
    - `paths`: the ways to the app's brokers. They need this object too, so the build fills the mapping afterwards.
    - `atomic`: the brokers whose messages can be a part of a transaction of the store, each with its outbox if the
      messages pass one.
    - `broker_of`: takes the broker and the name of a publish, and returns the broker that really gets the message.
      That is the store if the name belongs to a table there.
    - `detailed`: the records also keep the input and the runs of each job. See `history`.
    """

    def __init__(
        self,
        store: str,
        twin: str | None,
        keep: float,
        names: frozenset[str],
        paths: Mapping[str, JobPath],
        atomic: Mapping[str, Outbox | None],
        broker_of: Callable[[str, str], str],
        detailed: bool = False,
    ) -> None:
        self.detailed = detailed
        self.store = store
        self._twin = twin
        self.paths = paths
        self.atomic = atomic
        self.names = names
        self.broker_of = broker_of
        self.keep = keep
        self.keep_open = keep + WAIT
        self._connection: Connection | None = None

    def open(self, connection: Connection, ledger: Ledger, cancel: Callable[[str], Awaitable[bool]]) -> None:
        """Note the store of the running app."""

        async def add(rows: Sequence[Record]) -> Sequence[None]:
            await add_all(ledger.records, rows)
            return [None] * len(rows)

        self._connection = connection
        self.ledger = ledger
        self._cancel = cancel
        self._add = Combined(add)

    def close(self) -> None:
        """Note that the app has ended."""
        self._connection = None

    @property
    def connection(self) -> Connection:
        """The connection to the store. Raises `NotRunning`."""
        if self._connection is None:
            raise NotRunning(f"the store of jobs, {self.store!r}, is not connected: publish {WHILE_RUNNING}")
        return self._connection

    def records(self, connection: Connection, unit: UnitOfWork | None = None) -> Records:
        """Return the records of the store, perhaps in one of its transactions."""
        store = JobStore.of(connection)
        return self._with_details(store.jobs() if unit is None else store.jobs(unit))

    def _with_details(self, records: Records) -> Records:
        return records.detailed() if self.detailed else records

    def of_caller(self, using: object) -> Records | None:
        """Return the records in the transaction of ``using=``.

        Return None if that transaction belongs to a handler and runs on another broker than the store.
        """
        path = self.paths[self.store]
        return self.joined(path, path.caller_transaction(using))

    def joined(self, path: JobPath | None = None, using: UnitOfWork | None = None) -> Records | None:
        """Return the records in the caller's transaction, or else in the handler's transaction if that runs in the
        store. Return None if there is no such transaction."""
        if path is None or using is None:
            unit = CURRENT_UNIT.get(None)
            ours = unit is not None and unit.belongs_to(self.connection)
            return self.records(self.connection, unit) if ours else None
        if path.broker not in (self.atomic if isinstance(using, OutboxUnit) else (self.store, self._twin)):
            raise Rejected(f"using=: the record of a job needs a transaction of {self.store!r}, the store of Jobs")
        caller = using.store if isinstance(using, OutboxUnit) else using
        if isinstance(caller, CallerUnit):
            return self._with_details(caller.jobs())
        is_in_memory = isinstance(caller, UnitOfWork) and caller._cheap_savepoints
        return self.records(self.connection, cast(UnitOfWork, caller) if is_in_memory else None)

    @asynccontextmanager
    async def transaction(self, path: JobPath, using: UnitOfWork | None = None) -> AsyncIterator[Records]:
        """Yield records that are committed together with what is published meanwhile."""
        if (records := self.joined(path, using)) is not None:
            yield records
            return
        steps = Steps()
        committed = False
        try:
            async with own_transaction(self.connection) as unit:
                token = CURRENT_UNIT.set(unit)
                steps_token = CURRENT_STEPS.set(steps)
                try:
                    yield self.records(self.connection, unit)
                finally:
                    CURRENT_UNIT.reset(token)
                    CURRENT_STEPS.reset(steps_token)
                await unit.finish(ACK)
            committed = True
        finally:
            steps.committed = committed
            await steps.run()

    def address(self, path: JobPath) -> str:
        """Return the scope of a broker's unique keys. Apps with different brokers may share the store."""
        return "" if path.broker in (self.store, self._twin) else path.origin.target

    async def addresses(self, path: JobPath, using: UnitOfWork | None = None) -> list[str]:
        """Return all scopes in which a unique key of a broker may be, the one for new keys first."""
        own = self.address(path)
        if path.waiting is None:
            return [own, *parts_of(own)]
        addresses = path.waiting.addresses
        await addresses.read(using.store if isinstance(using, OutboxUnit) else using)
        return list(dict.fromkeys([own and addresses.for_new_keys, *addresses.known]))

    def waiting(self, path: JobPath, message: Outgoing) -> JobRecord:
        """Return the first record of a message."""
        tag = None if message.unique is None else unique_tag(self.address(path), message.name, message.unique.key)
        return self.first_record(message, tag, self.keep_open + message.delay)

    def first_record(self, message: Outgoing, tag: str | None, keep: float | None) -> JobRecord:
        """Return the first record of a message, like `waiting`, but with the given `tag` and `keep`."""
        record = JobRecord(key_of(message.message_id), message.name, "waiting", tag=tag, keep=keep)
        if self.detailed:
            record.history = NO_RUNS
            record.input = bytes(message.body)
        return record

    def expect(self, path: JobPath, message: Outgoing) -> None:
        """Offer the record of a message to the caller's transaction, which may store both in one statement."""
        if self.detailed and isinstance(message.using, CallerUnit) and path.broker in (self.store, self._twin):
            message.using.job = ComingJob(message, partial(self.waiting, path))

    async def published(self, path: JobPath, messages: Sequence[Outgoing], began: float) -> None:
        """Add the records of messages that the broker has accepted. `began`: the monotonic time before their send."""
        first = messages[0]
        if self.detailed and isinstance(first.using, CallerUnit) and first.using.has_record:
            return None
        rows = [self.waiting(path, one) for one in messages]
        if (records := self.joined(path, first.using)) is not None:
            await add_all(records, rows)
            if first.using is None and path.broker not in self.atomic:
                await add_step(partial(self._end_removed, rows, began))
            return None
        try:
            await add_step(lambda: self._add(rows))
            await add_step(partial(self._end_removed, rows, began))
        except BrokerError as error:
            why = f"the message is published, but its record may be missing until it is handled: {error}"
            raise OutcomeUnknown(why, name=first.name, message_id=first.message_id) from error

    async def _end_removed(self, rows: Sequence[Record], began: float) -> None:
        """End the jobs whose records have come too late for a removal of their messages; see `removals`."""
        if time.monotonic() - began < PROMPT:
            return
        try:
            await end_noted(self.ledger.records, rows, began, self.keep)
        except BrokerError as error:  # the publish has succeeded
            logger.warning("if %r was purged just now, job %s may stay waiting: %s", rows[0].name, rows[0].key, error)

    async def send_unique(self, path: JobPath, message: Outgoing) -> None:
        """Send a unique message and add its record. If the message replaces another, cancel the job of that one."""
        unique = message.unique
        message.headers = message.headers.merged({JOB: "1"})
        assert unique is not None
        began = time.monotonic()
        if unique.if_waiting != "replace":
            await path.send(message)
            if unique.placed is None or unique.placed.how != "kept":
                return await self.published(path, [message], began)
            of_caller = self.joined(path, message.using) if message.using else None
            if not await _must_replace(of_caller or self.ledger.records, message, unique.placed):
                return None
        # In one transaction, the lock on the unique key keeps the records in the order of their messages.
        apart = path.broker not in self.atomic or (CURRENT_UNIT.get(None) is not None and self.joined() is None)
        if self.atomic.get(path.broker) is not None and (path.waiting is None or not path.waiting.takes(message)):
            apart = True  # without `store`, an outbox takes no unique message
        try:
            async with (
                nullcontext(self.ledger.records)
                if apart and not message.using
                else self.transaction(path, message.using)
            ) as records:
                await path.send(message)
                if unique.placed is None or unique.placed.how != "kept":
                    await records.add([self.waiting(path, message)])
                    await _cancel_replaced(records, message)
        except BrokerError as error:
            kind = OutcomeUnknown if error.transient else Rejected
            raise kind(
                f"storing it with its record: {error}", name=message.name, message_id=message.message_id
            ) from error
        if apart and not message.using and (unique.placed is None or unique.placed.how != "kept"):
            await add_step(partial(self._end_removed, [self.waiting(path, message)], began))

    async def forwarded(self, message: Outgoing, placed: Placed) -> None:
        """Cancel the job whose unique message the broker has discarded when a relay forwarded `message`. The discarded
        message is either `message` itself, or the one that it replaces.

        If the broker has kept the message of a cancelled job instead, clear `Unique.placed`. The caller then sends
        `message` again, as a replacement.
        """
        if placed.how != "kept" or placed.message_id == message.message_id:
            await cancel_discarded(lambda: self.connection, message, placed)
        elif not await _must_replace(self.ledger.records, message, placed):
            # Unlike `cancel_discarded`, this lets the record expire after `keep`.
            await self._end(message.name, message.message_id)

    async def removed(
        self, path: JobPath, name: str, message_id: str | None, unique_key: str | None, using: object
    ) -> None:
        """Cancel the job of a message that `App.cancel` has removed, in the transaction of `using` if it is given."""
        joined = None if using is None else self.of_caller(using)
        if message_id is not None:
            return await self._end(name, message_id, joined)
        for address in await self.addresses(path, None if using is None else path.caller_transaction(using)):
            if await (joined or self.ledger.records).cancel(unique_tag(address, name, unique_key or ""), but=""):
                break

    async def _end(self, name: str, message_id: str, joined: Records | None = None) -> None:
        """Cancel the job of a message that will never be delivered, and let its record expire after `keep`.

        For other cancelled jobs, the arrival of the message shortens the record's life.
        """
        key = key_of(message_id)
        records = joined or self.ledger.records
        cancel = self._cancel if joined is None else Ledger(joined, joined=True).cancel
        if all(one.name == name for one in await records.read([key])) and await cancel(message_id):
            await records.put([JobRecord(key, name, "cancelled", value=GONE, keep=self.keep)])

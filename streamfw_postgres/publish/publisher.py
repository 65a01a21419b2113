"""Publishes messages in groups: those that arrive during one statement go into the next one.

A group is one statement and one commit, so it is stored as a whole or not at all. If its values are refused, it is
repeated in halves until the bad message is alone.

Many callers that each wait for their message would form one group, and the process and the server would work in turns.
If the callers take longer than a commit, their group is halved once. From then on, one half runs while the other is
stored.

A message whose queue is unknown is not stored. Its publisher registers the queue on another connection, and publishes
the message again. Registering waits for any open transaction that has just registered the same name, and other messages
must not wait with it.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import time
from collections.abc import Awaitable, Callable, Container, Iterator, Sequence

import msgspec

from streamfw.contracts.supervisor import Supervisor
from streamfw.errors import (
    BrokerClosed,
    BrokerError,
    BrokerUnavailable,
    OutcomeUnknown,
    PublishError,
    Rejected,
    Unavailable,
    Unroutable,
)
from streamfw.message import Outgoing
from streamfw_postgres.errors import is_data_error
from streamfw_postgres.sessions.dedicated import Cut, DedicatedConnection
from streamfw_postgres.sessions.shared import SharedConnection

from .encoding import Item, columns, prepared, queues_of
from .statements import PublishStatements

# Limits of one statement. Its values are in memory three times: here, in the packet, and in the server.
_MOST = 1000
_MOST_BYTES = 8 * 1024 * 1024
_MANY_CALLERS = 32


class _Job(msgspec.Struct, eq=False):
    """Messages of one call for the same statement, and the call that waits for their errors."""

    items: list[Item]
    size: int
    done: asyncio.Future[dict[int, PublishError]]


class _UnknownQueue(Unavailable):
    """The message was not stored, because its queue is not registered."""


class PostgresPublisher:
    """Publishes over one connection. After each group, when its publishers have their answers, `published` is called
    with the queues, whether some messages of each are delayed, and the key of each that got a single message.
    `registering` is the connection for new queues."""

    def __init__(
        self,
        role: DedicatedConnection,
        registering: SharedConnection,
        statements: PublishStatements,
        max_body: int,
        published: Callable[[dict[str, bool], dict[str, str | None]], None],
        tasks: Supervisor,
    ) -> None:
        self._role = role
        self._registering = registering
        self._registrations: dict[str, asyncio.Task[object]] = {}
        self._tasks = tasks
        self._sql = statements
        self._max_body = max_body
        self._published = published
        self.logs: Container[str] = ()
        self.append_to_log: Callable[[list[Item]], Awaitable[bool]] | None = None
        """Tried first for the names in `logs`, and for large groups of any name. False: nothing was stored."""
        self._jobs: list[_Job] = []
        # Queues with new messages that `published` was not called for yet, and whether some are delayed.
        self._fresh: dict[str, bool] = {}
        self._keys: dict[str, str | None] = {}
        self._task: asyncio.Task[None] | None = None
        self._took = math.inf  # seconds of the last group

    async def publish(self, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """Return one answer per message, in order, or nothing if all are stored. Raises `BrokerClosed`."""
        if len(messages) == 1:
            error, content = prepared(messages[0], self._max_body)
            if error is None:
                loop = asyncio.get_running_loop() if self._task is None else self._task.get_loop()  # no system call
                job = _Job([(messages[0], content)], len(messages[0].body), loop.create_future())
                self._jobs.append(job)
                if self._task is None:
                    self._start()
                if not (failed := await job.done):
                    return ()
                error = failed[0]
                if type(error) is _UnknownQueue:
                    error = (await self._registered(job.items, [0])).get(0)
            return () if error is None else (error,)
        items: list[Item] = []
        wrong: dict[int, PublishError] = {}
        for index, message in enumerate(messages):
            error, content = prepared(message, self._max_body)
            if error is None:
                items.append((message, content))
            else:
                wrong[index] = error
        failed = await self._through(items) if items else {}
        if unknown := [i for i, error in failed.items() if type(error) is _UnknownQueue]:
            others = {i: error for i, error in failed.items() if type(error) is not _UnknownQueue}
            failed = others | await self._registered(items, unknown)
        if not wrong and not failed:
            return ()
        position = itertools.count()
        return [wrong.get(i) or failed.get(next(position)) for i in range(len(messages))]

    async def _registered(self, items: list[Item], unknown: list[int]) -> dict[int, PublishError]:
        """Register the queues of these messages, and publish them again. Return their errors by position."""
        refused: dict[str, BrokerError] = {}
        for name in dict.fromkeys(items[i][0].name for i in unknown):
            try:
                await self.register(name)
            except BrokerClosed:
                raise
            except BrokerError as error:
                refused[name] = error
                if error.transient:  # not `Cut`, because an interrupted registration stores no message
                    refused[name] = BrokerUnavailable(str(error))
                    refused[name].__cause__ = error
        failed = {i: failure(items[i][0], refused[items[i][0].name]) for i in unknown if items[i][0].name in refused}
        again = [i for i in unknown if i not in failed]
        if again:
            answers = await self._through([items[i] for i in again])
            failed.update({again[i]: error for i, error in answers.items()})
        return failed

    async def register(self, name: str) -> None:
        """Register a queue, so that messages to it are kept. Raises `BrokerError`."""
        task = self._registrations.get(name)
        if task is None:
            role = self._registering.another()  # an open transaction may hold this name, and others must not wait
            task = self._tasks.call("registering a queue", role.fetch(self._sql.ensure_queue, name))
            self._registrations[name] = task
            task.add_done_callback(lambda _: self._registrations.pop(name, None))
        await asyncio.wait([task])
        if task.cancelled():
            raise BrokerClosed("the connection to Postgres was closed")
        task.result()

    async def _through(self, items: list[Item]) -> dict[int, PublishError]:
        """Queue messages and wait for them. Return the errors by position."""
        jobs = list(_jobs(items))
        self._jobs += jobs
        self._start()
        if len(jobs) == 1:
            return await jobs[0].done
        failed: dict[int, PublishError] = {}
        offset = 0
        for job, answer in zip(jobs, await asyncio.gather(*(job.done for job in jobs)), strict=True):
            failed.update({offset + i: error for i, error in answer.items()})
            offset += len(job.items)
        return failed

    def _start(self) -> None:
        if self._task is None:  # Each publish may start one, and its callers get its errors. So it has no supervisor.
            self._task = asyncio.create_task(self._send(time.monotonic()), name="streamfw publish")

    async def _send(self, first_call: float) -> None:
        """Send groups until no message waits."""
        group: list[_Job] = []
        most = _MOST
        if len(self._jobs) >= _MANY_CALLERS and time.monotonic() - first_call > self._took / 2:
            most = min(most, sum([len(job.items) for job in self._jobs]) // 2)
        try:
            while self._jobs:
                group = self._next_group(most)
                most = _MOST
                began = time.monotonic()
                if not group:
                    return
                items = group[0].items if len(group) == 1 else [item for job in group for item in job.items]
                failed = await self._stored(items)
                self._took = time.monotonic() - began
                self._answer(group, failed)
                self._tell()
        except BaseException as error:
            self._tell()
            # All callers must get an answer, whatever happened.
            cancelled = isinstance(error, asyncio.CancelledError)
            for job in group + self._jobs:
                if job.done.done():
                    continue
                if cancelled or isinstance(error, BrokerClosed):
                    kind = OutcomeUnknown if job in group else Unavailable  # the server may still run the statement
                    job.done.set_result(_closed(job, kind))
                else:
                    job.done.set_exception(error)
            self._jobs.clear()
            if cancelled:
                raise
        finally:
            self._task = None

    def _next_group(self, most: int) -> list[_Job]:
        # Messages whose caller has given up are not sent any more.
        self._jobs = [job for job in self._jobs if not job.done.cancelled()]
        count = 0
        size = 0
        taken = 0
        for job in self._jobs:
            count += len(job.items)
            size += job.size
            if taken and (count > most or size > _MOST_BYTES):
                break
            taken += 1
        group = self._jobs[:taken]
        del self._jobs[:taken]
        return group

    def _tell(self) -> None:
        fresh = self._fresh
        keys = self._keys
        self._fresh = {}
        self._keys = {}
        self._published(fresh, keys)

    def _note(self, queues: dict[str, bool]) -> None:
        for queue, delayed in queues.items():
            self._fresh[queue] = delayed or self._fresh.get(queue, False)
            self._keys[queue] = None

    @staticmethod
    def _answer(group: list[_Job], failed: dict[int, PublishError]) -> None:
        offset = 0
        for job in group:
            mine = failed
            if failed:
                mine = {i - offset: e for i, e in failed.items() if offset <= i < offset + len(job.items)}
                offset += len(job.items)
            if not job.done.done():
                job.done.set_result(mine)

    async def _stored(self, items: list[Item]) -> dict[int, PublishError]:
        """Store messages in one statement. Return the errors by position."""
        unkept = False in [message.kept for message, _ in items]
        if unkept and any(message.kept for message, _ in items):
            return await self._apart(items)
        try:
            unknown = await self._inserted(items, unkept)
        except BrokerClosed:
            raise
        except BrokerError as error:
            if is_data_error(error.__cause__) and len(items) > 1:
                return await self._halved(items)
            return {i: failure(item[0], error) for i, item in enumerate(items)}
        if not unknown:
            return {}
        # All others are stored. `publish` registers the queues, because another transaction may block that for long.
        kind: type[PublishError] = Unroutable if unkept else _UnknownQueue
        why = "nobody has subscribed to it" if unkept else "its queue is being removed"
        return {
            i: kind(why, name=m.name, message_id=m.message_id) for i, (m, _) in enumerate(items) if m.name in unknown
        }

    async def _apart(self, items: list[Item]) -> dict[int, PublishError]:
        """Use two statements: for messages that are kept without a subscriber, and for those that are not."""
        failed: dict[int, PublishError] = {}
        for kept in (True, False):
            places = [i for i, (message, _) in enumerate(items) if message.kept is kept]
            answers = await self._stored([items[i] for i in places])
            failed.update({places[i]: error for i, error in answers.items()})
        return failed

    async def _halved(self, items: list[Item]) -> dict[int, PublishError]:
        middle = len(items) // 2
        failed = await self._stored(items[:middle])
        failed.update({middle + i: e for i, e in (await self._stored(items[middle:])).items()})
        return failed

    async def _inserted(self, items: list[Item], unkept: bool = False) -> Sequence[str]:
        """Send one statement. Return the unknown queues, whose messages were not stored."""
        first = items[0][0].name
        if not unkept and not [m for m, _ in items if m.delay or m.name != first]:
            one, content = items[0]
            key = None
            append = self.append_to_log if first in self.logs or len(items) >= 10 else None
            if append and await append(items):
                stored = len(items)
            elif len(items) > 1 or one.priority:
                stored = await self._role.count(self._sql.publish_one, first, *columns(items))
            else:
                stored = await self._role.count(self._sql.insert_single, *content, first)
                key = one.key
            if not stored:
                return (first,)
            self._keys[first] = None if first in self._fresh else key
            self._fresh.setdefault(first, False)
            return ()
        names = queues_of(items)
        values = columns(items)
        delays = [m.delay for m, _ in items]
        sql = self._sql.publish_unkept if unkept else self._sql.publish
        unknown: list[str] = await self._role.value(sql, [m.name for m, _ in items], *values, delays, list(names))
        for name in unknown:
            del names[name]
        self._note(names)
        return unknown

    async def close(self, seconds: float) -> None:
        """Wait until the queued messages are sent, at most `seconds`."""
        if self._task is not None:
            await asyncio.wait({self._task}, timeout=seconds)


def _jobs(items: list[Item]) -> Iterator[_Job]:
    start = 0
    size = 0
    for index, (message, _) in enumerate(items):
        length = len(message.body)
        if index - start >= _MOST or (index > start and size + length > _MOST_BYTES):
            yield _Job(items[start:index], size, asyncio.Future())
            start = index
            size = 0
        size += length
    yield _Job(items[start:] if start else items, size, asyncio.Future())


def _closed(job: _Job, kind: type[PublishError]) -> dict[int, PublishError]:
    """Return the answers for messages that were waiting when the connection was closed."""
    text = "the connection was closed before it was sent"
    if kind is OutcomeUnknown:
        text = "the connection was closed while it was sent: it may be stored"
    return {i: kind(text, name=m.name, message_id=m.message_id) for i, (m, _) in enumerate(job.items)}


def failure(message: Outgoing, error: BrokerError) -> PublishError:
    """Return the answer for a message whose statement failed."""
    kind: type[PublishError] = Unavailable
    if isinstance(error, Cut):
        kind = OutcomeUnknown
    elif is_data_error(error.__cause__):
        kind = Rejected
    failure = kind(str(error), name=message.name, message_id=message.message_id)
    failure.__cause__ = error
    return failure

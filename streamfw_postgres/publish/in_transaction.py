"""Publishes in the transaction of a handler.

The messages are inserted on the handler's own connection. Subscribers see them after the commit or never, and are woken
by it. A message that the table cannot store is refused beforehand, so the handler's transaction stays usable.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, Protocol

import asyncpg

from streamfw.brokerkit.own_tables.routes import TableRoutes
from streamfw.errors import BrokerError, BrokerRefused, OutcomeUnknown, PublishError
from streamfw.errors.publishes import TransactionFailed
from streamfw.message import Outgoing
from streamfw.unit_of_work import too_late
from streamfw_postgres.errors import DRIVER_ERRORS, translated

from .emit_slots import EmitSlots
from .emitting import emit
from .notifications import address_of
from .publisher import failure
from .statements import statements_of
from .storing import TableStore, TransactionStore

if TYPE_CHECKING:
    from streamfw_postgres.sessions.pool import HandlerPool
    from streamfw_postgres.sessions.settings import Pooled
    from streamfw_postgres.settings import Settings


class Publishing(Protocol):
    """The parts of a connection that this needs; see `PostgresConnection`."""

    settings: Settings
    pool: HandlerPool
    routes: TableRoutes
    emit_slots: EmitSlots

    @property
    def inserts(self) -> TableStore:
        """Stores what follows the `routes`."""

    @property
    def pooled(self) -> bool:
        """True behind a pooler in transaction mode."""

    async def ensure_queue(self, name: str) -> None:
        """Register a queue, so that messages to it are kept."""

    def committed(self, queue: str) -> None:
        """Wake the subscribers of a queue. They look again from the beginning, because later messages may have been
        claimed before the commit."""


class _Job:
    """The messages of one call, and its answers."""

    __slots__ = ("answers", "messages")

    def __init__(self, messages: Sequence[Outgoing]) -> None:
        self.messages = messages
        self.answers: list[PublishError | None] | None = None


class TransactionPublisher:
    """Publishes in one transaction. Concurrent publishes are combined into one statement."""

    def __init__(self, host: Publishing) -> None:
        self._host = host
        self.schema = host.settings.schema
        self._lock = asyncio.Lock()
        self._waiting: list[_Job] = []
        self._queues: set[str] = set()
        self._over = False

    async def publish(self, connection: Pooled, messages: Sequence[Outgoing]) -> Sequence[PublishError | None]:
        """See `UnitOfWork.publish`."""
        job = _Job(messages)
        self._waiting.append(job)
        try:
            async with self._lock:
                if job in self._waiting:
                    jobs = self._waiting
                    self._waiting = []
                    every = [message for one in jobs for message in one.messages]
                    answers = too_late(every) if self._over else await self._publish(connection, every)
                    for one in jobs:
                        one.answers = answers[: len(one.messages)]
                        answers = answers[len(one.messages) :]
        finally:
            if job in self._waiting:  # its caller has given up
                self._waiting.remove(job)
        if job.answers is None:
            why = "another publish in this transaction was cancelled during their common statement"
            return [OutcomeUnknown(why, name=one.name, message_id=one.message_id) for one in messages]
        return job.answers

    async def emit(self, connection: Pooled, messages: Sequence[Outgoing], group: str) -> Sequence[PublishError | None]:
        """See `UnitOfWork.emit`."""
        async with self._lock:
            if self._over:
                return too_late(messages)
            writing = emit(partial(self._fetch, connection), messages, group, self._host.emit_slots)
            return await _answered(messages, writing)

    async def execute(self, connection: Pooled, sql: str, values: Sequence[object]) -> object:
        """See `PostgresUnit.fetch`."""
        async with self._lock:
            if self._over:
                raise BrokerRefused("the transaction of the handler that started this task is over")
            try:
                return await self._fetch(connection, sql, values)
            except DRIVER_ERRORS as error:
                raise translated(error, "publishing in a handler's transaction") from error

    async def _publish(self, connection: Pooled, messages: Sequence[Outgoing]) -> list[PublishError | None]:
        # Queues are registered on another connection, so that a registration holds no lock until the commit. A
        # pooler may have no other one left.
        host = self._host
        fetch = partial(self._fetch, connection)
        sql = statements_of(host.settings.schema)

        def register(name: str) -> Awaitable[object]:
            return fetch(sql.ensure_queue, [name]) if host.pooled else host.ensure_queue(name)

        store = TransactionStore(sql, host.settings.max_body, fetch, register)
        if host.routes:
            storing = host.routes.divided(messages, store.store, partial(host.inserts.store, fetch))
            answers = await _answered(messages, storing)
            for name in {m.name for m, error in zip(messages, answers, strict=True) if error is None}:
                table = host.routes.table_of(name)
                self._queues.add(name if table is None else address_of(table, name))
            return answers
        answers = await _answered(messages, store.store(messages))
        self._queues.update(m.name for m, error in zip(messages, answers, strict=True) if error is None)
        return answers

    async def _fetch(self, connection: Pooled, sql: str, values: Sequence[Any]) -> Any:
        deadline = self._host.pool.deadline(connection)
        try:
            return await connection.fetchval(sql, *values)
        finally:
            deadline.cancel()

    async def end(self) -> None:
        """Wait for publishes that have begun, and refuse later ones, which come from tasks that outlive the handler."""
        async with self._lock:
            self._over = True

    def committed(self) -> None:
        """Wake the subscribers, because the transaction was committed."""
        for queue in self._queues:
            self._host.committed(queue)


async def _answered(
    messages: Sequence[Outgoing], storing: Awaitable[list[PublishError | None]]
) -> list[PublishError | None]:
    """Return the answers of a statement, or its error for each message."""
    try:
        return await storing
    except BrokerError as error:
        return [failure(message, error) for message in messages]
    except DRIVER_ERRORS as error:
        known = translated(error, "publishing in a handler's transaction")
        known.__cause__ = error
        if isinstance(error, asyncpg.InFailedSQLTransactionError):  # the handler's doing, and no trouble of the broker
            return [TransactionFailed(str(known), name=one.name, message_id=one.message_id) for one in messages]
        return [failure(message, known) for message in messages]

"""Transactions of handlers in the row lock form.

The transaction that locks a row is also the one that the handler runs in: lock, run, delete and commit on one
connection. The handler's writes are below a savepoint. So they can be rolled back while the row stays locked, and a
retry or a dead letter is settled in the same transaction.
"""

from __future__ import annotations

import asyncio
from abc import abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from types import TracebackType
from typing import Self

from streamfw.broker import Settlement
from streamfw.brokerkit.leases.rows import Row
from streamfw.brokerkit.leases.source import TableSource
from streamfw.errors import BrokerRefused, LeaseLost
from streamfw.outcome import Ack, Outcome
from streamfw_postgres.consume.deliveries import PostgresDelivery
from streamfw_postgres.consume.transaction import HandlerTransaction, QueueFacts
from streamfw_postgres.errors import DRIVER_ERRORS, translated
from streamfw_postgres.sessions.pool import HandlerPool, end, is_ended
from streamfw_postgres.sessions.settings import handler_cut
from streamfw_postgres.store.scripts import Statement, run_script
from streamfw_postgres.store.transaction import OWN_ROLE, UNGUARD, PostgresUnit, Publisher, forget_transaction

from .locked_claims import HandlerClaimConnection, LockedClaim


class LeasedTransaction(HandlerTransaction):
    """The transaction of rows that share their claim with others. `lease` gives them a lease first."""

    def __init__(
        self,
        source: TableSource[PostgresDelivery],
        queue: QueueFacts,
        pool: HandlerPool,
        publisher: Publisher,
        deliveries: Sequence[PostgresDelivery],
        lease: Callable[[Sequence[PostgresDelivery]], Awaitable[None]],
    ) -> None:
        super().__init__(source, queue, pool, publisher, deliveries)
        self._lease = lease

    async def __aenter__(self) -> Self:
        """See `HandlerTransaction.__aenter__`."""
        await self._lease(self._deliveries)
        return await super().__aenter__()


class LockedTransaction(PostgresUnit):
    """The transaction that locks some rows, with their handler inside. Each kind of table has a subclass."""

    def __init__(
        self,
        source: TableSource[Row],
        publisher: Publisher,
        deliveries: Sequence[Row],
        claim: LockedClaim,
        holder: HandlerClaimConnection,
    ) -> None:
        self._source = source
        self._publisher = publisher
        self._deliveries = deliveries
        self._claim = claim
        self._holder = holder
        self._pool = holder.pool
        self._savepoint = False

    @abstractmethod
    def _ending(self) -> list[Statement]:
        """Return the statements that end the rows."""

    @abstractmethod
    async def _committed(self) -> None:
        """Tell the source that the rows have ended."""

    @abstractmethod
    async def _free(self) -> None:
        """Tell the source that the transaction was rolled back."""

    def _not_begun(self) -> None:
        """Tell the source that the connection was lost before the handler began."""

    def belongs_to(self, connection: object) -> bool:
        """See `UnitOfWork.belongs_to`."""
        return self._source.belongs_to(connection)

    async def __aenter__(self) -> LockedTransaction:
        """Begin the handler's part. Raises `LeaseLost` if the connection was lost, and the row with it."""
        if self._claim.lost:
            self._not_begun()
            raise LeaseLost(self._deliveries[0], "its connection was lost before its handler began")
        self.connection = self._holder.connection
        link = getattr(self.connection, "_con", None) or self.connection
        self.link = link
        self._holder.entered = True
        try:
            if is_ended(link):
                raise ConnectionError("the connection was lost")
            self._prepared = link.prepared
            with self._holder.deadline():
                await self._open_with(["savepoint streamfw", link.restoring(), *self._guard()])
        except DRIVER_ERRORS as error:
            self._not_begun()
            await self._broken()
            raise translated(error, "beginning a handler's transaction") from error
        self._savepoint = True
        self._hand_over()
        return self

    async def finish(self, outcome: Outcome) -> None:
        """Commit, or roll back and settle. Raises `BrokerError` if nothing was committed. If a deferred constraint
        refuses the commit, the handler has failed and the row stays locked. After other errors the row is free."""
        if not isinstance(outcome, Ack):
            await self._leave()
            errors = await self._source.settle([Settlement(one, outcome) for one in self._deliveries])
            if errors:
                raise errors[0]
            return
        await self._take_back()
        try:
            if not self.connection.is_in_transaction():
                await self._broken()
                raise BrokerRefused("Postgres: a handler said commit or rollback itself, which let go of its message")
            # Deferred constraints come first: a failure at the commit would release the rows.
            script = [UNGUARD, "set constraints all immediate", OWN_ROLE, *self._last_statements(), *self._ending()]
            with self._holder.deadline():
                await run_script(self.link, [*script, "commit"], self._prepared)
        except DRIVER_ERRORS as error:
            known = self._holder.limit() or translated(error, "ending a handler's transaction")
            # After a serialization failure, this snapshot can never be committed.
            if not isinstance(known, BrokerRefused) or is_ended(self.connection):
                await self._broken()
            raise known from error
        except asyncio.CancelledError:
            end(self.connection)  # it may be committed or not
            await self._broken()
            raise
        self._savepoint = False
        self._holder.entered = False
        forget_transaction(self.link)
        await self._holder.drop()
        self._publisher.committed()
        await self._committed()

    async def _broken(self) -> None:
        self._savepoint = False
        self._holder.entered = False
        forget_transaction(self.link)
        await self._free()

    async def _leave(self) -> None:
        """Roll the handler's writes back. The row stays locked."""
        if not self._savepoint:
            return
        self._savepoint = False
        self._holder.entered = False
        await self._take_back()
        try:
            with self._holder.deadline():
                await self.connection.execute("rollback to streamfw")
        except DRIVER_ERRORS:
            await self._broken()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        """Roll the handler's writes back, unless `finish` was called. The delivery stays open. Raises like
        `HandlerTransaction.__aexit__`."""
        lost = isinstance(error, DRIVER_ERRORS) and is_ended(self.connection)
        await self._leave()
        if lost:
            raise self._holder.limit() or handler_cut(error) from error

"""The base of the components that run handlers in a transaction of an ORM."""

from __future__ import annotations

import sys
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, Callable, Iterable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from typing import ClassVar, Final

from streamfw.brokerkit.private import PrivateParts
from streamfw.brokerkit.store.host import HOST
from streamfw.component import Component, ComponentUse, RunningApp
from streamfw.contracts.store.sql import Loan, Origin, SqlStore
from streamfw.contracts.store.transactions import Terms, Transactions, UnitOfWork
from streamfw.errors import BrokerError, BrokerRefused, BrokerUnavailable
from streamfw.outcome import Ack, Outcome
from streamfw.unit_of_work import CURRENT_UNIT
from streamfw.vocabulary.middleware import Call

from .escapes import Warnings

SESSION: Final = object()
"""Stands for the session among the arguments of a handler, until `Loan.call` has made it."""


class Orm(Component, ABC):
    """Lends its connections to the transactions of the broker `store`, or of any broker.

    `session`: the class of its sessions. None: handlers use it without a parameter. `driver`: the name of its database
    driver, if known at build.
    """

    implicit: ClassVar[Callable[[], Orm] | None] = None
    """Makes the ORM of `def` handlers without a session. Set by the Django application."""
    session: type | None = None
    driver: str | None = None
    _joins = False

    def __init__(self, store: str | None) -> None:
        self.store = store
        self._stores: set[str] = set()

    @abstractmethod
    async def _lend(self, origin: Origin | None) -> Loan:
        """Take a connection. Raises the errors of the ORM."""

    def _private_parts(self) -> Iterable[PrivateParts]:
        """Return what the transactions of this app need of the ORM."""
        return ()

    def _joining(self, call: Call) -> Call:
        """Return `call` so that all of the ORM's sessions in it join its transaction. Only called if it `_joins`."""
        return call

    async def _lend_beside_memory(self) -> Loan:
        """Take a connection on which no store works. So it may be that of a test, whose transaction is open."""
        return await self._lend(None)

    async def lend(self, origin: Origin | None, beside_memory: bool = False) -> Loan:
        """See `Lender.lend`."""
        try:
            if beside_memory:
                return await self._lend_beside_memory()
            return await self._lend(origin)
        except BrokerError:
            raise
        except Exception as error:
            if beside_memory and (host := HOST.get()) is not None:  # no outage, which would pass
                host.report(error, "when the transaction of a handler was to begin")
            text = str(error).partition("\n")[0][:300]
            kind = BrokerRefused if isinstance(error, TypeError | AttributeError | ImportError) else BrokerUnavailable
            raise kind(f"the ORM has no connection: {type(error).__name__}: {text}") from error

    def check(self, use: ComponentUse) -> Iterable[str]:
        """See `Component.check`."""
        if self.store is not None and self.store not in use.brokers:
            yield f"store={self.store!r}: there is no such broker"
        self._stores = {one.store for one in use.subscribers if one.store and use.brokers[one.store].offers(SqlStore)}
        yield from (parts.problem for parts in self._private_parts() if parts.problem)
        for store in sorted(self._stores):
            connection = SqlStore.of(use.brokers[store].new_connection())
            drivers = connection.orm_drivers
            if self.driver not in (None, *drivers):
                yield f"its database uses {self.driver}: that of {store!r} is needed, with {' or '.join(drivers)}"
            elif self.driver is not None:
                yield from connection.driver_mistakes(self.driver)

    async def begin(self, app: RunningApp) -> None:
        """Open a transaction, so that a wrong database ends the start."""
        for store in self._stores if self.driver is not None else ():
            unit = Transactions.of(app.connection(store)).transaction()
            assert isinstance(unit, UnitOfWork)
            unit.terms = Terms(lender=self)
            async with unit:
                pass


def on_loan(handler: Callable[..., object]) -> Callable[..., object]:
    """Return `handler` so that it runs on the ORM's connection of the current transaction."""

    def call(*args: object, **kwargs: object) -> object:
        unit = CURRENT_UNIT.get()
        loan = None if unit is None else unit.loan
        assert loan is not None
        loan.calls += 1
        return loan.call(handler, args, kwargs)

    return call


def watch_orms(warns: bool, locks_file: bool = False) -> None:
    """Begin to notice escapes through the ORMs that the program has imported.

    `warns`: the setting `transaction_warnings`. `locks_file`: whether a handler has its transaction in SQLite.
    """
    Warnings.are_on = warns
    if warns and "django.db" in sys.modules:
        from .django_escapes import watch_connections

        watch_connections()
    if getattr(sys.modules.get("sqlalchemy"), "__version__", "").startswith("2."):
        from .sqlalchemy_escapes import refuse_locked_writes, watch_engines

        if locks_file:
            refuse_locked_writes()
        if warns:
            watch_engines()


def is_lost(driver: object) -> bool:
    """Return whether the connection of a driver has ended. The ORM does not see the errors of the store's statements,
    and would keep it for ever."""
    closed = getattr(driver, "closed", False) or getattr(driver, "is_closed", bool)()  # psycopg, asyncpg
    return bool(closed or not getattr(driver, "open", True))  # PyMySQL, mysqlclient


@asynccontextmanager
async def beside_memory(orm: Orm, entered: AbstractAsyncContextManager[UnitOfWork]) -> AsyncGenerator[UnitOfWork, None]:
    """Yield a transaction of the memory broker that commits one of `orm` first."""
    async with entered as unit:
        loan = await orm.lend(None, beside_memory=True)
        unit.loan = loan
        unit.watch = loan.watch
        finish = unit.finish

        async def finish_both(outcome: Outcome) -> None:
            unit.loan = None
            await loan.end(isinstance(outcome, Ack))
            await finish(outcome)

        vars(unit)["finish"] = finish_both
        try:
            yield unit
        finally:
            if unit.loan:
                await loan.end(False)

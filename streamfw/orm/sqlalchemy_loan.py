"""A connection of SQLAlchemy for one transaction, and the session that a handler takes as a parameter."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Any, TypeAlias, cast

from sqlalchemy import Connection, Engine, Transaction, event, inspect, util
from sqlalchemy.engine import NestedTransaction
from sqlalchemy.exc import DBAPIError, InvalidRequestError
from sqlalchemy.orm import Session, SessionTransaction, sessionmaker

from streamfw.brokerkit.private import sqlalchemy as private
from streamfw.brokerkit.private.pools import discard_idle
from streamfw.brokerkit.private.sqlalchemy import LentConnection
from streamfw.brokerkit.store.callers import binds_of_session
from streamfw.brokerkit.store.host import in_handler_thread
from streamfw.contracts.store.sql import Loan, Undo
from streamfw.contracts.store.watch import StatementWatch, ended_within
from streamfw.outcome.asking import as_success, reason_to_undo
from streamfw.outcome.reading import MAY_SUCCEED
from streamfw.unit_of_work import context_after_commit
from streamfw.util.contexts import apart

from .base import SESSION, is_lost
from .sqlalchemy_savepoints import begin_on_sqlite, follow, take_savepoint
from .sqlalchemy_waits import report_waits_of

if TYPE_CHECKING:  # it needs greenlet
    from sqlalchemy.ext.asyncio import AsyncEngine, async_sessionmaker


Maker: TypeAlias = "async_sessionmaker[Any] | sessionmaker[Any]"


class SessionLoan(Loan):
    """Uses the blocking API throughout. For an async engine, that runs in a greenlet, as in SQLAlchemy itself."""

    _connection_class = LentConnection

    def __init__(self, maker: Maker, blocking: bool) -> None:
        self._maker = maker
        self._blocking = blocking
        self._run = in_handler_thread if blocking else util.greenlet_spawn
        self._stack = ExitStack()
        self.watch = StatementWatch()
        # Each with the context variables of its handler, and its `StatementWatch.point`.
        self._flushed: list[tuple[Session, Context, Callable[[], bool]]] = []
        self._session: Session | None = None  # while its handler runs
        self._failed: Session | None = None
        self._given: object = None  # the session as its handler got it
        self._read_later = False
        self._on_asyncpg = False
        self._joined: set[SessionTransaction] = set()  # those of the last call that have publishes or steps
        self._begun_early: SessionTransaction | None = None  # by `join`, and not yet by the handler

    def open(self, engine: Engine | AsyncEngine) -> None:
        plain = engine if isinstance(engine, Engine) else engine.sync_engine
        report_waits_of(plain)
        connection = self._connection_class(plain)
        self._connection = connection
        self._stack.enter_context(connection)
        self._bind: object = connection
        if not self._blocking:
            from sqlalchemy.ext.asyncio import AsyncConnection

            self._bind = AsyncConnection(cast("AsyncEngine", engine), connection)
        # A listener of `engine_connect` may have begun a transaction, or rolled one back.
        self._transaction: Transaction = connection.get_transaction() or connection.begin()
        connection.rolled_back = False
        self.driver = connection.connection.driver_connection
        self._adapter = connection.connection.dbapi_connection
        self._stack.callback(self._discard_if_lost)
        self._on_asyncpg = connection.dialect.driver == "asyncpg"
        if self._on_asyncpg and not private.ASYNCPG_ADAPTER.problem:
            self.isolation = cast(Any, self._adapter).isolation_level
            if private.keeps_statements(self._adapter):
                self._prepared = connection.info.setdefault("streamfw.prepared", set())
        connection.watch = self.watch

    def open_within(self, connection: Connection) -> None:
        """Begin a savepoint on the connection of a blocking test."""
        self._bind = cast(LentConnection, connection)
        self._connection = self._bind
        self._transaction = connection.begin_nested() if connection.in_transaction() else connection.begin()
        self.driver = connection.connection.driver_connection
        self._adapter = connection.connection.dbapi_connection
        self._stack.callback(self._transaction.close)
        follow(connection, self.watch, self._stack)

    def without_store(self) -> None:
        """Note that no store will send ``BEGIN``."""
        event.listen(self._connection, "savepoint", begin_on_sqlite)

    async def savepoint(self, name: str) -> Undo:
        """See `Loan.savepoint`."""
        transaction = self._transaction
        roll_back = await take_savepoint(self._run, self._connection, name)

        async def undo() -> None:
            if self._transaction is not transaction:  # on a test's connection, the savepoint has ended with it
                await self._run(self._transaction.rollback)
                await self.forget_call()
            await roll_back()

        return undo

    def _discard_if_lost(self) -> None:
        if self._is_stale:
            discard_idle(self._connection.engine.pool)
        if self.lost or is_lost(self.driver):
            self._connection.invalidate()

    def begun(self, transaction: object) -> None:
        """See `Loan.begun`."""
        if not self._on_asyncpg:
            return
        if not private.ASYNCPG_ADAPTER.problem:
            private.tell_adapter(self._adapter, transaction)
        elif transaction is not None:  # the maker got its engine after the start
            private.ASYNCPG_ADAPTER.require()

    def handle(self) -> object:
        """See `Loan.handle`."""
        return self._bind if self._given is None else self._given

    def _covers(self, using: object) -> bool:
        """See `Loan._covers`."""
        return super()._covers(using) or self._connection in binds_in(using)

    def call(self, handler: Callable[..., object], args: Sequence[object], kwargs: Mapping[str, object]) -> object:
        """See `Loan.call`. Each call has a session of its own, whose ``commit()`` only flushes."""
        session = self._maker(bind=self._bind, binds=None, join_transaction_mode="rollback_only")
        self._given = session
        plain = cast(Session, getattr(session, "sync_session", session))
        connection = self._connection
        vars(plain)["get_bind"] = lambda *_, **__: connection  # a routing session must not leave the transaction
        self._stack.callback(plain.close)
        for name, method in (("begin", self._begin), ("close", self._close)):
            vars(plain)[name] = partial(method, plain)
            self._stack.callback(vars(plain).pop, name, None)  # a cycle would leave the session to the collector
        self._session = plain
        self._read_later = False
        self._joined = set()
        bound = partial(
            handler,
            *(session if one is SESSION else one for one in args),
            **{name: session if one is SESSION else one for name, one in kwargs.items()},
        )
        if not self._blocking:
            return self._call_async(cast("Callable[[], Awaitable[object]]", bound), plain)
        try:
            result = bound()
        except MAY_SUCCEED as raised:
            result = as_success(raised)
        except InvalidRequestError as raised:
            result = raised
        finally:
            self._session = None
            self._failed = plain
        return self._flush(plain, result)

    def _begin(self, session: Session, nested: bool = False) -> SessionTransaction:
        """SQLAlchemy would send ``SAVEPOINT`` only with its own next statement."""
        early = self._begun_early
        self._begun_early = None
        if not nested and early is not None and early is session.get_transaction():
            return early
        transaction = type(session).begin(session, nested=nested)
        if nested:
            session.connection()
        return transaction

    def _close(self, session: Session) -> None:
        """A publish must not be committed without the objects that were added."""
        if session is self._session and session.is_active and session.get_transaction() in self._joined:
            session.flush()
        type(session).close(session)

    async def _call_async(self, handler: Callable[[], Awaitable[object]], session: Session) -> object:
        try:
            result = await handler()
        except MAY_SUCCEED as raised:
            result = as_success(raised)
        except InvalidRequestError as raised:
            result = raised
        finally:
            self._session = None
            self._failed = session
        return await util.greenlet_spawn(self._flush, session, result)

    def _flush(self, session: Session, result: object) -> object:
        error = result if isinstance(result, InvalidRequestError) else None
        if error is None and reason_to_undo(result) is not None:
            return result
        if not self._transaction.is_active:
            raise ended_within("session.begin_nested()") from error
        if error is not None:
            raise error
        if self._read_later:
            _load_expired(session)
        if (transaction := session.get_transaction()) is not None:
            private.prepare_commit(transaction)
            self._flushed.append((session, context_after_commit(), self.watch.point()))
        return result

    async def join(self, for_step: bool = False) -> None:
        """See `Loan.join`. It leaves the session's connection alone, because a listener may be the caller."""
        session = self._session
        savepoint = None if session is None else session.get_nested_transaction()
        if not self._transaction.is_active or (savepoint is not None and private.is_rolled_back(savepoint)):
            raise ended_within("session.begin_nested()")
        if session is None:
            return
        self._read_later |= for_step
        if (transaction := session.get_transaction()) is None:  # or a rollback would do nothing
            transaction = await self._run(session.begin)
            self._begun_early = transaction
        if not self._joined:
            event.listen(session, "after_soft_rollback", self._rolled_back)
        self._joined.add(transaction)

    def _rolled_back(self, _: Session, transaction: SessionTransaction) -> None:
        """A session that has sent no statement does not tell its connection."""
        if transaction in self._joined and self._transaction.is_active:
            self._transaction.rollback()

    async def keep_call(self) -> None:
        """See `Loan.keep_call`. What was published must not be committed without the objects that were added."""
        await super().keep_call()
        if self._failed is not None and self._joined:
            await self._run(self._failed.flush)

    async def flush_call(self) -> None:
        """See `Loan.flush_call`."""
        if self._failed is not None:
            await self._run(self._failed.flush)

    async def forget_call(self) -> None:
        """See `Loan.forget_call`."""
        await self._run(self._forget_call)

    def _forget_call(self) -> None:
        if self._failed is not None:
            self._failed.close()
        if not self._transaction.is_active and isinstance(self._transaction, NestedTransaction):  # within a test's
            self._transaction = self._connection.begin_nested()
            self._stack.callback(self._transaction.close)
        if not self._transaction.is_active and not self._connection.invalidated:
            self._connection.rollback()
            self._transaction = self._connection.begin()
            self._connection.rolled_back = False

    def own_error(self, error: Exception) -> Exception:
        """See `Loan.own_error`. asyncpg's errors pass through SQLAlchemy's adapter first."""
        dialect = self._connection.dialect
        base: type[Exception] = dialect.loaded_dbapi.Error
        if self._on_asyncpg and not isinstance(error, base):
            try:
                private.raise_adapted(self._adapter, error)
            except (base, type(error)) as adapted:
                error = adapted
        if not isinstance(error, base):
            return error
        own = DBAPIError.instance(None, None, error, base, dialect=dialect)
        own.__cause__ = error
        return own

    async def end(self, commit: bool) -> None:
        """See `Loan.end`."""
        await self._run(partial(self._end, commit))

    def _end(self, commit: bool) -> None:
        with self._stack:
            if hasattr(self, "_connection"):
                self._connection.watch = None
            if commit:
                self._transaction.commit()
                kept = [(session, context) for session, context, stands in self._flushed if stands()]
                for session, context in reversed(kept):  # the stack goes on after an error of a listener
                    session.expire_on_commit = False  # once it is closed, nothing could be loaded again
                    self._stack.callback(self._tell_listeners, session, context)

    def _tell_listeners(self, session: Session, context: Context) -> None:
        if self._blocking:
            context.run(session.commit)
        else:  # what a listener awaits runs outside of its greenlet
            util.await_only(apart(util.greenlet_spawn, session.commit, context))


def binds_in(using: Any) -> list[object]:
    """Return the blocking engines and connections behind a value of ``using=``."""
    if hasattr(using, "session_factory"):  # a scoped session
        using = using()
    session = getattr(using, "sync_session", using)
    if isinstance(session, Session):
        return binds_of_session(session)
    return [getattr(using, "sync_connection", using)]


def _load_expired(session: Session) -> None:
    """Load what a step may read after the commit, because the session is closed then."""
    session.flush()
    for one in list(session):
        if names := inspect(one).expired_attributes:
            with suppress(InvalidRequestError):  # its row is gone
                session.refresh(one, list(names))

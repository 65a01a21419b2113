"""The connections of SQLAlchemy that share a handler's transaction."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator, Mapping
from contextlib import contextmanager, suppress
from functools import cached_property, partial
from typing import Any, Final, TypeVar, cast

from sqlalchemy import Connection, CursorResult, Engine, PoolProxiedConnection, RootTransaction
from sqlalchemy.engine.interfaces import IsolationLevel
from sqlalchemy.exc import DBAPIError, InvalidRequestError
from sqlalchemy.orm import Session, SessionTransaction, SessionTransactionOrigin

from streamfw.brokerkit.private.sqlalchemy import (
    LentConnection,
    SharedConnection,
    autobegin,
    commits_each_statement,
    has_unread_rows,
)
from streamfw.brokerkit.store.conflicts import is_conflict
from streamfw.contracts.store.own_commits import without_commits
from streamfw.errors import BrokerRefused
from streamfw.orm.effects import NAMED_LOCKS, Effect, Statement, parsed
from streamfw.orm.escapes import warn_once
from streamfw.orm.sqlalchemy_functions import effect_on, forget_functions, writers_in

from .filters import note_filters
from .ledger import Work
from .scope import Scope, current_scope
from .turns import EVERYTHING, Reservation
from .unflushed import has_changes

T = TypeVar("T")
_STRICTNESS: Final = {"REPEATABLE READ": 1, "SERIALIZABLE": 2}
_CONFLICT: Final = "the database asks to repeat the transaction, and a session cannot do that alone"
_OVERTAKEN: Final = (
    "a session goes on after another task of this handler has used its rows or tables. Joined sessions share their "
    "locks, so an update could be lost. Commit the session before it waits for long, or starts that task"
)
_AFTER_ERROR: Final = (
    "a statement has failed, and its session went on without a rollback. Postgres discards that session's writes. Put "
    "what may fail inside session.begin_nested()"
)
_PASSED: Final = (
    "a joined session has written here, and another task of its handler has stopped waiting for its commit. That task "
    "can read the uncommitted rows. Commit the session before it waits for long"
)


class Host(LentConnection):
    """The connection on which the transaction runs. A handler's session parameter uses it between the guests."""

    def _execute_context(self, dialect: Any, constructor: Any, statement: Any, *args: Any, **more: Any) -> Any:
        scope = current_scope()
        if scope is None or scope.host is not self or scope.is_in_statement():
            return super()._execute_context(dialect, constructor, statement, *args, **more)
        facts = parsed(str(statement))
        with scope.as_handler(only_reads=facts.effect is Effect.READ):
            effect = effect_on(self, facts)
            if effect > Effect.READ:
                _note_change_of_parameter(scope, facts)
            scope.named_locks.before(facts)
            result = super()._execute_context(dialect, constructor, statement, *args, **more)
            scope.named_locks.after(facts)
            if effect is Effect.READ:
                scope.ledger.known_uses += 1
            _note_stream(scope, result)
            return result

    async def for_store(self, work: Callable[[], Awaitable[T]], writes: bool) -> T:
        """See `Caller.run`."""
        scope = current_scope()
        if scope is None or scope.host is not self:
            return await work()

        def counted() -> Awaitable[T]:
            scope.watch.use()
            return work()

        return await scope.for_store(counted)


class _WatchedConnection:
    """Stands for a pooled connection, and calls `on_use` when a program reaches for the driver behind it."""

    __class__ = PoolProxiedConnection  # type: ignore[assignment]  # for `isinstance`
    _on_use: Callable[[], None]

    def __init__(self, pooled: PoolProxiedConnection, on_use: Callable[[], None]) -> None:
        vars(self).update(_pooled=pooled, _on_use=on_use)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._pooled, name, value)

    def __getattr__(self, name: str) -> object:
        if name not in ("info", "record_info", "is_valid", "is_detached"):
            self._on_use()
        return getattr(self._pooled, name)


class Guest(SharedConnection):
    """A connection whose transactions are parts of the handler's. `session`: the one that has opened it."""

    session: Session | None = None

    def __init__(self, scope: Scope, engine: Engine) -> None:
        scope.admit()
        super().__init__(engine, scope.host)
        self.watch = scope.watch
        self.position = scope.ledger.new_position()
        self._scope = scope
        self._owner = scope.caller()
        self._work = Work()
        self._reservation: Reservation | None = None
        self._error: BaseException | None = None  # after which Postgres would refuse all but a rollback
        self._is_busy = False
        self._is_of_store = False
        self._is_beginning = False
        self._pooled = super().connection
        if engine is not scope.host.engine:
            self.check_options(engine.get_execution_options())
        scope.guests.add(self)

    def has_written(self) -> bool:
        """See `Work.has_written`."""
        return self._work.has_written

    def note_session(self, session: Session) -> None:
        """Note a session that uses it. A plugin may bind a further one to the connection of the first."""
        if self.session is None or not self.session.in_transaction():
            self.session = session
        self._scope.use_of(session)
        self._scope.note_use(session)

    def check_options(self, options: Mapping[str, object]) -> None:
        """Refuse a stricter isolation than the transaction has."""
        wanted = _level_in(options.get("isolation_level"))
        if wanted not in _STRICTNESS:
            return
        actual = self.get_isolation_level()
        if _STRICTNESS.get(actual, 0) < _STRICTNESS[wanted]:
            why = f"a session asks for {wanted}, but the handler's transaction has begun with {actual}"
            self._scope.fail(f"{why}. Give the engine of Sessions(..) isolation_level={wanted!r}")

    def get_isolation_level(self) -> IsolationLevel:
        """Return that of the handler's transaction."""
        with self._reserved(only_reads=True):
            return self._scope.host.get_isolation_level()

    def _protects_reads(self) -> bool:
        """Return whether the database would keep another transaction from overwriting what this one has read."""
        level = _level_in(self.get_execution_options().get("isolation_level") or self.default_isolation_level)
        if self.dialect.name == "postgresql":
            return level in _STRICTNESS
        return level == "SERIALIZABLE" and self.dialect.name != "sqlite"  # sqlite3 begins only at a write

    @property
    def connection(self) -> PoolProxiedConnection:
        """The driver's connection. Plugins compare those of all handlers, which is no use of it."""
        if self._scope.is_in_statement() or self._is_beginning:
            return super().connection
        return cast(PoolProxiedConnection, self._watched)

    @cached_property
    def _watched(self) -> _WatchedConnection:
        return _WatchedConnection(self._pooled, self._note_use_of_driver)

    def _note_use_of_driver(self) -> None:
        """The ledger cannot follow what a program sends there, such as ``COPY``."""
        scope = self._scope
        scope.admit()
        scope.ledger.is_unwatched = True
        if not self.in_transaction():
            if self.closed or self.dialect.driver == "asyncpg":  # its statements would commit by themselves
                return
            self.begin()
        scope.ledger.add(self._work, Effect.UNKNOWN)

    # -- statements

    def _execute_context(self, dialect: Any, constructor: Any, statement: Any, *args: Any, **more: Any) -> Any:
        sql = str(statement)
        facts = parsed(sql)
        if facts.effect is Effect.UNKNOWN and (neutral := without_commits(sql, scripts=False)) is not sql:
            if facts.verb in ("commit", "end"):
                self._keep()
            return self.exec_driver_sql(neutral)
        options = args[1]
        streams = bool(options.get("stream_results") or options.get("yield_per"))
        ledger = self._scope.ledger
        with self._statement(facts, streams) as position:
            ledger.known_uses += 1
            self._scope.named_locks.before(facts)
            with self._scope.watch.statement(sql):
                result = Connection._execute_context(self, dialect, constructor, statement, *args, **more)
            self._scope.named_locks.after(facts)
            _note_stream(self._scope, result)
            note_filters(self.session, statement)
            if _has_changed_nothing(facts, sql, result):
                ledger.note_no_write(self._work, position)
            return result

    async def for_store(self, work: Callable[[], Awaitable[T]], writes: bool) -> T:
        """See `Caller.run`."""
        scope = self._scope

        async def as_own() -> T:
            before = scope.watch.uses
            self._is_of_store = True
            try:
                return await work()
            finally:
                self._is_of_store = False
                if scope.unit._cheap_savepoints:  # memory keeps the messages in the handler's own transaction
                    scope.ledger.known_uses += scope.watch.uses - before

        return await scope.within(self._statement(Statement("", Effect.WRITE if writes else Effect.READ)), as_own)

    @contextmanager
    def _statement(self, facts: Statement, streams: bool = False) -> Generator[int, None, None]:
        ledger = self._scope.ledger
        with self._reserved(only_reads=facts.effect is Effect.READ):
            self._refuse_after_error()
            # On SQLite no query writes, and under a test app a savepoint would keep the locks of reads.
            if facts.effect > Effect.READ or self.dialect.name != "sqlite":
                ledger.prepare(self._work)
            effect = effect_on(self, facts)
            if effect is Effect.WRITE:
                self._scope.changed_tables.update(facts.tables)
            if effect is not facts.effect:
                self._work.functions |= writers_in(self.dialect, facts)
            if self._reservation is not None:
                self._reservation.excludes_readers |= streams
                self._note_tables(self._reservation, facts, effect)
            position = ledger.add(self._work, max(effect, Effect.STATE) if streams else effect)
            earlier_error = self._scope.watch.error
            try:
                yield position
            except BaseException as error:
                if is_conflict(error):  # the snapshot is the handler's, so a new try of the session would fail again
                    ledger.refuse(_CONFLICT, error)
                elif self._scope.watch.error is not earlier_error or not isinstance(error, Exception):
                    self._note_failure(error, effect)
                raise
            finally:
                if commits_each_statement(self):
                    self._end(0)

    def _note_tables(self, reservation: Reservation, facts: Statement, effect: Effect) -> None:
        """Tell the reservation on what a statement relies, and what it changes."""
        if reservation.is_overtaken(only_reads=effect is Effect.READ):
            self._scope.fail(_OVERTAKEN)
        if effect is Effect.READ:
            if self._protects_reads():
                reservation.tables |= facts.tables
                reservation.excludes_readers = True
            return
        is_opaque = effect is not facts.effect or effect in (Effect.STATE, Effect.UNKNOWN) or facts.verb == "call"
        if self._is_of_store or not (facts.tables or is_opaque):
            return
        tables = facts.tables | {EVERYTHING} if is_opaque else facts.tables
        reservation.tables |= tables
        reservation.is_exclusive = True
        reservation.note_change(tables)

    def _note_failure(self, error: BaseException, effect: Effect) -> None:
        """Postgres has aborted the transaction. It is made usable at once, because others may run before this guest
        rolls back."""
        if effect < Effect.UNKNOWN:
            forget_functions(self.dialect)
        has_reached_server = isinstance(error, DBAPIError) or not isinstance(error, Exception)
        if self.dialect.name != "postgresql" or not has_reached_server or self._error is not None:
            return
        self._error = error
        self._scope.ledger.add(self._work, Effect.UNKNOWN)
        if not self._scope.is_left_behind():
            self._scope.ledger.undo(self._work, len(self._work.levels) - 1)

    def _refuse_after_error(self) -> None:
        if self._error is not None:
            self._scope.fail(_AFTER_ERROR, self._error)

    @contextmanager
    def _reserved(self, only_reads: bool) -> Generator[None, None, None]:
        scope = self._scope
        was_busy = self._is_busy
        self._is_busy = True
        try:
            if self._reservation is None and not scope.is_in_statement():
                self._reservation = scope.reserve(only_reads, self._owner)
                self._reservation.on_pass = self._warn_if_written
            with scope.alone():
                scope.before_statement()
                yield
        finally:
            self._is_busy = was_busy
            relies_on_reads = self._reservation is not None and bool(self._reservation.tables)
            if self._work.strongest is Effect.READ and not relies_on_reads and not was_busy:
                self._end_reservation()

    def _warn_if_written(self) -> None:
        work = self._work
        if work.has_written:
            warn_once(work.place or "a handler", _PASSED)

    def _end_reservation(self) -> None:
        if self._reservation is not None:
            self._reservation.end()
            self._reservation = None

    # -- transactions

    def _begin_impl(self, transaction: RootTransaction) -> None:
        self._is_beginning = True
        try:
            super()._begin_impl(transaction)
        finally:
            self._is_beginning = False

    def _commit_impl(self) -> None:
        self._keep()
        if self.session is not None and not self.session.is_active:  # the session commits, not just its connection
            self._scope.use_of(self.session).note_commit(self.session)
            self._scope.tell_listeners_later(self.session)

    def _rollback_impl(self) -> None:
        self._undo(0)

    def _savepoint_impl(self, name: str | None = None) -> str:
        self._refuse_after_error()
        return str(self._work.begin_nested())

    def _release_savepoint_impl(self, name: str) -> None:
        self._keep(int(name))

    def _rollback_to_savepoint_impl(self, name: str) -> None:
        self._undo(int(name))

    def _keep(self, depth: int = 0) -> None:
        try:
            self._scope.admit()
            self._refuse_after_error()
        except BrokerRefused:
            self._end_reservation()  # SQLAlchemy does not roll back after a failed commit
            raise
        self._end(depth)

    def _undo(self, depth: int) -> None:
        scope = self._scope
        if depth >= len(self._work.levels):
            scope.fail("a session rolls back to a savepoint that a commit has ended")
        if (
            self._reservation is not None
            and self._reservation.was_passed
            and self._work.levels[depth].first_write is not None
        ):
            scope.ledger.refuse(_OVERTAKEN, work=self._work)  # the other task may have relied on its rows
        try:
            if not scope.is_left_behind():
                with scope.alone():
                    if not scope.is_left_behind():  # the handler may have ended during the wait
                        scope.ledger.undo(self._work, depth)
        except BaseException as error:
            scope.ledger.refuse("the rollback of a session was cancelled", error)
            raise
        finally:
            if scope.is_left_behind():  # its writes are still there, so the ledger must keep it open
                self._end_reservation()
            else:
                self._end(depth)

    def _end(self, depth: int) -> None:
        self._error = None
        self._scope.ledger.end(self._work, depth)
        if depth == 0:
            self._work = Work()
            if (
                self._reservation is None or NAMED_LOCKS not in self._reservation.tables
            ):  # those can outlast a transaction
                self._end_reservation()

    def close(self) -> None:
        """See `SharedConnection.close`."""
        try:
            super().close()
        finally:
            self._scope.guests.discard(self)
            self._end_reservation()

    def dismiss(self, failed: bool) -> None:
        """See `Scope.dismiss`."""
        transaction = None if self.session is None else self.session.get_transaction()
        if self.session is not None and transaction is not None and not self._is_busy:
            with suppress(InvalidRequestError):  # a task that was left behind is using it
                if failed:
                    self.session.rollback()
                elif not self.session.in_nested_transaction():
                    self._leave_session(self.session, transaction)
        self._end_reservation()

    def _leave_session(self, session: Session, transaction: SessionTransaction) -> None:
        """Until the scope is over, a provider may yet commit the session's unflushed changes."""
        if self._scope.is_over:
            transaction.close()
            return
        if transaction.origin is SessionTransactionOrigin.BEGIN:
            return  # a `with` block would skip the commit of a closed transaction
        has_unflushed = has_changes(session)
        if has_unflushed or self._work.strongest is Effect.LOCK:
            self._end(0)  # keeps the locks and settings for that commit
        transaction.close()
        if has_unflushed:
            autobegin(session)


def _note_change_of_parameter(scope: Scope, facts: Statement) -> None:
    """The session parameter ends only with the handler, so it cannot keep others waiting. They can overtake it."""
    reservation = scope.root_reservation
    reservation.owner = scope.caller()
    if reservation.is_overtaken(only_reads=False):
        scope.fail(_OVERTAKEN)
    if facts.effect is Effect.LOCK:
        reservation.tables |= facts.tables
    reservation.note_change(facts.tables)


def _level_in(option: object) -> str:
    return str(option).upper().replace("_", " ")


def _has_changed_nothing(facts: Statement, sql: str, result: CursorResult[Any]) -> bool:
    """An update under a condition is a common way to check a balance."""
    return facts.verb in ("update", "delete") and ";" not in sql and not result.returns_rows and result.rowcount == 0


def _note_stream(scope: Scope, result: CursorResult[Any]) -> None:
    if scope.host.dialect.name in ("mysql", "mariadb") and has_unread_rows(result):
        scope.is_streaming = partial(has_unread_rows, result)

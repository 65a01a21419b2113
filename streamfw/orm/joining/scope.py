"""The guests of one message or batch, and the order of their statements."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Generator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from functools import partial
from typing import Final, NamedTuple, NoReturn, Protocol, TypeVar, cast
from weakref import WeakKeyDictionary

from sqlalchemy import Connection, util
from sqlalchemy.orm import Session

from streamfw.brokerkit.store.host import in_handler_thread
from streamfw.contracts.store.transactions import UnitOfWork
from streamfw.contracts.store.watch import outlived
from streamfw.errors import BrokerRefused
from streamfw.message import Message, MessageBatch
from streamfw.orm.sqlalchemy_savepoints import lock_on_sqlite
from streamfw.outcome.asking import keeps_writes
from streamfw.outcome.reading import DELIBERATE
from streamfw.unit_of_work import CURRENT_UNIT, context_after_commit
from streamfw.util.contexts import apart
from streamfw.vocabulary.middleware import Call

from .kept_sessions import KeptSessions
from .ledger import Ledger
from .listeners import LateListeners
from .named_locks import NamedLocks
from .stale import SessionUse, correct_if_stale, mark_stale, moment
from .turns import Mutex, Reservation
from .unflushed import UnflushedChanges

T = TypeVar("T")
_BLOCKS_LOOP: Final = (
    "a blocking session would stop the event loop, which the transactions of other handlers need to release their "
    "locks: write the handler with `def`, or use the session in asyncio.to_thread(..). If a provider or middleware "
    "commits the session, flush it in the handler"
)
_STREAMING: Final = "MySQL runs no other statement while a joined session streams its rows. Read them all first"


class Member(Protocol):
    """See `Guest`."""

    position: int

    def dismiss(self, failed: bool) -> None: ...

    def has_written(self) -> bool: ...


class _ScriptDriver(Protocol):
    async def execute(self, script: str, /) -> object: ...


class _Visit(NamedTuple):
    """Where a task or thread stands in its scope. `call`: the position at which middleware has called it."""

    scope: Scope
    reservation: Reservation
    call: int


_VISIT: Final[ContextVar[_Visit]] = ContextVar("streamfw_visit")
_STATEMENT: Final[ContextVar[object]] = ContextVar("streamfw_statement")


def current_scope() -> Scope | None:
    """Return the scope of the calling handler, unless the caller acts outside of its transaction."""
    visit = _VISIT.get(None)
    if visit is None or visit.scope.unit is not CURRENT_UNIT.get(None):
        return None
    return visit.scope


class Scope:
    """Admits guests to the transaction `unit`, which runs on `host`. Its plain methods block as SQLAlchemy's do.

    - `guests`: those that are not closed.
    - `is_streaming`: returns whether a result still occupies the connection.
    - `began`: the `moment` of its start, or of the latest repetition of its handler.
    """

    def __init__(self, unit: UnitOfWork, host: Connection, listeners: LateListeners, named_locks: NamedLocks) -> None:
        assert unit.loan is not None
        self.unit = unit
        self.host = host
        self.watch = unit.loan.watch
        self.ledger = Ledger(self.watch, self._send, sends_scripts=host.dialect.driver == "asyncpg")
        self.guests: set[Member] = set()
        self.is_streaming: Callable[[], bool] = bool
        self.is_over = False
        self.blocking = not host.dialect.is_async
        self._loan = unit.loan
        self._loop = asyncio.get_running_loop()
        self.listeners = listeners
        self.named_locks = named_locks
        self.began = moment()
        self.changed_tables: set[str] = set()
        self._committed_keys: set[object] = set()
        self._sessions: WeakKeyDictionary[Session, list[SessionUse]] = WeakKeyDictionary()
        self._kept = KeptSessions(host.dialect, unit._subscriber or "a handler", self.ledger.new_position)
        self.root_reservation = Reservation(self.blocking)
        self._first_visit = _Visit(self, self.root_reservation, -1)
        self._undone_calls: list[range] = []
        self._mutex = Mutex(self.blocking)
        self._statement: object = None

    # -- the handler

    async def run(self, call: Call, given: Message | MessageBatch) -> object:
        """Make the call. Raises `BrokerRefused` instead of a success whose writes are not what its sessions meant."""
        token = _VISIT.set(self._first_visit)
        succeeded = False
        try:
            try:
                result = await call(given)
            except DELIBERATE as raised:
                result = raised
            await self._wait_for_statement()
            if keeps_writes(given, result):
                self.ledger.check_commit()
                succeeded = True
            return result
        except Exception:
            await self._wait_for_statement()
            raise
        finally:
            self.is_over = True
            self._loan.lost |= self._mutex.locked()
            _VISIT.reset(token)
            self._kept.note_end(failed=not succeeded)
            if not succeeded:  # as a step, because the program's own steps may still commit those changes
                self.watch.steps.append((None, self._kept.discard_changes))
            if self._sessions:
                self.watch.steps.append((None, self._mark_sessions_stale))
            if self.guests:
                await self._run(partial(self.dismiss, failed=not succeeded))

    async def _wait_for_statement(self) -> None:
        """End the scope. A task that the handler has left behind may be using the connection."""
        self.is_over = True
        await self._mutex.acquire_in_loop()
        self._mutex.release()

    def dismiss(self, failed: bool, since: int = 0) -> None:
        """Take the connection from open sessions, because a scoped session would use it for its next message. After a
        success, one that has written stays, because its provider may yet commit."""
        self._kept.note_end(failed, since)
        for guest in list(self.guests):
            if guest.position >= since and (failed or not guest.has_written()):
                guest.dismiss(failed)

    def leave_thread(self, failed: bool, since: int) -> None:
        """End the call of a `def` handler. Its thread may take the session to the next message, whose changes cannot be
        told from these. So discard them now, unless middleware or a step after the rollback may still commit them."""
        may_be_committed = self._visit().call >= 0 or any(otherwise for _, otherwise in self.watch.steps)
        if failed and not may_be_committed:
            self._kept.discard_changes(since)
        self.dismiss(failed, since)

    def note_use(self, session: Session) -> UnflushedChanges:
        """Note that the running call uses a session, and return the record of its unflushed changes."""
        return self._kept.note_use(session, self._visit().call)

    def use_of(self, session: Session) -> SessionUse:
        """Return the record of what the running call does with a session. Middleware can undo a single call."""
        uses = self._sessions.setdefault(session, [])
        call = self._visit().call
        if not uses or uses[-1].call != call:
            thread = threading.get_ident() if self.blocking else None
            uses.append(SessionUse(thread, call, self.changed_tables, self._committed_keys))
            uses[-1].note_begin(session)
        return uses[-1]

    def correct(self, session: Session) -> None:
        """Correct a session that has outlived a failed attempt."""
        self.note_use(session)
        correct_if_stale(session, self.began, self._sessions.setdefault(session, []))

    def _mark_sessions_stale(self, since: int = -1) -> None:
        for reference in self._sessions.keyrefs():  # a copy, because a thread may still add one
            session = reference()
            if session is None:
                continue
            uses = self._sessions[session]
            while uses and uses[-1].call >= since:
                use = uses.pop()
                self.listeners.forget(session, use.call)
                self._kept.note_failure(session)
                if session.identity_map:
                    mark_stale(session, use, _before_use_of_stale)

    def begin_call(self) -> Callable[[], Awaitable[None]]:
        """See `Loan._begin_call`."""
        position = self.ledger.new_position()
        _VISIT.set(self._visit()._replace(call=position))

        async def forget() -> None:
            self._undone_calls.append(range(position, self.watch.uses))
            _VISIT.set(self._visit()._replace(call=self.ledger.new_position()))
            await self._mutex.acquire_in_loop()
            self._mutex.release()
            self.ledger.forgive(position)
            await self._run(partial(self.dismiss, failed=True, since=position))
            self._kept.discard_changes(since=position)
            self._mark_sessions_stale(since=position)
            self.began = moment()

        return forget

    def tell_listeners_later(self, session: Session) -> None:
        """Turn the ``after_commit`` listeners of the running commit into a step."""
        if (tell := self.listeners.withhold(session, self._visit().call, self.blocking)) is None:
            return
        context = context_after_commit()
        self.ledger.known_uses += 1
        if self.blocking:
            self.watch.steps.append((partial(in_handler_thread, partial(context.run, tell)), None))
        else:
            self.watch.steps.append((partial(apart, util.greenlet_spawn, tell, context), None))

    # -- statements

    def is_left_behind(self) -> bool:
        """Return whether the caller belongs to a call that has ended."""
        call = self._visit().call
        return self.is_over or any(call in undone for undone in self._undone_calls)

    def admit(self) -> None:
        """Raise `BrokerRefused` if the caller must not use the transaction any more."""
        if self.is_left_behind():
            raise outlived()
        if current_scope() not in (self, None):
            raise BrokerRefused("two handlers use one session at the same time: give each message its own")
        self.ledger.raise_refusal()

    def caller(self) -> object:
        """Return what tells the calling task or thread from others."""
        return threading.get_ident() if self.blocking else asyncio.current_task()

    def is_in_loop(self) -> bool:
        """Return whether the caller runs in the app's event loop."""
        return asyncio._get_running_loop() is self._loop

    def is_in_statement(self) -> bool:
        """Return whether the caller already has the connection, as a listener of a statement does."""
        return self._statement is _STATEMENT.get(self)

    def reserve(self, only_reads: bool, owner: object) -> Reservation:
        """Wait until no guest of a concurrent task is in the middle of its writes."""
        if self.blocking and self.is_in_loop():
            self.fail(_BLOCKS_LOOP)
        self.admit()
        visit = self._visit()
        reservation = visit.reservation.take(only_reads)
        reservation.owner = owner
        reservation.tell_passed()
        if current_scope() is self:
            _VISIT.set(visit._replace(reservation=reservation))
        return reservation

    def fail(self, why: str, cause: BaseException | None = None) -> NoReturn:
        """Let the attempt fail, and raise the reason."""
        raise self.ledger.refuse(why, cause) from cause

    @contextmanager
    def alone(self) -> Generator[None, None, None]:
        """Have the connection, because a driver runs one statement at a time."""
        if self.is_in_statement():
            yield
            return
        self._mutex.acquire()
        with self._having_connection():
            yield

    @contextmanager
    def as_handler(self, only_reads: bool = True) -> Generator[None, None, None]:
        """Wait for a reservation and for the connection, for a statement that belongs to no guest."""
        with ExitStack() as stack:
            if not self.is_in_statement():
                stack.callback(self.reserve(only_reads, self.caller()).end)
            stack.enter_context(self.alone())
            self.before_statement()
            yield

    def before_statement(self) -> None:
        """Like `admit`, once the caller has the connection."""
        self.admit()
        if self.is_streaming():  # the driver would discard the remaining rows
            self.fail(_STREAMING)

    async def within(self, manager: AbstractContextManager[object], work: Callable[[], Awaitable[T]]) -> T:
        """Await `work` inside a blocking context manager."""
        if self.blocking:
            with manager:
                return await work()

        def run() -> T:
            with manager:
                return util.await_only(work())

        return await util.greenlet_spawn(run)

    async def for_store(self, work: Callable[[], Awaitable[T]]) -> T:
        """Await statements of streamfw, such as a publish, between those of the guests."""
        if not self.blocking or not self.is_in_loop() or self.is_in_statement():
            return await self.within(self.as_handler(), work)
        await self._mutex.acquire_in_loop()  # the event loop cannot wait for the reservation of a thread
        with self._having_connection():
            self.before_statement()
            return await work()

    @contextmanager
    def _having_connection(self) -> Generator[None, None, None]:
        self._statement = object()
        token = _STATEMENT.set(self._statement)
        try:
            yield
        finally:
            self._statement = None
            self._mutex.release()
            _STATEMENT.reset(token)

    def _visit(self) -> _Visit:
        visit = _VISIT.get(self._first_visit)
        return visit if visit.scope is self else self._first_visit

    def _run(self, function: Callable[[], None]) -> Awaitable[None]:
        return in_handler_thread(function) if self.blocking else util.greenlet_spawn(function)

    def _send(self, sql: str) -> None:
        if self.unit._cheap_savepoints:  # no store has sent BEGIN
            lock_on_sqlite(self.host)
        if ";" in sql:
            self._send_script(sql)
        else:
            self.host.exec_driver_sql(sql)

    def _send_script(self, script: str) -> None:
        """SQLAlchemy prepares every statement on asyncpg, and a script cannot be prepared."""
        driver = cast(_ScriptDriver, self._loan.driver)
        with self.watch.statement(script):
            try:
                util.await_only(driver.execute(script))
            except Exception as error:
                raise self._loan.own_error(error)  # noqa: B904 - it has its cause


def _before_use_of_stale(session: Session) -> None:
    if (scope := current_scope()) is not None:
        scope.correct(session)
    elif not session.in_transaction():
        correct_if_stale(session, moment())


def let_take_turns(unit: UnitOfWork) -> None:
    """Let the store's own statements in `unit` run between those of the guests."""
    for name in unit._statements:
        vars(unit)[name] = partial(_between_guests, unit, getattr(unit, name))


def _between_guests(unit: UnitOfWork, method: Callable[..., Awaitable[T]], *arguments: object) -> Awaitable[T]:
    scope = current_scope()
    if scope is None or scope.unit is not unit:
        return method(*arguments)
    return scope.for_store(partial(method, *arguments))
